"""The operations of any backend, with every value from another rank altered.

A :class:`Communicator` sends only through its :class:`Operations`, so one wrapper serves all
backends and algorithms. The honest messages are sent, and receivers alter them, which leaves bytes
and simulated times as they are. The wrapper has an operation only if it alters its values, or if
:data:`UNCHANGED` lists it. Any other raises, so a new one cannot bypass it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast, final

from dectool.communicator.altered import _reductions
from dectool.communicator.altered._alteration import Alteration
from dectool.communicator.altered._receipts import AlteredReceipt, LazyBuffers, of_backend, take
from dectool.communicator.altered._reductions import Combine, Value
from dectool.communicator.altered._store import AlteredStore
from dectool.communicator.arrays._packing import Buffer, Layout, Message, own, row, stack
from dectool.communicator.operations import (
    ByMessages,
    Channel,
    NeighborPlan,
    Operations,
    Pending,
    Started,
)
from dectool.errors import UnsupportedOperation

if TYPE_CHECKING:
    from dectool.communicator.compressed._coded import Coded
    from dectool.communicator.operations._survivors import Fallible
    from dectool.communicator.windows._cells import Opening
    from dectool.compression import Compressor
    from dectool.topology import Topology

UNCHANGED = frozenset(
    {
        "backend", "barrier", "clock", "context", "count", "enter", "find_sender", "given_plan",
        "gone", "has_windows", "lead", "local_size", "missing", "mix", "network",
        "note_solo_collective", "one_by_one", "pack", "pair_plan", "per_rank", "plan", "post",
        "rank", "rejoining", "restarts", "size", "snapshot", "survives", "tolerating",
        "earlier_steps", "_sum_differences",
    }
)  # fmt: skip
"""The attributes of :class:`Operations` that return no value of another rank."""


class Altered:
    """Base class of the wrappers of a backend's operations, which receive all assignments."""

    honest: Any
    alteration: Alteration

    _laplacian = Operations._laplacian

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.honest, name, value)

    def start_coded_average(self: Any, coded: Coded, plan: Any, own: Value | None) -> Started:
        """Average the neighbors' decompressed and then altered payloads."""
        mine = coded.decompress_buffers() if own is None else own
        pending, finish = self.start_coded_gather(coded, plan, "neighbor_allreduce", mine)
        return pending, lambda got: self.honest.mix(finish(got), coded.layout, plan, mine)


