"""The checks of a fabric's arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import _validation as values
from dectool.sim.fabric import _calibration, _collective, _sites
from dectool.sim.fabric._graph import Graph
from dectool.sim.fabric._link import as_link
from dectool.sim.gpu._gpu import as_gpu
from dectool.sim.network import Codec

PER_NODE: dict[str, Callable[[str, Any], Any]] = {
    "ranks_per_node": values.count,
    "nic": as_link,
    "intra_node": as_link,
    "nics_per_node": values.count,
    "downlink": as_link,
    "gpu": as_gpu,
}
_SCALARS: dict[str, Callable[[str, Any], Any]] = {
    "nodes": values.count,
    "nodes_per_switch": values.count,
    "oversubscription": values.factor,
    "switch_latency": values.seconds,
    "overhead": values.seconds,
    "collective_efficiency": values.factor,
    "bucket_overhead": values.seconds,
    "interference": values.error,
    "message_scale": values.factor,
    "source": values.text,
    "sum_bandwidth": values.rate,
    "collectives": _collective.check_collectives,
    "compressors": _calibration.check_compressors,
    "assumed": _calibration.check_assumed,
}


def leaves_size_open(arguments: Mapping[str, Any]) -> bool:
    """Return whether the arguments describe a NIC, but neither the nodes nor their ranks."""
    if any(arguments[key] is not None for key in ("nodes", "sites", "graph")):
        return False
    if any(values.is_list(arguments[key]) for key in PER_NODE):
        return False
    return arguments["nic"] is not None and bool(arguments["ranks_per_node"] == 1)


def check_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments as numbers, links and tuples, with the number of nodes filled in."""
    given = dict(arguments)
    lengths = []
    for key, check in (PER_NODE | _SCALARS).items():
        value = given[key]
        if key in PER_NODE and values.is_list(value):
            lengths.append(values.count(f"len({key})", len(value)))
            given[key] = tuple(check(f"{key}[{i}]", entry) for i, entry in enumerate(value))
        elif value is not None:
            given[key] = check(key, value)
    if given["oversubscription"] < 1.0:
        raise ArgumentError(
            f"oversubscription={given['oversubscription']} must be at least 1; use 4 for 4:1"
        )
    if given["collective_efficiency"] > 1.0:
        raise ArgumentError(
            f"collective_efficiency={given['collective_efficiency']} must be a fraction up to 1"
        )
    if not isinstance(given["codec"], Codec):
        raise ArgumentTypeError(f"codec={given['codec']!r} must be a dectool.sim.Codec")
    if not isinstance(given["graph"], Graph | None):
        raise ArgumentTypeError("graph= is set by Fabric.from_graph(graph); call that instead")
    sites = given["sites"] = _sites.check_sites(given["sites"])
    given["wan"] = _sites.check_wan(given["wan"], sites)
    given["uplink"] = _sites.check_uplink(given["uplink"], sites)
    if given["graph"] is not None:
        lengths.append(len(given["graph"].hosts))
    if sites is not None:
        lengths.append(sum(sites.values()) if isinstance(sites, dict) else len(sites))
    given["nodes"] = given["nodes"] or values.count("nodes", lengths[0] if lengths else 1)
    return given
