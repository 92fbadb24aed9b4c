"""A network with faster or slower links, and all else equal."""

from __future__ import annotations

import math
from typing import Any

from dectool.sim.fabric._fabric import Fabric
from dectool.sim.fabric._link import Link
from dectool.sim.network import AlphaBeta, LogGP, NetworkModel, _Scaled

_BETWEEN_NODES = ("nic", "downlink", "wan", "uplink")


def slow_down(network: NetworkModel | None, factor: float) -> NetworkModel | None:
    """Return a network whose bandwidths are divided by a factor; ``None`` for a custom model.

    On a fabric, these are the links between nodes. If it has one node, a graph or measured times,
    all links and collectives are slowed.

    Example:
        >>> slow_down(AlphaBeta(latency=0.01, bandwidth=1e9), 4.0).bandwidth
        250000000.0
    """
    if isinstance(network, AlphaBeta):
        bandwidth = network.bandwidth / factor
        return AlphaBeta(network.latency, bandwidth, network.port, codec=network.codec)
    if isinstance(network, LogGP):
        return LogGP(network.L, network.o, network.g, network.G * factor, codec=network.codec)
    if isinstance(network, _Scaled):
        inner = slow_down(network._network, factor)
        return inner and inner.scaled(network._factor)
    if not isinstance(network, Fabric):
        return None
    arguments = network._arguments()
    if not _has_plain_links(network):
        arguments["message_scale"] = network.message_scale * factor
        return Fabric(**arguments)
    links = {key: _slow_links(arguments[key], factor) for key in _BETWEEN_NODES if key in arguments}
    return Fabric(**arguments | links)


def get_bandwidth(network: NetworkModel | None) -> float | None:
    """Return the bandwidth that :func:`slow_down` divides [byte/s], if there is only one."""
    rate: object = None
    if isinstance(network, _Scaled):
        return get_bandwidth(network._network)
    if isinstance(network, AlphaBeta):
        rate = network.bandwidth
    elif isinstance(network, LogGP) and network.G:
        rate = 1 / network.G
    elif isinstance(network, Fabric) and _has_plain_links(network):
        links = [getattr(network, key) for key in _BETWEEN_NODES if getattr(network, key)]
        if len(links) == 1 and isinstance(links[0], Link):
            rate = links[0].bandwidth
    return rate if isinstance(rate, float) and math.isfinite(rate) else None


def _has_plain_links(fabric: Fabric) -> bool:
    """Return whether a fabric has links between nodes, each with a bandwidth and no table."""
    if len(fabric.node_sizes) == 1 or fabric.graph is not None or fabric.collectives:
        return False
    return not any(_has_table(getattr(fabric, key)) for key in _BETWEEN_NODES)


def _has_table(links: Any) -> bool:
    if isinstance(links, Link):
        return bool(links.times)
    return any(map(_has_table, links.values() if isinstance(links, dict) else links or ()))


def _slow_links(links: Any, factor: float) -> Any:
    """Return a link, or a tuple or dict of them, with divided bandwidths."""
    if isinstance(links, dict):
        return {key: _slow_links(link, factor) for key, link in links.items()}
    if isinstance(links, tuple):
        return tuple(_slow_links(link, factor) for link in links)
    flow = links.flow_bandwidth and links.flow_bandwidth / factor
    return Link(
        links.bandwidth / factor, links.latency, efficiency=links.efficiency, flow_bandwidth=flow
    )
