"""Operations of the stacked backend: ranks are rows of one array, mixed by one sparse product."""

from __future__ import annotations

import copy
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from functools import partial
from operator import itemgetter
from typing import Any, ClassVar, Self

import numpy as np

from dectool._batched._rules import share
from dectool._device_arrays._placement import is_device_array
from dectool._kernels import sparse_product
from dectool.communicator import Channel, Operations, Pending
from dectool.communicator.arrays._packing import Buffer, Layout, Phantom, own, pack, row, row_bytes
from dectool.communicator.compressed._coded import Coded
from dectool.communicator.operations import Started, _collectives
from dectool.communicator.operations._hierarchical import Coding
from dectool.communicator.operations._node_rounds import block_placement
from dectool.communicator.operations._plans import check_peer, check_weight, kept_plan
from dectool.communicator.operations._rounds import Rounds, pairwise
from dectool.communicator.operations._scaled_network import Collective, FullSize, timed_at_full_size
from dectool.communicator.operations._types import Shard
from dectool.compression import Compressor, Payload
from dectool.errors import ContractError, UnsupportedOperation
from dectool.sim.network import AlphaBeta, _get_scale
from dectool.sim.stacked import _coded_collectives, _coded_neighbors, _hierarchy
from dectool.sim.stacked._clock import RowsClock
from dectool.sim.stacked._clocks import Clocks, MessageEdges
from dectool.sim.stacked._on_device import has_device_array, list_sizes, reduce_ranks
from dectool.sim.stacked._plan import (
    OwnWeights,
    StackedPlan,
    given_plan,
    list_partners,
    one_per_rank,
    pair_plan,
)
from dectool.sim.stacked._ranks import all_ranks
from dectool.sim.stacked._requests import Background, Done, repeat_for_ranks, take
from dectool.sim.stacked._rounds import RoundTraffic, all_traffic
from dectool.sim.stacked._shared_rng import DRAW_EQUALLY, UNEQUAL_DRAWS
from dectool.sim.stacked._sum_trees import compute_rounds
from dectool.sim.stacked._trees import fill_scalars, stack_trees
from dectool.topology import Topology

AS_VIEWS: ContextVar[bool] = ContextVar("as_views", default=False)
"""Whether a result that is equal on all ranks is a view with stride 0 on the rank axis."""

_FLOAT64 = np.dtype(np.float64)
_FLOATS = {_FLOAT64: "float64", np.dtype(np.float32): "float32"}


