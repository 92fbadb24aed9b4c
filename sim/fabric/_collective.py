"""Measured times of a collective, and their extrapolation to other numbers of nodes and ranks.

One latency and one bandwidth miss real libraries by 20 to 70 %, since protocols change with the
size. So the table is kept, and an algorithm only says where to read it: a step of a ring takes the
same time for the same chunk size, however long the ring is.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, final

from dectool._utils._text import nearest
from dectool.communicator.operations._rounds import SMALL
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import _validation as values
from dectool.sim.fabric._link import Link, Table, from_zero

OPERATIONS = {"allreduce": 2, "allgather": 1, "reduce_scatter": 1, "alltoall": 1}
"""The collectives that can be calibrated; a rank sends this many times (n - 1) / n of the size."""

_LIBRARIES = ("nccl", "dectool")
_KEYS = ("operation", "nodes", "ranks_per_node", "library", "error", "source", "times")

_LAUNCH, _LOCAL_HOP = 6.8e-6, 0.6e-6
"""Latency of a kernel launch and of a hop within a node in NCCL's tuning model [s]."""
_SIMPLE_HOP = 3.4e-6
"""Latency of a ring's hop over NVLink with the protocol for large messages, in that model [s]."""
_TREE_CHUNK = 64 * 1024
"""Bytes that cross all levels of the two trees before their pipeline is full."""
_RING_CHUNK = 512 * 1024
"""Bytes per rank up to which a measurement is taken to have used the tree."""
_TREE_LOSS = 2.0
"""The most by which a tree is taken to be slower than a ring that was measured in its place."""