@final
class AlteredOperations(Altered):
    """Stands for the :class:`Operations` of one rank; see those for the methods.

    Args:
        honest: The backend's operations.
        alteration: What happens to each value.
    """

    honest: ByMessages
    training = None
    site = None

    def __init__(self, honest: ByMessages, alteration: Alteration) -> None:
        vars(self).update(honest=honest, alteration=alteration)

    def __getattr__(self, name: str) -> Any:
        if name in UNCHANGED:
            return getattr(self.honest, name)
        if name.startswith("_"):
            raise AttributeError(name)
        raise UnsupportedOperation(
            f"channel={self.alteration.name} cannot alter the backend's operation {name!r}; use "
            "the methods of the communicator, or omit channel"
        )

    def pack_resident(
        self, x: Any, dtypes: Collection[str], rows: int = 0
    ) -> tuple[tuple[Buffer, ...], Layout]:
        """Return buffers on the host, where they are altered."""
        return self.honest.pack(x, rows)

    pack_collective = pack_resident

    def _pack_message(self, x: Any) -> tuple[tuple[Buffer, ...], Layout]:
        """Return buffers on the host, where they are altered."""
        return self.honest.pack(x)

    # -- groups and background work ----------------------------------------------------------------

    def subgroup(self, members: Sequence[int], context: Channel) -> AlteredOperations:
        """Return the operations of a group."""
        return AlteredOperations(self.honest.subgroup(members, context), self.alteration)

    @property
    def node(self) -> AlteredOperations:
        """Operations of the ranks on this rank's node."""
        return AlteredOperations(self.honest.node, self.alteration)

    @property
    def peers(self) -> AlteredOperations:
        """Operations of the ranks with this rank's local rank."""
        return AlteredOperations(self.honest.peers, self.alteration)

    @property
    def survivors(self) -> _AlteredSurvivors | None:
        """Runs collectives among the surviving ranks, if ranks can fail."""
        return None if self.honest.survivors is None else _AlteredSurvivors()

    def altering(self, work: Callable[..., Any]) -> Callable[..., Any]:
        """Return work that alters the operations that the backend passes to it, in this step."""
        alteration = self.alteration.frozen()
        return lambda ops, *args: work(AlteredOperations(ops, alteration), *args)

    def background(self, work: Callable[..., Any]) -> Pending:
        """Run a blocking operation beside the program."""
        return self.honest.background(self.altering(work))

    def start_collective(self, work: Callable[..., Any], buffers: Value) -> Pending:
        """Run a blocking collective beside the program."""
        return self.honest.start_collective(self.altering(work), buffers)

    # -- messages ----------------------------------------------------------------------------------

    def expect(self, source: int, channel: Channel) -> Pending:
        """Return the receipt of a message; a window's handshake and fences carry no values."""
        receipt = self.honest.expect(source, channel)
        if channel[len(self.honest.context)] == "window":
            return receipt
        return self._alter_receipts([receipt], [source])[0]

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        """Block until all are complete; return their altered contents."""
        contents = self.honest.wait([of_backend(one) for one in pending])
        return [take(one, content) for one, content in zip(pending, contents, strict=True)]

    def ready(self, pending: Sequence[Pending]) -> bool:
        """Tell whether all are complete, without blocking."""
        return self.honest.ready([of_backend(one) for one in pending])

    def arrived(self, pending: Pending) -> bool:
        """Tell whether a receipt is complete now."""
        return self.honest.arrived(of_backend(pending))

    def open_window(self, opening: Opening) -> AlteredStore:
        """Create this rank's part of a window."""
        return AlteredStore(self.honest, opening, self.alteration)

    def _receiver(self) -> Callable[[int, Value, Layout], Value]:
        """Return the function that alters a value from a rank of this group, in this step."""
        alteration, ops = self.alteration.frozen(), self.honest
        return lambda j, value, layout: alteration.of_buffers(value, layout, ops.world(j), ops.me)

    def _alter_receipts(self, pending: Sequence[Pending], sources: Sequence[int]) -> list[Pending]:
        receive = self._receiver()

        def alter(source: int, message: Message) -> Message:
            assert message.layout is not None
            buffers = receive(source, message.buffers, message.layout)
            return Message(buffers, message.layout, message.sequence)

        pairs = zip(pending, sources, strict=True)
        return [AlteredReceipt(receipt, partial(alter, source)) for receipt, source in pairs]

    def _row_receiver(self, layout: Layout, sources: Sequence[int]) -> Callable[[Value], Value]:
        """Return the function that alters buffers with one row from each source."""
        receive = self._receiver()

        def alter(rows: Value) -> Value:
            if not sources:
                return rows
            values = [receive(j, [row(b, k) for b in rows], layout) for k, j in enumerate(sources)]
            return [stack(column, column[0]) for column in zip(*values, strict=True)]

        return alter

    # -- neighbors ---------------------------------------------------------------------------------

    def average(
        self, buffers: Value, layout: Layout, plan: NeighborPlan, out: Value | None = None
    ) -> Value:
        """Return the weighted sum of this rank's value and the altered ones, in new buffers."""
        pending, finish = self.start_average(buffers, layout, plan)
        return finish(self.wait(pending))

    def start_average(self, buffers: Value, layout: Layout, plan: NeighborPlan) -> Started:
        """Start an :meth:`average`."""
        # A backend's faster form may add the messages while they arrive.
        pending, finish = ByMessages.start_average(self.honest, buffers, layout, plan)
        return self._alter_receipts(pending, plan.sources), finish

    def start_gather(self, buffers: Value, layout: Layout, plan: NeighborPlan) -> Started:
        """Send to all out-neighbors; return one altered row per in-neighbor."""
        pending, finish = self.honest.start_gather(buffers, layout, plan)
        return self._alter_receipts(pending, plan.sources), finish

    def start_scatter(self, buffers: Value, layout: Layout, plan: NeighborPlan) -> Started:
        """Send each out-neighbor its own row; return one altered row per in-neighbor."""
        pending, finish = self.honest.start_scatter(buffers, layout, plan)
        return self._alter_receipts(pending, plan.sources), finish

    def start_coded_gather(
        self, coded: Coded, plan: NeighborPlan, operation: str, own: Value | None = None
    ) -> Started:
        """Send payloads; return one decompressed and then altered row per in-neighbor."""
        pending, finish = self.honest.start_coded_gather(coded, plan, operation, own)
        alter = self._row_receiver(coded.layout, plan.sources)
        return pending, lambda received: alter(finish(received))

    def start_coded_scatter(
        self, buffers: Value, layout: Layout, compressor: Compressor, plan: NeighborPlan
    ) -> Started:
        """Do :meth:`start_scatter` with each row compressed by itself."""
        pending, finish = self.honest.start_coded_scatter(buffers, layout, compressor, plan)
        alter = self._row_receiver(layout, plan.sources)
        return pending, lambda received: alter(finish(received))

    # -- collectives that move values --------------------------------------------------------------

    def broadcast(self, buffers: Value, layout: Layout, root: int) -> Value:
        """Return the value of ``root`` as if it came directly."""
        value = self.honest.broadcast(buffers, layout, root)
        return LazyBuffers(partial(self._receiver(), root, value, layout))

    def coded_broadcast(
        self, buffers: Value, layout: Layout, root: int, compressor: Compressor, number: int
    ) -> Value:
        """Return the decompressed payload of ``root`` as if it came directly."""
        value = self.honest.coded_broadcast(buffers, layout, root, compressor, number)
        return LazyBuffers(partial(self._receiver(), root, value, layout))

    def allgather(self, buffers: Value, layout: Layout) -> Value:
        """Return one row per rank, as if it came directly."""
        rows = self.honest.allgather(buffers, layout)
        return LazyBuffers(partial(self._row_receiver(layout, range(self.size)), rows))

    def alltoall(self, buffers: Value, layout: Layout) -> Value:
        """Send row i to rank i; return one altered row per rank."""
        rows = self.honest.alltoall(buffers, layout)
        return LazyBuffers(partial(self._row_receiver(layout, range(self.size)), rows))

    # -- collectives that reduce values ------------------------------------------------------------

    def allreduce(self, buffers: Value, layout: Layout, op: str, algorithm: str) -> Value:
        """Return the reduction of this rank's value and the altered ones."""
        honest = partial(self.honest.allreduce, buffers, layout, op, algorithm)
        combine = _reductions.in_rank_order(op, layout)
        return self._reduce(_for_each(range(self.size), buffers), layout, honest, combine)

    def compressed_allreduce(
        self,
        buffers: Value,
        layout: Layout,
        op: str,
        algorithm: str,
        compressor: Compressor,
        calls: tuple[int, int],
    ) -> Value:
        """Return the honest result, moved by the changes of the uncompressed values."""
        arguments = buffers, layout, op, algorithm, compressor, calls
        honest = partial(self.honest.compressed_allreduce, *arguments)
        combine = _reductions.shifted(
            [1.0 / self.size if op == "mean" else 1.0] * self.size, layout
        )
        return self._reduce(_for_each(range(self.size), buffers), layout, honest, combine)

    def reduce_scatter(self, buffers: Value, layout: Layout, op: str) -> Value:
        """Return the reduction of this rank's own row and the altered ones."""
        terms = {j: own([row(buffer, j) for buffer in buffers]) for j in range(self.size)}
        honest = partial(self.honest.reduce_scatter, buffers, layout, op)
        return self._reduce(terms, layout, honest, _reductions.in_rank_order(op, layout))

    def hierarchical(
        self,
        buffers: Value,
        layout: Layout,
        topology: Topology,
        coding: tuple[Compressor, int] | None,
    ) -> Value:
        """Average within and between nodes, as if each rank's value came directly.

        Raises:
            UnsupportedOperation: The average may lack the terms of a node.
        """
        ops = self.honest
        if ops.loses and ops.missing != "error":
            raise UnsupportedOperation(
                f"channel={self.alteration.name} cannot alter hierarchical_neighbor_allreduce with "
                f"missing={ops.missing!r}, since each shard may lack other ranks' values; use "
                "neighbor_allreduce, or missing='error'"
            )
        readers, weights = _reductions.hierarchical_terms(ops, topology)
        honest = partial(ops.hierarchical, buffers, layout, topology, coding)
        rule = _reductions.weighted if coding is None else _reductions.shifted
        combine = rule([*weights.values()], layout)
        return self._reduce(_for_each(readers, buffers), layout, honest, combine, [*weights])

    def _reduce(
        self,
        terms: dict[int, Value] | dict[int, tuple[Buffer, ...]],
        layout: Layout,
        honest: Callable[[], Value],
        combine: Combine,
        sources: Sequence[int] | None = None,
    ) -> Value:
        sources = range(self.size) if sources is None else sources
        return _reductions.reduce_altered(
            self.honest, self.alteration.frozen(), layout, terms, sources, honest, combine
        )


def _for_each(ranks: Iterable[int], buffers: Value) -> dict[int, Value]:
    """Return one copy for all ranks, also of scratch buffers, which the reduction overwrites."""
    return dict.fromkeys(ranks, own([*buffers]))


@final
class _AlteredSurvivors:
    """Stands for :class:`Survivors`: the ranks agree honestly, and their work is altered."""

    def start(self, ops: AlteredOperations, name: str, work: Callable[..., Any]) -> Pending:
        honest = cast("Fallible", ops.honest)
        return honest.survivors.start(honest, name, ops.altering(work))

    def steps(self, ops: AlteredOperations, stop: int, start: int) -> Iterator[int]:
        honest = cast("Fallible", ops.honest)
        return honest.survivors.steps(honest, stop, start)
