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

from dectool._kernels import empty
from dectool.backends.mpi.memory._rendezvous import ROOM
from dectool.backends.mpi.messages import _wire
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.operations import _reduction_order
from dectool.backends.mpi.operations._collective_plans import (
    Moves,
    Reduction,
    Rows,
    plan_of,
    rows_plan,
)
from dectool.backends.mpi.operations._collective_steps import RendezvousGroup, arrays_of
from dectool.backends.mpi.operations._small_collectives import Shapes, Small
from dectool.communicator import Channel
from dectool.communicator.arrays._digest import digest_numbers
from dectool.communicator.arrays._half_precision import sum_dtypes
from dectool.communicator.arrays._packing import Buffer, Layout, Phantom, Scratch
from dectool.communicator.operations import _rounds
from dectool.communicator.operations._collectives import (
    divide_by_size,
    reduce_rows,
    steps as steps_of,
)

if TYPE_CHECKING:
    from dectool.backends.mpi.operations._operations import MPIOperations

_MAX_CACHED = 1024
_ALLGATHER = "allgather"
_ALLTOALL = "alltoall"


@dataclass
class _PreparedCollective:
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


def open_shared_memory_collectives(ops: MPIOperations) -> SharedMemoryCollectives | None:
    """Return the collectives in shared memory; ``None`` if the ranks do not all share memory.

    Background operations always use messages, and so does a communicator that cannot be registered
    in the node's shared memory (the rendezvous).
    """
    rendezvous = ops.engine.rendezvous
    if rendezvous is None or ops.size == 1 or "background" in ops.context:
        return None
    members = [ops.world(rank) for rank in range(ops.size)]
    number = rendezvous.meeting(ops.context, members)
    if number < 0:
        return None
    group = RendezvousGroup(ops.engine, rendezvous, number, members, ops.rank)
    return SharedMemoryCollectives(ops.engine, group, ops.context, ops.rank, ops.size)


