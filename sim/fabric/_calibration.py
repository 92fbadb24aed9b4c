"""What a fabric records about its calibration, and how far that applies after a change."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from dectool._utils._text import listing
from dectool.errors import ArgumentTypeError
from dectool.sim import _validation as values
from dectool.sim.fabric._collective import OPERATIONS, basis, check_collectives
from dectool.sim.fabric._sites import site_of_nodes
from dectool.sim.network import Codec

if TYPE_CHECKING:
    from dectool.compression import Compressor
    from dectool.sim.fabric._fabric import Fabric

_SMALL, _LARGE = 2**16, 2**26
"""Sizes [byte] that a table should span, so that it shows both latency and bandwidth."""


def check_compressors(key: str, given: Any) -> dict[str, Codec] | None:
    """Return a mapping from names to codecs; ``None`` if it is empty."""
    if not isinstance(given, Mapping) or not all(isinstance(c, Codec) for c in given.values()):
        raise ArgumentTypeError(
            f"{key} must map names to speeds, as in {{'topk': Codec(1e9, 8e9)}}"
        )
    return {values.text(key, name).lower(): codec for name, codec in given.items()} or None


def check_assumed(key: str, given: Any) -> dict[str, str] | None:
    """Return a mapping from names to explanations; ``None`` if it is empty."""
    if not isinstance(given, Mapping):
        raise ArgumentTypeError(
            f"{key} must map names to text, as in {{'nic': 'from a data sheet'}}"
        )
    return {str(name): values.text(f"{key}.{name}", why) for name, why in given.items()} or None


def compressor_name(compressor: Compressor) -> str:
    """Return the key of a compressor in ``Fabric.compressors``: that of the innermost one."""
    while (inner := getattr(compressor, "inner", None)) is not None:
        compressor = inner
    return getattr(compressor, "word", None) or type(compressor).__name__.lower()


def still_valid(arguments: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments without the measurements and assumptions that changes replace."""
    kept = dict(arguments)
    between, within = bool({"nic", "downlink"} & changes.keys()), "intra_node" in changes
    if between or within:
        measured = check_collectives("collectives", kept.get("collectives", ()))
        kept["collectives"] = [m for m in measured if not (between if m.nodes > 1 else within)]
    if isinstance(kept.get("assumed"), Mapping):
        kept["assumed"] = {key: why for key, why in kept["assumed"].items() if key not in changes}
    return kept


def count_doublings(fabric: Fabric) -> float | None:
    """Return how often nodes and ranks per node double or halve from the nearest measurement.

    The all-reduce counts if it is measured. ``None`` means that no measurement applies.
    """
    nodes = len(fabric.node_sizes)
    ranks = max(fabric.node_sizes)
    if not fabric._within_site(range(nodes)):
        return None
    for operation in OPERATIONS:
        if used := basis(fabric.collectives, operation, nodes, ranks):
            return min(
                abs(math.log2(nodes / m.nodes)) + abs(math.log2(ranks / m.ranks_per_node))
                for m in used
            )
    return None


def _describe_pairwise_links(fabric: Fabric) -> list[str]:
    """Return a sentence if nothing but the links to several other sites limits a site."""
    sites: Any = fabric.sites
    count = len(set(site_of_nodes(sites, len(fabric.node_sizes))))
    if count < 3 or fabric.uplink is not None:
        return []
    return [
        f"each pair of sites has its own link, so a site can use {count - 1} links at once; if it "
        "has one connection, set uplink to the rate of that, as in uplink='1Gbps'"
    ]


def caveats(fabric: Fabric) -> list[str]:
    """Return what is assumed or extrapolated; see :meth:`Fabric.caveats`."""
    assumed = fabric.assumed or {}
    found = [f"{key} is assumed: {why}" for key, why in assumed.items()]
    found += _describe_pairwise_links(fabric)
    nodes, ranks = len(fabric.node_sizes), max(fabric.node_sizes)
    if not fabric.collectives or fabric.size == 1:
        return found
    if ranks > max(m.ranks_per_node for m in fabric.collectives):
        if fabric.intra_node is None and "intra_node" not in assumed:
            found.append("intra_node is not measured; messages within a node take no time")
        if nodes > 1 and fabric.nics_per_node == 1 and "nics_per_node" not in assumed:
            found.append(f"all {ranks} ranks of a node share one NIC; else set nics_per_node")
    notes: dict[str, list[str]] = {}
    for operation in OPERATIONS:
        used = basis(fabric.collectives, operation, nodes, ranks)
        if not used or not fabric._within_site(range(nodes)):
            if operation == "allreduce":
                found.append("allreduce is not measured on such a cluster; it runs on the links")
            continue
        shapes = [f"{m.nodes} x {m.ranks_per_node}" for m in used]
        if shapes != [f"{nodes} x {ranks}"]:
            how = "interpolated" if len(used) > 1 else "extrapolated"
            note = f"{how} from {' and '.join(shapes)} to {nodes} x {ranks} ranks"
            notes.setdefault(note, []).append(operation)
        low, high = max(m.times[0][0] for m in used), min(m.times[-1][0] for m in used)
        for beyond, side, size in ((low > _SMALL, "below", low), (high < _LARGE, "above", high)):
            if beyond:
                shown = f"{size / 2**20:.3g} MiB" if size >= 2**20 else f"{size:,.0f} bytes"
                notes.setdefault(f"extrapolated {side} {shown}", []).append(operation)
    for note, names in notes.items():
        found.append(f"{listing(names)} {'is' if len(names) == 1 else 'are'} {note}")
    return found
