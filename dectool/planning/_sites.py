"""The cluster of a user who states only its sites, their GPUs and their uplinks."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from numbers import Integral
from typing import Any, NamedTuple

from dectool._utils._checks import check_int
from dectool._utils._text import duration, format_rate, format_size
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import Fabric, Link
from dectool.sim._validation import prefix_errors

_LATENCY = 0.025
"""One-way delay between two sites on one continent [s]."""

_NODE = 8
"""Most GPUs of a node."""

_NIC = Link("100Gbps", "50us")
_PCIE = Link("20GB/s", "10us")
_CPU = Link("2GB/s", "50us")
"""Between the processes of a host without GPUs; also the rate at which they add arrays."""

_NVLINK = {
    "v100-ethernet": ("v100", "v100-32gb"),
    "a100-ethernet": ("a100", "a100-40gb"),
    "h100-ethernet": ("h100", "h200", "h20", "b200", "b300"),
}
"""The preset whose measured links within a node stand for those of some GPUs."""


class Several(NamedTuple):
    """The GPUs of a site, as "8xh100" gives them."""

    number: int
    gpu: Any

    def __repr__(self) -> str:
        return f"'{self.number}x{self.gpu.name}'"


def split_count(gpu: Any) -> tuple[int | None, Any]:
    """Return the number and the name in "8xh100"; anything else has no number."""
    if isinstance(gpu, Several):
        return gpu
    match = re.fullmatch(r"\s*(\d+)\s*[x×*]\s*(\S.*)", gpu) if isinstance(gpu, str) else None
    if match is None:
        return None, gpu
    return check_int(f"the number of GPUs in gpu={gpu!r}", int(match[1]), 1), match[2]


def create_fabric(
    sites: Any, uplink: Any, gpu: Any, ranks_per_node: int | None
) -> tuple[Fabric, list[str]]:
    """Return equal sites, by default one, and a note on the links that are assumed.

    Raises:
        ArgumentError: A value is invalid or missing, or two contradict each other.
        ArgumentTypeError: A value has the wrong type.
    """
    names = _name_sites(1 if sites is None else sites)
    count, gpu = split_count(gpu)
    local = min(count or 1, _NODE) if ranks_per_node is None else ranks_per_node
    local = check_int("ranks_per_node", local, 1)
    if count is not None and count % local:
        raise ArgumentError(
            f"the {count} GPUs of a site do not fill nodes of {local}; set ranks_per_node "
            "(--ranks-per-node) to a divisor"
        )
    if len(names) > 1 and uplink is None:
        raise ArgumentError(
            f"sites={sites!r} needs the rate of a site's connection, as in uplink='1Gbps' "
            "(--uplink 1Gbps)"
        )
    if len(names) == 1 and uplink is not None:
        raise ArgumentError(f"uplink={uplink!r} joins sites; pass at least 2 as sites (--sites 2)")
    nodes = (count or local) // local
    options: dict[str, Any] = {"gpu": gpu}
    assumed = []
    if uplink is not None:
        options.update(sites=names, uplink=_add_latency(uplink))
        if options["uplink"] != uplink:
            assumed.append(f"{duration(_LATENCY)} one way between sites")
    if local > 1:
        link, kind = _get_intra_node(gpu)
        options["intra_node"] = link
        assumed.append(f"{format_size(link.capacity)}/s within a node ({kind})")
    if nodes > 1:
        options["nic"] = _NIC
        assumed.append(f"{format_rate(_NIC.capacity)} between the nodes of a site")
    if gpu is None and uplink is not None:
        options["sum_bandwidth"] = _CPU.capacity
        assumed.append(f"a CPU adds arrays at {format_size(_CPU.capacity)}/s")
    fabric = Fabric(len(names) * nodes, local, **options)
    return fabric, [f"Assumed: {'; '.join(assumed)}."] if assumed else []


def _name_sites(sites: Any) -> list[str]:
    if isinstance(sites, Integral):
        return [f"site{k}" for k in range(check_int("sites", sites, 1, 256))]
    if isinstance(sites, str) or not isinstance(sites, Sequence) or not sites:
        raise ArgumentTypeError(f"sites={sites!r} must be a number, or a list of the sites' hosts")
    return list(sites)


def _add_latency(uplink: Any) -> Any:
    """Return an uplink whose bare rates have the assumed latency."""
    if isinstance(uplink, Mapping):
        return {key: _add_latency(value) for key, value in uplink.items()}
    if isinstance(uplink, Link):
        return uplink
    with prefix_errors("uplink"):
        return Link(uplink, _LATENCY)


def _get_intra_node(gpu: Any) -> tuple[Link, str]:
    """Return the links within a node of some GPUs, and their kind."""
    if gpu is None:
        return _CPU, "shared memory"
    name = Fabric(1, gpu=gpu[0] if isinstance(gpu, (list, tuple)) else gpu)._gpus()[0].name
    for preset, names in _NVLINK.items():
        if name in names:
            link = Fabric.preset(preset).intra_node
            assert isinstance(link, Link)
            return Link(link.capacity, link.latency), "NVLink"
    return _PCIE, "PCIe"