class SharedMemoryCollectives:
    """The collectives of a communicator whose ranks share memory.

    Each method returns ``None`` if the ranks disagree or the data are not supported; the caller
    must then fall back to MPI.

    Args:
        engine: The engine of this rank.
        group: The ranks as members of the rendezvous.
        context: Prefix of the communicator's channels, for reports.
        rank: This rank.
        size: Number of ranks.
    """

    def __init__(
        self, engine: MPIEngine, group: RendezvousGroup, context: Channel, rank: int, size: int
    ) -> None:
        """Set up the collectives of a communicator whose ranks share one node's memory."""
        self._engine = engine
        self._group = group  # synchronizes the ranks and moves their data
        self._context = context  # prefix of the communicator's channels, for reports
        self._rank = rank
        self._size = size
        # Plans by operation, shapes and dtypes, and by operation and layout for a faster lookup.
        self._by_key: dict[Any, _PreparedCollective] = {}
        self._by_layout: dict[tuple[str, Layout | None], _PreparedCollective] = {}

    def run_rounds(
        self,
        rounds: _rounds.Rounds,
        buffers: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        operation: str,
        layout: Layout | None,
    ) -> tuple[Buffer, ...] | None:
        """Run a collective in shared memory; return ``None`` if the caller must fall back to MPI.

        ``rounds`` is its message-based algorithm, whose order of reduction is reproduced, so the
        results are bitwise identical. The plan is cached by shapes and dtypes and, for a faster
        lookup, by layout.
        """
        prepared = self._by_layout.get((operation, layout))
        if prepared is None:
            key = _key(operation, buffers, layout)
            prepared = self._by_key.get(key)
            if prepared is None:
                prepared = self._prepare_from_rounds(key, rounds, buffers, op, dtypes, cuts=None)
                self._finish_and_cache(key, prepared, buffers)
            self._cache_by_layout((operation, layout), prepared)
        return self._execute(prepared, buffers)

    def allgather(self, buffers: Sequence[Buffer], layout: Layout) -> tuple[Buffer, ...] | None:
        """Gather each buffer into an array with one row per rank.

        The result is ``None`` if the caller must fall back to MPI. The plan is cached by shapes and
        dtypes and, for a faster lookup, by layout.
        """
        prepared = self._by_layout.get((_ALLGATHER, layout))
        if prepared is None:
            key = _key(_ALLGATHER, buffers, layout)
            prepared = self._by_key.get(key)
            if prepared is None:
                prepared = self._prepare_allgather(key, buffers)
                self._finish_and_cache(key, prepared, buffers)
            self._cache_by_layout((_ALLGATHER, layout), prepared)
        return self._execute(prepared, buffers)

    def alltoall(self, buffers: Sequence[Buffer], layout: Layout) -> tuple[Buffer, ...] | None:
        """Return, for each buffer, the rows that all ranks send to this one.

        The result is ``None`` if the caller must fall back to MPI.
        """
        prepared = self._by_layout.get((_ALLTOALL, layout))
        if prepared is None:
            prepared = self._prepare_row_exchange(buffers, layout, _ALLTOALL, None)
            self._cache_by_layout((_ALLTOALL, layout), prepared)
        return self._execute(prepared, buffers)

    def reduce_scatter(
        self, buffers: Sequence[Buffer], layout: Layout, op: str
    ) -> tuple[Buffer, ...] | None:
        """Return, for each buffer, the reduction of the rows that all ranks send to this one.

        The result is ``None`` if the caller must fall back to MPI.
        """
        prepared = self._by_layout.get((op, layout))
        if prepared is None:
            # Shared memory reduces in the dtype of the rows; half precision needs a wider one.
            is_half = sum_dtypes(layout.dtypes, op) != layout.dtypes
            prepared = self._prepare_row_exchange(
                buffers, layout, f"reduce_scatter({op})", None if is_half else op
            )
            self._cache_by_layout((op, layout), prepared)
        totals = self._execute(prepared, buffers)
        if totals is None:
            return None
        # In half precision, the rows were only exchanged, and are reduced here in the wider dtype.
        if prepared.op is None:
            return tuple(
                reduce_rows(list(rows), op, dtype)  # type: ignore[arg-type]
                for rows, dtype in zip(totals, layout.dtypes, strict=True)
            )
        if op != "mean":
            return totals
        return tuple(
            divide_by_size(total, self._size, dtype)
            for total, dtype in zip(totals, layout.dtypes, strict=True)
        )

    def _cache_by_layout(
        self, key: tuple[str, Layout | None], prepared: _PreparedCollective
    ) -> None:
        """Cache an operation by layout, if arrays with this layout all have the same shapes.

        That holds without a layout, for a single array (no ``structure``) and for a bucket
        (``align``). Only operations on the single-step fast path, which have ``offsets``, are
        cached this way.
        """
        _, layout = key
        has_fixed_shapes = layout is None or layout.structure is None or layout.align
        if prepared.offsets is not None and has_fixed_shapes:
            if len(self._by_layout) >= _MAX_CACHED:
                self._by_layout.clear()
            self._by_layout[key] = prepared

    def _prepare_row_exchange(
        self, buffers: Sequence[Buffer], layout: Layout, operation: str, op: str | None
    ) -> _PreparedCollective:
        """Prepare an operation in which each rank sends one row to every rank.

        This is an all-to-all, or a reduce-scatter if ``op`` is given. The result is cached. Its
        plan is ``None``, for a fallback to MPI, unless the buffers are plain NumPy arrays.
        """
        key = _key(operation, buffers, layout)
        prepared = self._by_key.get(key)
        if prepared is None:
            row_bytes = [int(buffer.shape[-1]) * buffer.itemsize for buffer in buffers]
            plan = (
                rows_plan(row_bytes, self._rank, self._size, ROOM)
                if _are_plain_arrays(buffers)
                else None
            )
            # These messages are not sent; they are what the traffic counters and the trace record.
            sends = [(dest, sum(row_bytes)) for dest, _ in _rounds.pairwise(self._rank, self._size)]
            shapes = _shapes(buffers)
            if op is not None:
                # A reduction removes the leading axis, which has one row for each rank.
                shapes = [(shape[1:], dtype) for shape, dtype in shapes]
            channel = (*self._context, operation)
            # Ranks compare this digest to confirm that they have called the same operation.
            digest = digest_numbers(key)
            nbytes = len(sends) * sum(row_bytes)
            prepared = _PreparedCollective(
                digest, shapes, plan, sends, nbytes, channel, op, layout.dtypes
            )
            self._finish_and_cache(key, prepared, buffers)
        return prepared

    def _prepare_allgather(self, key: Any, buffers: Sequence[Buffer]) -> _PreparedCollective:
        """Prepare a ring all-gather, in which a rank's buffers are one row of the result.

        The algorithm works on the whole result, so it is planned on placeholders of that size. The
        plan's positions are then shifted to refer to this rank's input, which is only its own row.
        """
        whole = [Phantom((b.size * self._size,), b.itemsize) for b in buffers]
        cuts = [np.arange(self._size + 1) * b.size for b in buffers]
        is_plain = _are_plain_arrays(buffers)
        prepared = self._prepare_from_rounds(
            key, _rounds.pass_around, whole, None, (), cuts, is_plain
        )
        prepared.shapes = [((self._size, *shape), dtype) for shape, dtype in _shapes(buffers)]
        if isinstance(prepared.plan, Moves):
            prepared.plan = prepared.plan.from_part([self._rank * b.nbytes for b in buffers])
        return prepared

    def _prepare_from_rounds(
        self,
        key: Any,
        rounds: _rounds.Rounds,
        buffers: Sequence[Buffer],
        op: str | None,
        dtypes: Sequence[str],
        cuts: Sequence[Any] | None,
        is_plain: bool | None = None,
    ) -> _PreparedCollective:
        """Derive a collective's shared-memory plan and traffic counts from its message rounds.

        The ``rounds`` of all ranks are replayed symbolically, to find which inputs each result
        combines and in which order. ``cuts`` has the borders of each buffer's blocks, if they are
        not the default. ``is_plain`` replaces the check for NumPy arrays if ``buffers`` are
        placeholders. Without a plan, the operation falls back to MPI.
        """
        steps = [
            list(steps_of(rounds, rank, self._size, buffers, cuts)) for rank in range(self._size)
        ]
        # A destination of -1 marks a round in which this rank sends nothing. A step has one entry
        # for each buffer, all with the same peers.
        sent = [step for step in steps[self._rank] if step[0].dest >= 0]
        itemsizes = [buffer.itemsize for buffer in buffers]
        sends = [(int(step[0].dest), _sent_bytes(step, itemsizes)) for step in sent]
        nbytes = sum(size for _, size in sends)
        plan: Moves | Reduction | None = None
        if _are_plain_arrays(buffers) if is_plain is None else is_plain:
            segments = _reduction_order.segments(
                steps, [int(b.shape[-1]) for b in buffers], op is not None
            )
            if segments is not None:
                plan = plan_of(segments, self._rank, self._size, itemsizes, ROOM)
        # Ranks compare this digest to confirm that they have called the same operation.
        digest = digest_numbers(key)
        channel = (*self._context, key[0])  # a key begins with the operation's name
        return _PreparedCollective(
            digest, _shapes(buffers), plan, sends, nbytes, channel, op, dtypes
        )

    def _finish_and_cache(
        self, key: Any, prepared: _PreparedCollective, buffers: Sequence[Any]
    ) -> None:
        """Cache an operation, and add the fast path if its plan has a single step.

        The fast path has two parts, both set on ``prepared``. ``small`` computes the results from
        precomputed views. ``offsets`` and ``rows`` let the inputs be written to shared memory
        without byte views, which is possible only if each piece is a whole buffer or a whole row.
        """
        if len(self._by_key) >= _MAX_CACHED:
            self._by_key.clear()
        self._by_key[key] = prepared
        if prepared.plan is not None:
            prepared.small = self._group.small(
                prepared.plan, buffers, prepared.op, prepared.dtypes, prepared.shapes
            )
            first_writes = prepared.plan.writes[0] if prepared.plan.writes else []
            spans = [(piece.buffer, piece.start, piece.stop) for piece in first_writes]
            if prepared.small is None:
                return
            # Unless the pieces are exactly the whole buffers, they must be whole rows.
            if spans != [(i, 0, b.nbytes) for i, b in enumerate(buffers)]:
                prepared.rows = _whole_rows(spans, [b.nbytes // self._size for b in buffers])
                if prepared.rows is None:
                    return
            prepared.offsets = tuple(piece.offset for piece in first_writes)

    def _execute(
        self, prepared: _PreparedCollective, buffers: Sequence[Buffer]
    ) -> tuple[Buffer, ...] | None:
        """Run an operation in shared memory; return ``None`` if it must fall back to MPI.

        Each collective takes the next slot of the communicator. ``arrive`` enters it with this
        rank's first data, and tells whether all ranks have entered it for the same operation.
        """
        plan = prepared.plan
        group = self._group
        channel = prepared.channel
        if plan is None:
            # All ranks must still enter the slot, or their slot counters would diverge.
            if group.arrive(prepared.digest, channel, (), ()):
                group.leave()
            return None
        arrays: tuple[Any, ...] = tuple(buffers)
        for array in arrays:
            if not array.flags.c_contiguous:
                arrays = tuple(map(np.ascontiguousarray, arrays))
                break
        flat: list[Any] = []
        # The fast path writes whole buffers or rows; any other plan writes ranges of bytes.
        if prepared.offsets is not None:
            rows = prepared.rows
            written = arrays if rows is None else tuple([arrays[b][rank] for b, rank in rows])
            first_step = written, prepared.offsets
        else:
            flat = [_wire.as_bytes(array) for array in arrays]
            first_step = arrays_of(plan.writes[0] if plan.writes else (), flat)
        recorder = self._engine.recorder
        entered_at = 0.0 if recorder is None else time.perf_counter()
        if not group.arrive(prepared.digest, channel, *first_step):
            return None
        agreed_at = 0.0 if recorder is None else time.perf_counter()
        # `small` is the fast path: a function that computes the results of a one-step plan.
        if prepared.small is not None:
            results = group.results(prepared.small, arrays)  # this also leaves the slot
        else:
            op = prepared.op
            dtypes = prepared.dtypes
            # The caller allows scratch buffers to be overwritten, so they are reduced in place.
            if type(buffers) is Scratch and isinstance(plan, Reduction):
                results = arrays
            else:
                results = tuple([empty(shape, dtype) for shape, dtype in prepared.shapes])
            try:
                if isinstance(plan, Rows) and op is not None:
                    group.reduce_rows(plan, op, arrays, results, dtypes, channel)
                elif isinstance(plan, Reduction):
                    assert op is not None
                    group.reduce(plan, op, arrays, results, dtypes, channel)
                else:
                    group.move(plan, flat, list(map(_wire.as_bytes, results)), channel)
            finally:
                group.leave()
        # Count and trace the messages that the same collective would have sent by MPI.
        self._engine.count(len(prepared.sends), prepared.bytes)
        if recorder is not None:
            me = group.members[self._rank]
            for dest, nbytes in prepared.sends:
                recorder.record_transfer(me, group.members[dest], nbytes, agreed_at, channel)
            recorder.record_wait(entered_at, set(group.members) - {me})
        return results


def _sent_bytes(steps: Sequence[_rounds.Round], itemsizes: Sequence[int]) -> int:
    """Return the size of one round's message, given its step for each buffer."""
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


def _are_plain_arrays(buffers: Sequence[Buffer]) -> bool:
    """Return whether all buffers are NumPy arrays whose items divide the alignment.

    Plans cut buffers at multiples of the alignment, which must not split an item.
    """
    return all(
        isinstance(buffer, np.ndarray) and _wire.ALIGNED % buffer.itemsize == 0
        for buffer in buffers
    )


def _shapes(buffers: Sequence[Buffer]) -> Shapes:
    return [(buffer.shape, getattr(buffer, "dtype", None)) for buffer in buffers]


def _key(operation: str, buffers: Sequence[Buffer], layout: Layout | None) -> Any:
    """Return what identifies an operation on buffers of these shapes and dtypes."""
    kinds = tuple((b.shape, b.dtype if isinstance(b, np.ndarray) else b.itemsize) for b in buffers)
    return operation, kinds, None if layout is None else layout.signature
