"""The checked arguments of a fabric, laid out as nodes and links."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dectool._utils._text import format_count, listing
from dectool.errors import ArgumentError
from dectool.sim.fabric import _sites
from dectool.sim.fabric._graph import Graph
from dectool.sim.fabric._link import FREE
from dectool.sim.fabric._wiring import Node, Tree
from dectool.sim.network import Codec


def list_per_node(given: Mapping[str, Any], key: str) -> Sequence[Any]:
    """Return the value of an argument for each node; a link that is left out takes no time."""
    value = given[key]
    nodes = given["nodes"]
    if not isinstance(value, tuple):
        return [value or FREE for _ in range(nodes)]
    if len(value) != nodes:
        raise ArgumentError(
            f"{key} has {len(value)} entries, but nodes={nodes}; specify one value for all nodes, "
            "or one per node"
        )
    return value


def build_tree(given: Mapping[str, Any]) -> Tree:
    """Return the nodes, switches and sites that the arguments describe."""
    site_of = _sites.site_of_nodes(given["sites"], given["nodes"])
    if given["nic"] is None and len(set(site_of)) < len(site_of):
        raise ArgumentError(
            f"nic is missing, so there is no route between the {len(site_of)} nodes; specify a "
            "link or a bandwidth, such as nic='25Gbps'"
        )
    uplinks = _sites.list_uplinks(given["uplink"], given["sites"])
    if uplinks and given["nic"] is None and given["downlink"] is not None:
        raise ArgumentError(
            f"downlink={format_argument(given['downlink'])} belongs to nic, which is missing; "
            "for the rate into a site, write uplink={'up': '110Mbps', 'down': '500Mbps'}"
        )
    downlink = "nic" if given["downlink"] is None else "downlink"
    keys = ("ranks_per_node", "intra_node", "nics_per_node", "nic", downlink)
    rows = zip(*(list_per_node(given, key) for key in keys), site_of, strict=True)
    return Tree(
        [Node(*row) for row in rows],
        given["nodes_per_switch"],
        given["oversubscription"],
        given["switch_latency"],
        {} if uplinks and given["wan"] is None else _sites.wan_links(given["wan"], site_of),
        uplinks,
    )


def _count_links(count: int) -> str:
    return f"<{format_count(count, 'link')}>"


def format_argument(value: Any) -> str:
    """Return a short form of an argument, for a repr or a message."""
    if isinstance(value, Graph):
        return _count_links(len(value.edges))
    if isinstance(value, dict) and all(isinstance(key, tuple) for key in value):
        return _count_links(len(value))
    if isinstance(value, dict) and all(isinstance(entry, Codec) for entry in value.values()):
        return f"<{', '.join(value)}>"
    if isinstance(value, tuple):
        return f"[{listing([repr(entry) for entry in value])}]"
    return repr(value)