@final
@dataclass(frozen=True, init=False, repr=False)
class CollectiveTimes:
    """The measured times of one collective on one shape of cluster, for a :class:`Fabric`.

    ``dectool calibrate`` writes these; see :doc:`/simulator`.

    A measured collective starts when its last rank calls it, and takes the measured time,
    interpolated by size. Collectives of the same ranks run one after another, and share the NICs
    with other traffic meanwhile. Their results are bitwise identical to those on any other network.

    A collective that spans several sites, or that is called with another ``algorithm`` than the
    default, is simulated as messages instead. Replacing a fabric's ``nic`` or ``intra_node`` drops
    the collectives that were measured on that link.

    Args:
        operation: "allreduce", "allgather", "reduce_scatter" or "alltoall".
        times: Time by size, as for :class:`Link`. The size is that of the larger of a rank's input
            and output, as in nccl-tests.
        nodes: Number of nodes in the measurement.
        ranks_per_node: Ranks on each of them.
        library: Whose algorithms extrapolate to other shapes: "nccl" (ring and double binary tree)
            or "dectool" (recursive doubling, and a reduce-scatter followed by an all-gather).
        error: Median relative error of the table at sizes that were held out.
        source: Where the numbers come from.

    Raises:
        ArgumentError: A name is unknown, a value is out of range, or there is only one rank.
        ArgumentTypeError: A value has the wrong type.

    Example:
        >>> from dectool import sim
        >>> measured = CollectiveTimes("allreduce", {8: "20us", "1GB": "50ms"}, nodes=2)
        >>> cluster = sim.Fabric(nodes=4, nic="20GB/s", collectives=[measured])
        >>> round(cluster.collective_seconds("allreduce", 1e9), 3)  # a ring: 3/4 over 1/2
        0.075
    """

    operation: str
    times: Table
    nodes: int
    ranks_per_node: int
    library: str
    error: float | None
    source: str
    _curve: Link = field(init=False, compare=False)

    def __init__(
        self,
        operation: str,
        times: Mapping[Any, Any] | Sequence[Sequence[Any]],
        *,
        nodes: int = 1,
        ranks_per_node: int = 1,
        library: str = "nccl",
        error: float | None = None,
        source: str = "",
    ) -> None:
        table = Link(math.inf, times=times, error=error, source=source)
        if not table.times:
            raise ArgumentError("times is empty; measure at least two sizes")
        vars(self).update(
            operation=check_name("operation", operation, OPERATIONS),
            times=table.times,
            nodes=values.count("nodes", nodes),
            ranks_per_node=values.count("ranks_per_node", ranks_per_node),
            library=check_name("library", library, _LIBRARIES),
            error=table.error,
            source=table.source,
            _curve=Link(times=from_zero(table.times)),
        )
        if nodes == ranks_per_node == 1:
            raise ArgumentError("a collective needs two ranks; specify nodes or ranks_per_node")

    def __repr__(self) -> str:
        shape = f"{self.nodes}x{self.ranks_per_node}"
        return f"CollectiveTimes({self.operation!r}, <{len(self.times)} sizes on {shape} ranks>)"

    def to_dict(self) -> dict[str, Any]:
        """Return the arguments as a cluster file stores them."""
        entries = {key: getattr(self, key) for key in _KEYS}
        entries["times"] = [[size, values.spelled_seconds(time)] for size, time in self.times]
        return {key: value for key, value in entries.items() if value not in (None, "")}

    def _seconds(self, nbytes: float, nodes: int, ranks: int, nics: int) -> float:
        """Return the time [s] on ``nodes`` nodes with ``ranks`` ranks and ``nics`` NICs each."""
        if self.nodes == 1:
            return self._halving(nbytes, ranks, self.ranks_per_node)
        scaled = nbytes * self._per_nic(nodes, ranks, nics)
        scaled /= self._per_nic(nodes, self.ranks_per_node, nics)
        return self._on_nodes(scaled, nodes) + self._further_hops(nbytes, nodes, ranks)

    def _further_hops(self, nbytes: float, nodes: int, ranks: int) -> float:
        """Return the latency [s] of the ranks that each node has beyond the measured ones."""
        if self.library != "nccl" or self.operation == "alltoall":
            return 0.0
        in_node = OPERATIONS[self.operation] * max(0, ranks - self.ranks_per_node)
        # A ring passes through all nodes in turn. A small all-reduce uses the tree, in which the
        # nodes make their hops at the same time.
        small = _LOCAL_HOP * in_node * (1 if self.operation == "allreduce" else nodes)
        large = _SIMPLE_HOP * in_node * nodes
        # NCCL switches where both take equally long, so the time must not jump with the size.
        return small + (large - small) * min(1.0, nbytes / (_RING_CHUNK * nodes * ranks))

    def _on_nodes(self, nbytes: float, nodes: int) -> float:
        """Return the time [s] on some nodes that have the measured number of ranks."""
        if nodes == self.nodes:
            return self._curve.seconds(nbytes)
        if self.library == "dectool":
            return self._halving(nbytes, nodes, self.nodes)
        ring = self._ring(nbytes, nodes)
        if self.operation != "allreduce":
            return ring
        # The measured time is the lower of both, so for fewer nodes each is only a lower bound.
        return (min if nodes > self.nodes else max)(ring, self._tree(nbytes, nodes))

    def _per_nic(self, nodes: int, ranks: int, nics: int) -> float:
        """Return the bytes that cross one NIC, up to a factor that depends only on ``nodes``."""
        if self.operation == "alltoall":
            return ranks / min(ranks, nics)
        return (1.0 - 1.0 / (nodes * ranks) if self.library == "nccl" else 1.0) / min(ranks, nics)

    def _halving(self, nbytes: float, n: int, measured: int) -> float:
        """Return the time among n members: log2(n) latencies, and (n - 1) / n of the bytes."""
        table, levels = self._curve.seconds, _levels(n) / _levels(measured)
        if self.library == "dectool" and nbytes <= SMALL:
            return table(nbytes) * levels
        return table(nbytes * (1 - 1 / n) / (1 - 1 / measured)) + table(0) * (levels - 1)

    @property
    def _local_latency(self) -> float:
        """The part of the latency that does not grow with the number of nodes [s]."""
        return min(_LAUNCH + 2 * (self.ranks_per_node - 1) * _LOCAL_HOP, self._curve.seconds(0) / 2)

    def _ring(self, nbytes: float, nodes: int) -> float:
        """Return the time of n - 1 steps per pass, each with a chunk of 1 / n of the bytes."""
        each = 1 if self.operation == "alltoall" else self.ranks_per_node
        steps = (nodes * each - 1) / (self.nodes * each - 1)
        local = self._local_latency
        return local + steps * (self._curve.seconds(nbytes * self.nodes / nodes) - local)

    def _tree(self, nbytes: float, nodes: int) -> float:
        """Return the time of one chunk across log2(N) levels, and of the rest behind it."""
        table, local = self._curve.seconds, self._local_latency
        first, whole = table(min(nbytes, _TREE_CHUNK)), table(nbytes)
        limit = _RING_CHUNK * self.nodes * self.ranks_per_node
        if nbytes > limit and nodes > self.nodes:
            whole = min(max(table(limit) * nbytes / limit, whole), _TREE_LOSS * whole)
        # Of two nodes each sends the array once; with more, inner nodes send it twice.
        copies = (1 if nodes == 2 else 2) / (1 if self.nodes == 2 else 2)
        levels = _levels(nodes) / _levels(self.nodes)
        return local + (first - local) * levels + max(whole - first, 0.0) * copies


