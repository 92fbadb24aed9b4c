"""The steps of a blocking collective in shared memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from dectool._utils._types import Array, Bytes
from dectool.backends.mpi.memory._rendezvous import AGREED, BUSY, BY_MPI, WAITING, Rendezvous
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._receipts import MPIReceipt
from dectool.backends.mpi.operations._collective_plans import Moves, Piece, Reduction, Rows
from dectool.backends.mpi.operations._small_collectives import Shapes, Small, small
from dectool.backends.mpi.operations._trees import reduce_into
from dectool.communicator import Channel
from dectool.communicator.operations._collectives import left_to_right

LOCAL_REDUCE_BYTES = 1 << 13
"""Size up to which every rank reduces all elements itself, which saves a second wait [byte]."""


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
        """Bind a communicator to the rendezvous, the node's shared memory for collectives."""
        self._engine = engine
        self._rendezvous = rendezvous
        self._native = rendezvous.native
        self._number = number  # the communicator's index in the C extension
        self.members = members  # world ranks, in the communicator's order
        self._me = me  # this rank in the communicator
        self._size = len(members)
        # A place is a rank's index among all ranks of the node, by which the C extension knows it.
        self._places = tuple([rendezvous.place[member] for member in members])
        # The two data buffers of each member.
        self._shared = [rendezvous.buffers[place] for place in self._places]
        self._ranks = dict(zip(self._places, members, strict=True))  # world rank by place
        self._others = [rank for rank in range(self._size) if rank != me]
        self._other_places = tuple([place for place in self._places if place != self._places[me]])
        self._closed = False  # true once a member has ended; all collectives then use MPI

    def small(
        self,
        plan: Moves | Reduction,
        buffers: Sequence[Array],
        op: str | None,
        dtypes: Sequence[str],
        shapes: Shapes,
    ) -> Small | None:
        """Return the function that computes the results of a one-step plan; see :func:`small`.

        The result is ``None`` if there is no such fast path, as for a reduction that is sharded
        among the ranks and so needs a second wait.
        """
        if isinstance(plan, Reduction) and not self._reduces_locally(
            plan.writes[0] if plan.writes else ()
        ):
            return None
        return small(plan, buffers, self._shared, self._me, op, dtypes, shapes)

    def results(self, make: Small, buffers: Sequence[Array]) -> tuple[Array, ...]:
        """Compute the results of a single-step collective, and release its shared memory.

        ``make`` is the function from :meth:`small`. It gets the index (0 or 1) of the shared buffer
        that each rank has written, and this rank's inputs.
        """
        native = self._native
        number = self._number
        results = make(native.buffers(number, self._places), buffers)
        native.leave(number)
        return results

    def arrive(
        self,
        digest: tuple[int, int],
        channel: Channel,
        arrays: tuple[Array, ...],
        offsets: tuple[int, ...],
    ) -> bool:
        """Enter the next slot; return whether all members have entered it for the same operation.

        If so, the caller must run the operation and then call :meth:`leave`. Otherwise the slot has
        already been left, and all members fall back to MPI.

        Each blocking collective takes the next slot, an entry in shared memory. The C extension
        spins briefly, and answers ``AGREED``, ``BY_MPI`` (fall back), ``WAITING`` (entered, but
        members are missing) or ``BUSY`` (not entered yet). Longer waits go through the engine.

        Args:
            digest: Digest of operation, parameters, shapes and dtypes.
            channel: Names the operation in reports.
            arrays: Arrays that this rank writes in the first step.
            offsets: Their offsets in the buffer [byte].
        """
        # A member has ended its program, so no slot can be completed any more.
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
            # After a fallback or an exception, the caller does not leave the slot.
            if state != AGREED and entered:
                native.leave(number)
        return bool(state == AGREED)

    def _has_missing_member_ended(self) -> bool:
        """Return whether a rank that this collective still waits for has ended its program."""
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
        self, plan: Moves, flat: Sequence[Bytes], out: Sequence[Bytes], channel: Channel
    ) -> None:
        """Run a collective that only copies bytes, such as an all-gather, through shared memory.

        ``flat`` and ``out`` are byte views of this rank's inputs and results. In each step, a rank
        writes its pieces and copies what it needs from the others.
        """
        for buffer, start, stop, target in plan.copies:
            out[buffer][target : target + stop - start] = flat[buffer][start:stop]
        for step, reads in enumerate(plan.reads):
            # `arrive` has already written step 0.
            if step:
                sources = {self._places[read.source] for read in reads}
                self._write(plan.writes[step], flat, tuple(sources), channel)
            latest = self._latest_buffers()
            for source, offset, buffer, start, stop in reads:
                out[buffer][start:stop] = latest[source][offset : offset + stop - start]
            # Allow the other ranks to overwrite the data of this step.
            self._native.read(self._number)

    def reduce(
        self,
        plan: Reduction,
        op: str,
        buffers: Sequence[Array],
        out: Sequence[Array],
        dtypes: Sequence[str],
        channel: Channel,
    ) -> None:
        """Execute a reduction whose result is the same on all ranks.

        With three or more ranks and more than :data:`LOCAL_REDUCE_BYTES`, each rank reduces one
        shard and copies the others.

        Each span of elements (``plan.parts``) is reduced in the order of its tree of ranks, which
        makes the result bitwise identical to that of the message-based algorithm.
        """
        flat = _flat(buffers)
        results = _flat(out)
        for step, pieces in enumerate(plan.writes):
            # `arrive` has already written step 0.
            if step:
                self._write(pieces, flat, self._other_places, channel)
            # `latest` has the shared buffer that each rank has written in this step. If `is_local`,
            # this rank reduces all elements itself, and otherwise only its shard.
            latest = self._latest_buffers()
            is_local = self._reduces_locally(pieces)
            for buffer, start, stop, offset in pieces:
                itemsize = buffers[buffer].itemsize
                # Pieces are measured in bytes; `first`, `last`, `low` and `high` count elements.
                first = start // itemsize
                last = stop // itemsize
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
                    # Write the reduced shard over this rank's input in shared memory.
                    own_shard = results[buffer][low * itemsize : high * itemsize]
                    self._native.add(self._number, own_shard, offset + (low - first) * itemsize)
            if not is_local:
                # Publish this rank's shards, and wait for those of the others.
                self._native.show(self._number)
                self._wait(self._other_places, channel)
                self._gather_shards(pieces, latest, buffers, results)
            # Allow the other ranks to overwrite the data of this step.
            self._native.read(self._number)

    def _reduces_locally(self, pieces: Sequence[Piece]) -> bool:
        """Return whether each rank reduces all elements of a step, instead of one shard."""
        return self._size == 2 or sum(p.stop - p.start for p in pieces) <= LOCAL_REDUCE_BYTES

    def reduce_rows(
        self,
        plan: Rows,
        op: str,
        buffers: Sequence[Array],
        out: Sequence[Array],
        dtypes: Sequence[str],
        channel: Channel,
    ) -> None:
        """Execute a reduce-scatter: each rank reduces the rows addressed to it.

        Rows are combined from left to right in the order of ranks, as in the message-based
        algorithm.
        """
        flat = _flat(buffers)
        tree = left_to_right(range(self._size), lambda left, right: (left, right))
        for step, pieces in enumerate(plan.pieces):
            # `arrive` has already written step 0.
            if step:
                self._write(plan.writes[step], flat, self._other_places, channel)
            latest = self._latest_buffers()
            for buffer, start, stop, offset in pieces:
                array_dtype = buffers[buffer].dtype
                first = start // array_dtype.itemsize
                last = stop // array_dtype.itemsize
                terms = [part[offset : offset + stop - start].view(array_dtype) for part in latest]
                # A rank does not write its own row to shared memory.
                terms[self._me] = buffers[buffer][self._me][first:last]
                reduce_into(out[buffer][first:last], tree, terms, op, dtypes[buffer])
            # Allow the other ranks to overwrite the data of this step.
            self._native.read(self._number)

    def _gather_shards(
        self,
        pieces: Sequence[Piece],
        latest: Sequence[Bytes],
        buffers: Sequence[Array],
        results: Sequence[Bytes],
    ) -> None:
        """Copy the shards that the other ranks have reduced.

        ``latest`` has each rank's shared buffer, in which its reduced shard has replaced that part
        of its input. ``results`` are byte views of the outputs; ``buffers`` only give the item
        sizes.
        """
        for buffer, start, stop, offset in pieces:
            itemsize = buffers[buffer].itemsize
            for rank in self._others:
                low, high = self._shard_of(start // itemsize, stop // itemsize, rank)
                shared_span = slice(
                    offset + low * itemsize - start, offset + high * itemsize - start
                )
                results[buffer][low * itemsize : high * itemsize] = latest[rank][shared_span]

    def _shard_of(self, first: int, last: int, rank: int) -> tuple[int, int]:
        """Return the range of elements that a rank reduces for all."""
        count = last - first
        return first + count * rank // self._size, first + count * (rank + 1) // self._size

    def _write(
        self,
        pieces: Sequence[Piece],
        flat: Sequence[Bytes],
        sources: tuple[int, ...],
        channel: Channel,
    ) -> None:
        """Write this rank's pieces of the next step to shared memory, and wait for the ``sources``.

        ``flat`` has byte views of the inputs, and ``sources`` has ranks by their index on the node.
        """
        arrays, offsets = arrays_of(pieces, flat)
        # The write fails while other ranks still read an earlier step from that buffer.
        if not self._native.write(self._number, arrays, offsets):
            self._block(lambda: self._native.write(self._number, arrays, offsets), channel)
        self._wait(sources, channel)

    def _wait(self, sources: tuple[int, ...], channel: Channel) -> None:
        """Block until the ranks at these positions of the rendezvous have written this step.

        The C extension spins for ``patience`` nanoseconds. After that, the engine does the waiting,
        so that other messages advance and timeouts apply.
        """
        native = self._native
        number = self._number
        patience = self._rendezvous.patience
        if native.wait(number, sources, patience) == WAITING:
            self._block(lambda: native.wait(number, sources, patience) == AGREED, channel)

    def _block(self, done: Callable[[], bool], channel: Channel) -> None:
        self._engine.block(done, lambda: self._missing(channel))

    def _latest_buffers(self) -> list[Bytes]:
        """Return the buffer that each rank has written last."""
        latest = self._native.buffers(self._number, self._places)
        return [pair[which] for pair, which in zip(self._shared, latest, strict=True)]


def _flat(buffers: Sequence[Array]) -> list[Bytes]:
    return [buffer.reshape(-1).view(np.uint8) for buffer in buffers]


def arrays_of(
    pieces: Sequence[Piece], flat: Sequence[Bytes]
) -> tuple[tuple[Bytes, ...], tuple[int, ...]]:
    """Return the contents of pieces, and their offsets in shared memory."""
    return (
        tuple(flat[buffer][start:stop] for buffer, start, stop, _ in pieces),
        tuple(piece.offset for piece in pieces),
    )
