"""The steps of a blocking collective in shared memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dectool.backends.mpi.memory._rendezvous import AGREED, BUSY, BY_MPI, WAITING, Rendezvous
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._receipts import MPIReceipt
from dectool.backends.mpi.operations._moves import Moves, Piece, Reduction, Rows
from dectool.backends.mpi.operations._small import Shapes, Small, small
from dectool.backends.mpi.operations._trees import reduce_into
from dectool.communicator import Channel
from dectool.communicator.operations._collectives import left_to_right

LOCAL_REDUCE_BYTES = 1 << 13
"""Size up to which every rank reduces all elements itself, which saves a second wait [byte]."""

_Bytes = np.ndarray[Any, np.dtype[np.uint8]]
_Array = np.ndarray[Any, Any]


class RendezvousGroup:
    """The ranks of a communicator as members of a rendezvous.

    Args:
        engine: The engine of this rank.
        rendezvous: The shared memory of the node.
        number: Index of the communicator in the rendezvous.
        members: World ranks of the members, in the communicator's order.
        me: This rank in the communicator.
    """

    def __init__(
        self,
        engine: MPIEngine,
        rendezvous: Rendezvous,
        number: int,
        members: Sequence[int],
        me: int,
    ) -> None:
        self._engine = engine
        self._rendezvous = rendezvous
        self._native = rendezvous.native
        self._number = number
        self.members = members
        self._me = me
        self._size = len(members)
        self._places = tuple([rendezvous.place[member] for member in members])
        self._shared = [rendezvous.buffers[place] for place in self._places]
        self._ranks = dict(zip(self._places, members, strict=True))
        self._others = [rank for rank in range(self._size) if rank != me]
        self._other_places = tuple([place for place in self._places if place != self._places[me]])
        self._closed = False

    def small(
        self,
        plan: Moves | Reduction,
        buffers: Sequence[_Array],
        op: str | None,
        dtypes: Sequence[str],
        shapes: Shapes,
    ) -> Small | None:
        """Return the function that computes the results of a one-step plan; see :func:`small`."""
        if isinstance(plan, Reduction) and not self._reduces_locally(
            plan.writes[0] if plan.writes else ()
        ):
            return None
        return small(plan, buffers, self._shared, self._me, op, dtypes, shapes)

    def results(self, make: Small, buffers: Sequence[_Array]) -> tuple[_Array, ...]:
        """Return the results of a plan of one step, and leave the slot."""
        native = self._native
        number = self._number
        results = make(native.buffers(number, self._places), buffers)
        native.leave(number)
        return results

    def arrive(
        self,
        digest: tuple[int, int],
        channel: Channel,
        arrays: tuple[_Array, ...],
        offsets: tuple[int, ...],
    ) -> bool:
        """Enter the next slot; return whether all members have entered it for the same operation.

        If so, the caller must run the operation and then call :meth:`leave`. Otherwise the slot has
        already been left, and all members fall back to MPI.

        Args:
            digest: Digest of operation, parameters, shapes and dtypes.
            channel: Names the operation in reports.
            arrays: Arrays that this rank writes in the first step.
            offsets: Their offsets in the buffer [byte].
        """
        if self._closed:
            return False
        native = self._native
        rendezvous = self._rendezvous
        number = self._number
        state = native.arrive(number, *digest, arrays, offsets, rendezvous.patience)
        if state == AGREED:
            return True
        entered = state != BUSY
        if state == BY_MPI:
            native.leave(number)
            return False

        def step() -> bool:
            """Enter the slot or check it again; return whether the members have chosen a path."""
            nonlocal state, entered
            if entered:
                state = native.look(number, rendezvous.patience)
            else:
                state = native.arrive(number, *digest, arrays, offsets, rendezvous.patience)
                entered = state != BUSY
            if state in (WAITING, BUSY) and self._has_missing_member_ended():
                # That rank will enter no more slots, so all members use MPI from now on.
                self._closed = True
                state = BY_MPI
            return state in (AGREED, BY_MPI)

        try:
            self._engine.block(step, lambda: self._missing(channel))
        finally:
            if state != AGREED and entered:
                native.leave(number)
        return bool(state == AGREED)

    def _has_missing_member_ended(self) -> bool:
        """Return whether a missing member has ended."""
        ended = self._engine.ended
        if not ended:
            return False
        # Read `ended` before the missing ranks: a rank enters its last slot before it ends.
        gone = [rank for rank in self.members if rank in ended]
        missing = {self._ranks[place] for place in self._native.missing(self._number)}
        return any(rank in missing for rank in gone)

    def _missing(self, channel: Channel) -> list[MPIReceipt]:
        return [
            MPIReceipt(self._ranks[place], channel) for place in self._native.missing(self._number)
        ]

    def leave(self) -> None:
        """Leave the slot."""
        self._native.leave(self._number)

    def move(
        self, plan: Moves, flat: Sequence[_Bytes], out: Sequence[_Bytes], channel: Channel
    ) -> None:
        """Execute a plan that moves bytes."""
        for buffer, start, stop, target in plan.copies:
            out[buffer][target : target + stop - start] = flat[buffer][start:stop]
        for step, reads in enumerate(plan.reads):
            if step:
                sources = {self._places[read.source] for read in reads}
                self._write(plan.writes[step], flat, tuple(sources), channel)
            latest = self._latest_buffers()
            for source, offset, buffer, start, stop in reads:
                out[buffer][start:stop] = latest[source][offset : offset + stop - start]
            self._native.read(self._number)

    def reduce(
        self,
        plan: Reduction,
        op: str,
        buffers: Sequence[_Array],
        out: Sequence[_Array],
        dtypes: Sequence[str],
        channel: Channel,
    ) -> None:
        """Execute a reduction whose result is the same on all ranks.

        With three or more ranks and more than :data:`LOCAL_REDUCE_BYTES`, each rank reduces one
        shard and copies the others.
        """
        flat = _flat(buffers)
        results = _flat(out)
        for step, pieces in enumerate(plan.writes):
            if step:
                self._write(pieces, flat, self._other_places, channel)
            latest = self._latest_buffers()
            is_local = self._reduces_locally(pieces)
            for buffer, start, stop, offset in pieces:
                item = buffers[buffer].itemsize
                first = start // item
                last = stop // item
                terms = [
                    buffers[buffer][first:last]
                    if rank == self._me
                    else latest[rank][offset : offset + stop - start].view(buffers[buffer].dtype)
                    for rank in range(self._size)
                ]
                low, high = self._shard_of(first, last, self._me) if not is_local else (first, last)
                for part in plan.parts:
                    if part.buffer == buffer and part.start < high and part.stop > low:
                        begin = max(low, part.start)
                        end = min(high, part.stop)
                        within = [term[begin - first : end - first] for term in terms]
                        reduce_into(out[buffer][begin:end], part.tree, within, op, dtypes[buffer])
                if not is_local:
                    mine = results[buffer][low * item : high * item]
                    self._native.add(self._number, mine, offset + (low - first) * item)
            if not is_local:
                self._native.show(self._number)
                self._wait(self._other_places, channel)
                self._gather_shards(pieces, latest, buffers, results)
            self._native.read(self._number)

    def _reduces_locally(self, pieces: Sequence[Piece]) -> bool:
        """Return whether each rank reduces all elements of a step, instead of one shard."""
        return self._size == 2 or sum(p.stop - p.start for p in pieces) <= LOCAL_REDUCE_BYTES

    def reduce_rows(
        self,
        plan: Rows,
        op: str,
        buffers: Sequence[_Array],
        out: Sequence[_Array],
        dtypes: Sequence[str],
        channel: Channel,
    ) -> None:
        """Execute a reduce-scatter: each rank reduces the rows addressed to it."""
        flat = _flat(buffers)
        tree = left_to_right(range(self._size), lambda left, right: (left, right))
        for step, pieces in enumerate(plan.pieces):
            if step:
                self._write(plan.writes[step], flat, self._other_places, channel)
            latest = self._latest_buffers()
            for buffer, start, stop, offset in pieces:
                kind = buffers[buffer].dtype
                first = start // kind.itemsize
                last = stop // kind.itemsize
                terms = [part[offset : offset + stop - start].view(kind) for part in latest]
                terms[self._me] = buffers[buffer][self._me][first:last]
                reduce_into(out[buffer][first:last], tree, terms, op, dtypes[buffer])
            self._native.read(self._number)

    def _gather_shards(
        self,
        pieces: Sequence[Piece],
        latest: Sequence[_Bytes],
        buffers: Sequence[_Array],
        results: Sequence[_Bytes],
    ) -> None:
        """Copy the shards that the other ranks have reduced."""
        for buffer, start, stop, offset in pieces:
            item = buffers[buffer].itemsize
            for rank in self._others:
                low, high = self._shard_of(start // item, stop // item, rank)
                place = slice(offset + low * item - start, offset + high * item - start)
                results[buffer][low * item : high * item] = latest[rank][place]

    def _shard_of(self, first: int, last: int, rank: int) -> tuple[int, int]:
        """Return the range of elements that a rank reduces for all."""
        count = last - first
        return first + count * rank // self._size, first + count * (rank + 1) // self._size

    def _write(
        self,
        pieces: Sequence[Piece],
        flat: Sequence[_Bytes],
        sources: tuple[int, ...],
        channel: Channel,
    ) -> None:
        """Write the next step, and wait until the sources have written theirs."""
        arrays, offsets = arrays_of(pieces, flat)
        if not self._native.write(self._number, arrays, offsets):
            self._block(lambda: self._native.write(self._number, arrays, offsets), channel)
        self._wait(sources, channel)

    def _wait(self, sources: tuple[int, ...], channel: Channel) -> None:
        """Block until the ranks at these positions of the rendezvous have written this step."""
        native = self._native
        number = self._number
        patience = self._rendezvous.patience
        if native.wait(number, sources, patience) == WAITING:
            self._block(lambda: native.wait(number, sources, patience) == AGREED, channel)

    def _block(self, done: Callable[[], bool], channel: Channel) -> None:
        self._engine.block(done, lambda: self._missing(channel))

    def _latest_buffers(self) -> list[_Bytes]:
        """Return the buffer that each rank has written last."""
        latest = self._native.buffers(self._number, self._places)
        return [pair[which] for pair, which in zip(self._shared, latest, strict=True)]


def _flat(buffers: Sequence[_Array]) -> list[_Bytes]:
    return [buffer.reshape(-1).view(np.uint8) for buffer in buffers]


def arrays_of(
    pieces: Sequence[Piece], flat: Sequence[_Bytes]
) -> tuple[tuple[_Bytes, ...], tuple[int, ...]]:
    """Return the contents of pieces, and their offsets in shared memory."""
    return (
        tuple(flat[buffer][start:stop] for buffer, start, stop, _ in pieces),
        tuple(piece.offset for piece in pieces),
    )