def _levels(n: int) -> int:
    return (n - 1).bit_length()


def check_name(key: str, value: Any, known: Any) -> str:
    """Return one of the known names."""
    if values.text(key, value) not in known:
        raise ArgumentError(f"{key}={value!r} is unknown; {nearest(value, known)}")
    return str(value)


def check_collectives(key: str, given: Any) -> tuple[CollectiveTimes, ...]:
    """Return the measurements in a list of them, or of mappings of their arguments."""
    if not values.is_list(given):
        raise ArgumentTypeError(
            f"{key} must be a list of CollectiveTimes; in a file, [[{key}]] tables"
        )
    found: dict[tuple[str, int, int], CollectiveTimes] = {}
    for i, entry in enumerate(given):
        with values.prefix_errors(f"{key}[{i}]"):
            one = entry
            if not isinstance(entry, CollectiveTimes):
                values.check_keys(entry if isinstance(entry, Mapping) else (), _KEYS)
                if not isinstance(entry, Mapping) or not {"operation", "times"} <= entry.keys():
                    raise ArgumentError("operation and times are required")
                one = CollectiveTimes(**entry)
            shape = (one.operation, one.nodes, one.ranks_per_node)
            if shape in found:
                raise ArgumentError(f"{one!r} is listed twice; remove one")
            found[shape] = one
    return tuple(found.values())


def basis(
    measured: Sequence[CollectiveTimes], operation: str, nodes: int, ranks: int
) -> list[CollectiveTimes]:
    """Return the measurement nearest to a shape, or the two around it, or none.

    Measurements within a node say nothing about several nodes, and vice versa.
    """
    usable = [m for m in measured if m.operation == operation and (m.nodes > 1) == (nodes > 1)]
    if not usable or nodes * ranks == 1:
        return []
    width = min((m.ranks_per_node for m in usable), key=lambda r: (abs(math.log(r / ranks)), -r))
    usable = sorted((m for m in usable if m.ranks_per_node == width), key=lambda m: m.nodes)
    below = [m for m in usable if m.nodes <= nodes][-1:]
    if below and below[0].nodes == nodes:
        return below
    return below + [m for m in usable if m.nodes > nodes][:1]


def predict(
    measured: Sequence[CollectiveTimes],
    operation: str,
    nbytes: float,
    nodes: int,
    ranks: int,
    nics: int,
) -> float | None:
    """Return the time of a collective [s], or ``None`` if no measurement applies."""
    found = basis(measured, operation, nodes, ranks)
    if not found:
        return None
    first, last = (m._seconds(nbytes, nodes, ranks, nics) for m in (found[0], found[-1]))
    if len(found) == 2:
        weight = math.log(nodes / found[0].nodes) / math.log(found[1].nodes / found[0].nodes)
        first *= (last / first) ** weight
    if nodes > 1 and ranks > found[0].ranks_per_node:
        return max(first, predict(measured, operation, nbytes, 1, ranks, nics) or 0.0)
    return first
