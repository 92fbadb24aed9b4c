"""Blocking collectives of ranks on one node, in shared memory.

The ranks meet in a :class:`~dectool.backends.mpi.memory._rendezvous.Rendezvous`. If all have
entered the same operation, the data move through shared memory. Otherwise all members fall back to
MPI messages, so errors and deadlock reports are the same as between nodes. Background operations,
compressed all-reduces and multi-node groups always use messages; a blocking call never matches a
background one.

MPI's native collectives are unsuitable. They choose their own reduction order, while dectool's
results are bitwise identical on every backend. A rank that fails leaves requests behind that can
neither complete nor be canceled. A rank that is busy elsewhere cannot join a call that the others
have left. Finally, Open MPI does not support large counts.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.backends.mpi.memory._rendezvous import ROOM
from dectool.backends.mpi.messages import _wire
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.operations import _order
from dectool.backends.mpi.operations._meeting import Meeting, arrays_of
from dectool.backends.mpi.operations._moves import Moves, Reduction, Rows, plan_of, rows_plan
from dectool.backends.mpi.operations._small import Shapes, Small
from dectool.communicator import Channel
from dectool.communicator.arrays._digest import digest_numbers
from dectool.communicator.arrays._packing import Buffer, Layout, Phantom, Scratch
from dectool.communicator.arrays._wide import sum_dtypes
from dectool.communicator.operations import _rounds
from dectool.communicator.operations._collectives import (
    divide_by_size,
    reduce_rows,
    steps as steps_of,
)
from dectool.kernels import empty

if TYPE_CHECKING:
    from dectool.backends.mpi.operations._operations import MPIOperations

_MOST = 1024
_ALLGATHER = "allgather"
_ALLTOALL = "alltoall"


@dataclass
class _Known:
    """The prepared form of an operation on buffers of given shapes.

    Attributes:
        digest: Digest of the operation, equal on ranks that agree.
        shapes: Shape and dtype of each result.
        plan: The plan of this rank, or ``None`` to fall back to MPI.
        sends: Destination and bytes of each message that the operation replaces.
        bytes: Payload bytes to count.
        channel: Names the operation in reports.
        op: The reduction, or ``None``.
        dtypes: Logical dtypes of the buffers.
        small: Computes the results if the plan has one step.
        offsets: Offsets of the arrays of the first step, if these are whole buffers or rows.
        rows: (buffer, rank) of each of these rows, or ``None`` for whole buffers.
    """

    digest: tuple[int, int]
    shapes: Shapes
    plan: Moves | Reduction | None
    sends: Sequence[tuple[int, int]]
    bytes: int
    channel: Channel
    op: str | None
    dtypes: Sequence[str]
    small: Small | None = None
    offsets: tuple[int, ...] | None = None
    rows: tuple[tuple[int, int], ...] | None = None


def near_collectives(ops: MPIOperations) -> NearCollectives | None:
    """Return the collectives in shared memory; ``None`` if the ranks do not all share memory."""
    rendezvous = ops.engine.rendezvous
    if rendezvous is None or ops.size == 1 or "background" in ops.context:
        return None
    members = [ops.world(rank) for rank in range(ops.size)]
    number = rendezvous.meeting(ops.context, members)
    if number < 0:
        return None
    meeting = Meeting(ops.engine, rendezvous, number, members, ops.rank)
    return NearCollectives(ops.engine, meeting, ops.context, ops.rank, ops.size)


class NearCollectives:
    """The collectives of a communicator whose ranks share memory.

    Each method returns ``None`` if the ranks disagree or the data are not supported; the caller
    must then fall back to MPI.

    Args:
        engine: The engine of this rank.
        meeting: The ranks as members of the rendezvous.
        context: Prefix of the communicator's channels, for reports.
        rank: This rank.
        size: Number of ranks.
    """

    def __init__(
        self, engine: MPIEngine, meeting: Meeting, context: Channel, rank: int, size: int
    ) -> None:
        self._engine = engine
        self._meeting = meeting
        self._context = context
        self._rank = rank
        self._size = size
        self._known: dict[Any, _Known] = {}
        self._dup: dict[tuple[str, Layout | None], _Known] = {}

    def run_rounds(
        self,
        rounds: _rounds.Rounds,
        buffers: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        operation: str,
        layout: Layout | None,
    ) -> tuple[Buffer, ...] | None:
        """Return the same results as the message rounds of a collective."""
        known = self._dup.get((operation, layout))
        if known is None:
            key = _key(operation, buffers, layout)
            known = self._known.get(key)
            if known is None:
                known = self._by_rounds(key, rounds, buffers, op, dtypes, cuts=None)
                self._keep(key, known, buffers)
            self._expect_again((operation, layout), known)
        return self._together(known, buffers)

    def allgather(self, buffers: Sequence[Buffer], layout: Layout) -> tuple[Buffer, ...] | None:
        """Gather each buffer into an array with one row per rank."""
        known = self._dup.get((_ALLGATHER, layout))
        if known is None:
            key = _key(_ALLGATHER, buffers, layout)
            known = self._known.get(key)
            if known is None:
                known = self._gathering(key, buffers)
                self._keep(key, known, buffers)
            self._expect_again((_ALLGATHER, layout), known)
        return self._together(known, buffers)

    def alltoall(self, buffers: Sequence[Buffer], layout: Layout) -> tuple[Buffer, ...] | None:
        """Return, for each buffer, the rows that all ranks send to this one."""
        known = self._dup.get((_ALLTOALL, layout))
        if known is None:
            known = self._trading(buffers, layout, _ALLTOALL, None)
            self._expect_again((_ALLTOALL, layout), known)
        return self._together(known, buffers)

    def reduce_scatter(
        self, buffers: Sequence[Buffer], layout: Layout, op: str
    ) -> tuple[Buffer, ...] | None:
        """Return, for each buffer, the reduction of the rows that all ranks send to this one."""
        known = self._dup.get((op, layout))
        if known is None:
            # Shared memory reduces in the dtype of the rows; half precision needs a wider one.
            half = sum_dtypes(layout.dtypes, op) != layout.dtypes
            known = self._trading(buffers, layout, f"reduce_scatter({op})", None if half else op)
            self._expect_again((op, layout), known)
        totals = self._together(known, buffers)
        if totals is None:
            return None
        if known.op is None:
            return tuple(
                reduce_rows(list(each), op, dtype)  # type: ignore[arg-type]
                for each, dtype in zip(totals, layout.dtypes, strict=True)
            )
        if op != "mean":
            return totals
        return tuple(
            divide_by_size(total, self._size, dtype)
            for total, dtype in zip(totals, layout.dtypes, strict=True)
        )

    def _expect_again(self, what: tuple[str, Layout | None], known: _Known) -> None:
        """Cache an operation by layout, if arrays with this layout all have the same shapes."""
        layout = what[1]
        if known.offsets is not None and (
            layout is None or layout.structure is None or layout.align
        ):
            if len(self._dup) >= _MOST:
                self._dup.clear()
            self._dup[what] = known

    def _trading(
        self, buffers: Sequence[Buffer], layout: Layout, operation: str, op: str | None
    ) -> _Known:
        """Prepare an operation in which each rank sends one row to every rank."""
        key = _key(operation, buffers, layout)
        known = self._known.get(key)
        if known is None:
            rows = [int(buffer.shape[-1]) * buffer.itemsize for buffer in buffers]
            plan = rows_plan(rows, self._rank, self._size, ROOM) if _plain(buffers) else None
            sends = [(dest, sum(rows)) for dest, _ in _rounds.pairwise(self._rank, self._size)]
            shapes = _shapes(buffers)
            if op is not None:
                shapes = [(shape[1:], dtype) for shape, dtype in shapes]
            channel = (*self._context, operation)
            digest = digest_numbers(key)
            nbytes = len(sends) * sum(rows)
            known = _Known(digest, shapes, plan, sends, nbytes, channel, op, layout.dtypes)
            self._keep(key, known, buffers)
        return known

    def _gathering(self, key: Any, buffers: Sequence[Buffer]) -> _Known:
        whole = [Phantom((b.size * self._size,), b.itemsize) for b in buffers]
        cuts = [np.arange(self._size + 1) * b.size for b in buffers]
        plain = _plain(buffers)
        known = self._by_rounds(key, _rounds.ring_allgather, whole, None, (), cuts, plain)
        known.shapes = [((self._size, *shape), dtype) for shape, dtype in _shapes(buffers)]
        if isinstance(known.plan, Moves):
            known.plan = known.plan.from_part([self._rank * b.nbytes for b in buffers])
        return known

    def _by_rounds(
        self,
        key: Any,
        rounds: _rounds.Rounds,
        buffers: Sequence[Buffer],
        op: str | None,
        dtypes: Sequence[str],
        cuts: Sequence[Any] | None,
        plain: bool | None = None,
    ) -> _Known:
        """Prepare an operation from its message rounds."""
        steps = [
            list(steps_of(rounds, rank, self._size, buffers, cuts)) for rank in range(self._size)
        ]
        sent = [step for step in steps[self._rank] if step[0].dest >= 0]
        items = [buffer.itemsize for buffer in buffers]
        sends = [(int(step[0].dest), _sent_bytes(step, items)) for step in sent]
        nbytes = sum(size for _, size in sends)
        plan: Moves | Reduction | None = None
        if _plain(buffers) if plain is None else plain:
            segments = _order.segments(steps, [int(b.shape[-1]) for b in buffers], op is not None)
            if segments is not None:
                plan = plan_of(segments, self._rank, self._size, items, ROOM)
        digest = digest_numbers(key)
        channel = (*self._context, key[0])
        return _Known(digest, _shapes(buffers), plan, sends, nbytes, channel, op, dtypes)

    def _keep(self, key: Any, known: _Known, buffers: Sequence[Any]) -> None:
        if len(self._known) >= _MOST:
            self._known.clear()
        self._known[key] = known
        if known.plan is not None:
            known.small = self._meeting.small(
                known.plan, buffers, known.op, known.dtypes, known.shapes
            )
            first = known.plan.writes[0] if known.plan.writes else []
            spans = [(piece.buffer, piece.start, piece.stop) for piece in first]
            if known.small is None:
                return
            if spans != [(i, 0, b.nbytes) for i, b in enumerate(buffers)]:
                known.rows = _whole_rows(spans, [b.nbytes // self._size for b in buffers])
                if known.rows is None:
                    return
            known.offsets = tuple(piece.offset for piece in first)

    def _together(self, known: _Known, buffers: Sequence[Buffer]) -> tuple[Buffer, ...] | None:
        """Run an operation in shared memory; return ``None`` if it must fall back to MPI."""
        plan = known.plan
        meeting = self._meeting
        channel = known.channel
        if plan is None:
            # All ranks must still enter the slot, or their slot counters would diverge.
            if meeting.arrive(known.digest, channel, (), ()):
                meeting.leave()
            return None
        arrays: tuple[Any, ...] = tuple(buffers)
        for array in arrays:
            if not array.flags.c_contiguous:
                arrays = tuple(map(np.ascontiguousarray, arrays))
                break
        flat: list[Any] = []
        if known.offsets is not None:
            rows = known.rows
            written = arrays if rows is None else tuple([arrays[b][rank] for b, rank in rows])
            first = written, known.offsets
        else:
            flat = [_wire.as_bytes(array) for array in arrays]
            first = arrays_of(plan.writes[0] if plan.writes else (), flat)
        recorder = self._engine.recorder
        entered = 0.0 if recorder is None else time.perf_counter()
        if not meeting.arrive(known.digest, channel, *first):
            return None
        met = 0.0 if recorder is None else time.perf_counter()
        if known.small is not None:
            results = meeting.results(known.small, arrays)
        else:
            op = known.op
            dtypes = known.dtypes
            if type(buffers) is Scratch and isinstance(plan, Reduction):
                results = arrays
            else:
                results = tuple([empty(shape, dtype) for shape, dtype in known.shapes])
            try:
                if isinstance(plan, Rows) and op is not None:
                    meeting.reduce_rows(plan, op, arrays, results, dtypes, channel)
                elif isinstance(plan, Reduction):
                    assert op is not None
                    meeting.reduce(plan, op, arrays, results, dtypes, channel)
                else:
                    meeting.move(plan, flat, list(map(_wire.as_bytes, results)), channel)
            finally:
                meeting.leave()
        self._engine.messages += len(known.sends)
        self._engine.bytes += known.bytes
        if recorder is not None:
            me = meeting.members[self._rank]
            for dest, nbytes in known.sends:
                recorder.record_transfer(me, meeting.members[dest], nbytes, met, channel)
            recorder.record_wait(entered, set(meeting.members) - {me})
        return results


def _sent_bytes(steps: Sequence[_rounds.Round], itemsizes: Sequence[int]) -> int:
    spans = (step.send for step in steps)
    return sum(int(b - a) * item for (a, b), item in zip(spans, itemsizes, strict=True))


def _whole_rows(
    spans: Sequence[tuple[int, int, int]], sizes: Sequence[int]
) -> tuple[tuple[int, int], ...] | None:
    """Return buffer and rank of each span of bytes; ``None`` unless each is one row of a buffer."""
    rows = []
    for buffer, start, stop in spans:
        size = sizes[buffer]
        if not size or stop - start != size or start % size:
            return None
        rows.append((buffer, start // size))
    return tuple(rows)


def _plain(buffers: Sequence[Buffer]) -> bool:
    return all(
        isinstance(buffer, np.ndarray) and _wire.ALIGNED % buffer.itemsize == 0
        for buffer in buffers
    )


def _shapes(buffers: Sequence[Buffer]) -> Shapes:
    return [(buffer.shape, getattr(buffer, "dtype", None)) for buffer in buffers]


def _key(operation: str, buffers: Sequence[Buffer], layout: Layout | None) -> Any:
    kinds = tuple((b.shape, b.dtype if isinstance(b, np.ndarray) else b.itemsize) for b in buffers)
    return operation, kinds, None if layout is None else layout.signature