class ByRows(Operations):
    """Operations of all ranks of a synchronous program at once.

    ``rank`` is the array of all ranks, and every buffer has a leading rank axis. Point-to-point
    messages are not supported. All other results are bitwise identical to backend "sim", with the
    same virtual times. Network models that queue at the receiver are not supported.

    Args:
        size: Number of ranks.
        clock: Clocks and counters of all ranks.
        local_size: Ranks per node.
    """

    backend: ClassVar[str] = "stacked"

    clock: RowsClock

    def __init__(self, size: int, clock: RowsClock, *, local_size: int) -> None:
        self.size = size
        self.clock = clock
        self.local_size = local_size
        self.placement = block_placement(size, local_size)
        self.lead = (size,)
        self.context: Channel = ("world",)
        self.network = clock.clocks.network
        self._scale = _get_scale(self.network)
        self._ranks = all_ranks(size)
        self._counts: dict[str, int] = {}
        self._plans: dict[int, tuple[Topology, StackedPlan]] = {}
        self._given_plans: deque[tuple[Any, StackedPlan]] = deque(maxlen=32)

    @property
    def rank(self) -> Any:
        """A new array of all ranks, shape (n,); PyTorch would warn of a read-only index."""
        self.clock.told.add("rank")
        return self._ranks.copy()

    def per_rank(self, function: Callable[[int], Any]) -> Any:
        """Return ``function(rank)`` of every rank, arrays stacked, other values in a list."""
        self.clock.told.add("rank")
        results, is_equal = self.clock.shared.call_per_rank(function, self.size)
        if not is_equal:
            warnings.warn(
                f"the program {UNEQUAL_DRAWS}, so later draws on 'stacked' differ from those on "
                f"other backends; {DRAW_EQUALLY}",
                RuntimeWarning,
                stacklevel=3,
            )
        return stack_trees(results)

    def count(self, what: str) -> int:
        """Return the number of earlier calls with ``what``."""
        number = self._counts.get(what, 0)
        self._counts[what] = number + 1
        return number

    # -- requests ------------------------------------------------------------------------------

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        """Advance each rank's clock to the time at which its results are complete."""
        clocks, values = self.clock.clocks, []
        for done in pending:
            assert isinstance(done, Done)
            clocks.reach(done.times)
            if isinstance(done, Background):
                clocks.in_background -= 1
            values.append(done.value)
        return values

    def ready(self, pending: Sequence[Pending]) -> bool:
        """Return whether the results of all ranks are complete at their clocks."""
        return all(
            done.times is None or bool(np.all(self.clock.clocks.time >= done.times))
            for done in pending
            if isinstance(done, Done)
        )

    def background(self, work: Callable[[Self], Any]) -> Pending:
        """Run an operation now, on a copy of the clocks that is joined when it is waited for."""
        twin = copy.copy(self)
        twin.clock = self.clock.twin()
        value = work(twin)
        self.clock.clocks.note_background(twin.clock.clocks)
        return Background(value, twin.clock.clocks.time)

    # -- neighbors -----------------------------------------------------------------------------

    def pack(self, x: Any, rows: int = 0) -> tuple[tuple[Buffer, ...], Layout]:
        """Return flat buffers of ``x``, shape (n, elements), and their layout."""
        if type(x) is not np.ndarray or not x.ndim or len(x) != self.size:
            x = fill_scalars(x, self.size)
        return pack(x, 1 + rows)

    def plan(self, topology: Topology) -> StackedPlan:
        """Return the plan of a mixing matrix."""
        return kept_plan(self._plans, topology, lambda: StackedPlan(topology.W))

    def given_plan(
        self, topology: Topology | None, self_weight: Any, src_weights: Any, dst_weights: Any
    ) -> StackedPlan:
        """Return the plan of weights given in a call, with an entry for each rank."""
        key = (topology, self_weight, src_weights, dst_weights)
        # Most steps repeat their weights, or cycle through a few.
        is_kept = all(given is None or type(given) is OwnWeights for given in key[1:])
        build = partial(given_plan, self.size, *key)
        return self._keep_plan(key, build) if is_kept else build()

    def pair_plan(self, peer: Any, self_weight: float, peer_weight: float) -> StackedPlan:
        """Return the plan of pairwise averages; ranks without a partner keep their value."""
        mine = check_weight(self_weight, "self_weight")
        theirs = check_weight(peer_weight, "peer_weight")
        peers = list_partners(peer, self.size)
        key = (peers.tobytes(), mine, theirs)
        return self._keep_plan(key, partial(pair_plan, peers, mine, theirs))

    def _keep_plan(self, key: Any, build: Callable[[], StackedPlan]) -> StackedPlan:
        """Return the plan of a recent call with the same arguments, or build it."""
        for known, plan in self._given_plans:
            if known == key:
                return plan
        plan = build()
        self._given_plans.appendleft((key, plan))
        return plan

    def check_rows(self, buffers: Sequence[Buffer], rows: int, meaning: str) -> None:
        """Raise unless arrays have one row per rank or edge on their leading axis.

        Raises:
            ContractError: The number of rows is wrong.
        """
        for buffer in buffers:
            if buffer.shape[0] != rows:
                raise ContractError(
                    f"got an array with leading axis {buffer.shape[0]}, but backend 'stacked' has "
                    f"{rows} {meaning}: axis 0 must have one row for each"
                )

    def average(
        self,
        buffers: Sequence[Buffer],
        layout: Layout,
        plan: StackedPlan,
        out: Sequence[Buffer] | None = None,
    ) -> Sequence[Buffer]:
        """Return W @ X, in new buffers."""
        mixed, times = self._average_rows(buffers, layout, plan)
        self.clock.clocks.reach(times)
        return mixed

    def average_value(self, x: Any, plan: StackedPlan) -> Any:
        """Return W @ X for a payload, or for float arrays that need no packing; else ``None``."""
        if type(x) is Payload:
            return _coded_neighbors.average_payload(self, x, plan)
        if plan.factors is not None:
            return None
        clocks = self.clock.clocks
        if type(x) is np.ndarray and x.dtype is _FLOAT64 and x.ndim == 2 and len(x) == self.size:
            clocks.reach(clocks.exchange(plan.edges, 8 * x.shape[1]))
            return sparse_product(plan.matrix, x, "float64")
        if is_device_array(x) and x.ndim == 2 and self._has_floats(x):
            clocks.reach(clocks.exchange(plan.edges, x.nbytes // self.size))
            return plan.average(x, _FLOATS[x.dtype])
        items: Any = x.values() if type(x) is dict else x
        if not (type(x) in (tuple, list, dict) and x and all(map(self._has_floats, items))):
            return None
        size = self.size
        clocks.reach(clocks.exchange(plan.edges, sum([a.nbytes for a in items]) // size))
        mixed = [
            plan.average(a.reshape(size, -1), _FLOATS[a.dtype]).reshape(a.shape) for a in items
        ]
        return dict(zip(x, mixed, strict=True)) if type(x) is dict else type(x)(mixed)

    def _has_floats(self, x: Any) -> bool:
        is_float = (type(x) is np.ndarray or is_device_array(x)) and x.dtype in _FLOATS
        return is_float and x.size > 0 and x.shape[:1] == (self.size,)

    def start_average(
        self, buffers: Sequence[Buffer], layout: Layout, plan: StackedPlan
    ) -> Started:
        """Start an :meth:`average`."""
        return done(*self._average_rows(buffers, layout, plan))

    def _average_rows(
        self, buffers: Sequence[Buffer], layout: Layout, plan: StackedPlan
    ) -> tuple[list[Buffer], Any]:
        self.check_rows(buffers, self.size, "ranks")
        times = self.clock.clocks.exchange(plan.edges, row_bytes(buffers))
        return average_rows(buffers, layout, plan), times

    def start_gather(self, buffers: Sequence[Buffer], layout: Layout, plan: StackedPlan) -> Started:
        """Return an edge array: one row per edge, with the value of its source."""
        self.check_rows(buffers, self.size, "ranks")
        times = self.clock.clocks.exchange(plan.edges, row_bytes(buffers))
        return done([take(buffer, plan.edges.sources) for buffer in buffers], times)

    def start_scatter(
        self, buffers: Sequence[Buffer], layout: Layout, plan: StackedPlan
    ) -> Started:
        """Reorder edge rows from the order of senders to that of receivers."""
        self.check_rows(buffers, len(plan.edges), "edges")
        times = self.clock.clocks.exchange(plan.edges, row_bytes(buffers))
        order = plan.edges.from_sources
        return done([take(buffer, order) for buffer in buffers], times)

    def mix(
        self,
        edges: Sequence[Buffer],
        layout: Layout,
        plan: StackedPlan,
        own: Sequence[Buffer] | None,
    ) -> Sequence[Buffer]:
        """Return the weighted sums of edge rows, with or without the ranks' own values."""
        self.check_rows(edges, len(plan.edges), "edges")
        mixed: list[Buffer] = []
        for index, (buffer, dtype) in enumerate(zip(edges, layout.dtypes, strict=True)):
            if isinstance(buffer, Phantom):
                mixed.append(Phantom((self.size, *buffer.shape[1:]), buffer.itemsize))
            else:
                mine: Any = None if own is None else own[index]
                mixed.append(plan.mix(buffer, mine, dtype))
        return mixed

    def _laplacian(
        self, buffers: Sequence[Buffer], layout: Layout, plan: StackedPlan
    ) -> Sequence[Buffer]:
        """Send the rows, and read them where they are, without an edge array."""
        self.check_rows(buffers, self.size, "ranks")
        clocks = self.clock.clocks
        clocks.reach(clocks.exchange(plan.edges, row_bytes(buffers)))
        return self._sum_differences([None] * len(buffers), layout, plan, buffers)

    def _sum_differences(
        self, edges: Sequence[Any], layout: Layout, plan: StackedPlan, own: Sequence[Any]
    ) -> Sequence[Buffer]:
        """Return for each rank the sum of its own value minus each of its edge rows."""
        return [
            mine if isinstance(mine, Phantom) else plan.sum_differences(rows, mine, dtype)
            for rows, mine, dtype in zip(edges, own, layout.dtypes, strict=True)
        ]

    def start_coded_gather(
        self,
        coded: Coded,
        plan: StackedPlan,
        operation: str,
        own: Sequence[Buffer] | None = None,
    ) -> Started:
        """Return an edge array of the decompressed payloads of the edges' sources."""
        return _coded_neighbors.start_gather(self, coded, plan, own)

    def start_coded_average(
        self, coded: Coded, plan: StackedPlan, own: Sequence[Buffer] | None
    ) -> Started:
        """Return W times the decompressed payloads; with ``own``, each rank's own term is exact."""
        if own is None:
            return _coded_neighbors.start_average(self, coded, plan)
        pending, finish = self.start_coded_gather(coded, plan, "neighbor_allreduce", own)
        return pending, lambda received: self.mix(finish(received), coded.layout, plan, own)

    def start_coded_scatter(
        self, buffers: Sequence[Buffer], layout: Layout, compressor: Compressor, plan: StackedPlan
    ) -> Started:
        """Like :meth:`start_scatter`, but compress each row separately."""
        return _coded_neighbors.start_scatter(self, buffers, layout, compressor, plan)

    def permute(self, buffers: Sequence[Buffer], dest: Any, source: Any) -> Started:
        """Send each rank's row along a permutation; ``dest`` and ``source`` have shape (n,)."""
        self.check_rows(buffers, self.size, "ranks")
        to = np.asarray(one_per_rank(dest, self.size, "dest"))
        origin = np.asarray(one_per_rank(source, self.size, "source"))
        ranks = np.arange(self.size)
        for name, peers in (("dest", to), ("source", origin)):
            for peer in peers:
                if peer == -1:
                    raise UnsupportedOperation(
                        f"{name} contains -1: with backend 'stacked' every rank must send and "
                        "receive; use backend='sim'"
                    )
                check_peer(peer, self.size, name)
        bad = np.flatnonzero(to[origin] != ranks)
        if len(bad):
            one = bad[0]
            raise ContractError(
                f"rank {one} receives from {origin[one]}, but rank {origin[one]} sends to "
                f"{to[origin[one]]}; dest must be the inverse of source"
            )
        times = self.clock.clocks.exchange(MessageEdges(origin, ranks), row_bytes(buffers))
        return done([take(buffer, origin) for buffer in buffers], times)

    # -- collectives ---------------------------------------------------------------------------

    def run_rounds(
        self,
        rounds: Rounds,
        buffers: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        operation: str,
        layout: Layout | None = None,
        cuts: Sequence[Any] | None = None,
    ) -> Sequence[Buffer]:
        """Time the rounds, and return what they compute; a result of all ranks has one row."""
        self.check_rows(buffers, self.size, "ranks")

        def send(clocks: Clocks) -> None:
            for messages in self._list_traffic(rounds, buffers, cuts):
                clocks.deliver(messages)

        sizes = [(buffer.shape[-1], buffer.itemsize) for buffer in buffers]
        key = rounds, *sizes, *map(np.ndarray.tobytes, cuts or ())
        self.clock.clocks._run_collective(key, send)
        return [
            own([b])[0]
            if isinstance(b, Phantom) or not b.size
            else compute_rounds(rounds, self.size, b, cuts[i] if cuts else None, op, dtypes[i])
            for i, b in enumerate(buffers)
        ]

    def _run_scaled(
        self, collective: Collective, buffers: Sequence[Buffer], layout: Layout, full: FullSize
    ) -> Sequence[Buffer]:
        """Compute the result on clocks that are discarded; take the time without data."""
        clocks = self.clock.clocks
        untimed = copy.copy(self)
        untimed._scale = 1.0
        untimed.clock = copy.copy(self.clock)
        untimed.clock.clocks = Clocks(len(clocks.time), AlphaBeta())
        result = collective(untimed, buffers, layout)
        timed = copy.copy(self)
        timed._scale = self._scale / full.factor
        with clocks._divide_sizes(full.factor):
            collective(timed, full.buffers, full.layout)
        return result

    def _list_traffic(
        self, rounds: Rounds, buffers: Sequence[Buffer], cuts: Sequence[Any] | None
    ) -> Iterable[RoundTraffic]:
        return all_traffic(rounds, self.size, buffers, cuts)

    def allreduce(
        self, buffers: Sequence[Buffer], layout: Layout, op: str, algorithm: str
    ) -> Sequence[Buffer]:
        """Return the reduction over all ranks."""
        if has_device_array(buffers):
            super().allreduce(list_sizes(buffers), layout, op, algorithm)
            return [reduce_ranks(buffer, op) for buffer in buffers]
        totals = super().allreduce(buffers, layout, op, algorithm)
        return [self._repeat_row(total, 0) for total in totals]

    def broadcast(self, buffers: Sequence[Buffer], layout: Layout, root: int) -> Sequence[Buffer]:
        """Return the value of rank ``root``."""
        super().broadcast(list_sizes(buffers), layout, root)
        return [self._repeat_row(buffer, root) for buffer in buffers]

    def allgather(self, buffers: Sequence[Buffer], layout: Layout) -> Sequence[Buffer]:
        """Return for every rank one row per rank."""
        self.check_rows(buffers, self.size, "ranks")
        _collectives.allgather(self, list_sizes(buffers), layout, self._ranks)
        return [*map(self._repeat, buffers)]

    def _repeat_row(self, buffer: Buffer, rank: int) -> Buffer:
        return self._repeat(row(buffer, rank))

    def _repeat(self, value: Any) -> Buffer:
        """Return a copy of one rank's result for every rank; see :data:`AS_VIEWS`."""
        if AS_VIEWS.get() and type(value) is np.ndarray:
            return share(value.copy(), self.size)
        return repeat_for_ranks(value, self.size)

    def alltoall(self, buffers: Sequence[Buffer], layout: Layout) -> Sequence[Buffer]:
        """Swap the axes of senders and receivers."""
        self._trade_rows(buffers)
        return [b if isinstance(b, Phantom) else b.swapaxes(0, 1).copy() for b in buffers]

    def reduce_scatter(
        self, buffers: Sequence[Buffer], layout: Layout, op: str
    ) -> Sequence[Buffer]:
        """Reduce over the senders' axis."""
        self._trade_rows(buffers)
        return [
            _collectives.reduce_rows([row(buffer, s) for s in range(self.size)], op, dtype)
            for buffer, dtype in zip(buffers, layout.dtypes, strict=True)
        ]

    def _trade_rows(self, buffers: Sequence[Buffer]) -> None:
        """Advance the clocks by an exchange of one row between every two ranks."""
        self.check_rows(buffers, self.size, "ranks")
        block = sum(b.shape[-1] * b.itemsize for b in buffers)
        pairs = pairwise(np.arange(self.size), self.size)
        self.clock.clocks._run_collective(block, lambda clocks: clocks.run_pairs(pairs, block))

    def coded_allreduce(
        self,
        buffers: Sequence[Buffer],
        layout: Layout,
        op: str,
        compressor: Compressor,
        calls: tuple[int, int],
    ) -> Sequence[Buffer]:
        """All-reduce in two phases, each of which compresses what it sends."""
        self.check_rows(buffers, self.size, "ranks")
        return _coded_collectives.allreduce(self, buffers, layout, op, compressor, calls[1])

    def coded_allreduce_shards(
        self,
        data: Sequence[Buffer],
        layout: Layout,
        shards: Sequence[Shard],
        op: str,
        compressor: Compressor,
        calls: tuple[int, int],
    ) -> None:
        """Do a :meth:`coded_allreduce` of each shard among its ranks, in place."""
        _coded_collectives.allreduce_shards(self, data, layout, shards, op, compressor, calls[1])

    @timed_at_full_size
    def coded_broadcast(
        self,
        buffers: Sequence[Buffer],
        layout: Layout,
        root: int,
        compressor: Compressor,
        number: int,
    ) -> Sequence[Buffer]:
        """Return the decompressed payload of ``root`` for every rank."""
        self.check_rows(buffers, self.size, "ranks")
        return _coded_collectives.broadcast(self, buffers, layout, root, compressor, number)

    @timed_at_full_size
    def hierarchical(
        self,
        buffers: Sequence[Buffer],
        layout: Layout,
        topology: Topology,
        coding: Coding | None,
    ) -> Sequence[Buffer]:
        """Average within each node, then between nodes."""
        self.check_rows(buffers, self.size, "ranks")
        return _hierarchy.average_nodes(self, buffers, layout, topology, coding)


def average_rows(buffers: Sequence[Buffer], layout: Layout, plan: StackedPlan) -> list[Buffer]:
    """Return W @ X for each buffer, in no time."""
    mixed: list[Buffer] = []
    for buffer, dtype in zip(buffers, layout.dtypes, strict=True):
        if isinstance(buffer, Phantom):
            mixed.append(buffer)
            continue
        result = plan.average(buffer, dtype)
        if plan.alone is not None:
            result[plan.alone] = buffer[plan.alone]
        mixed.append(result)
    return mixed


def done(buffers: Sequence[Buffer], times: Any) -> Started:
    """Return a completed operation with the time at which each rank has its result."""
    return [Done(buffers, times)], itemgetter(0)
