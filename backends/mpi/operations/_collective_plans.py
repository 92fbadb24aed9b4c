"""Plans for collectives in shared memory: what each rank writes and reads in each step.

A step fills at most one buffer of the rendezvous. Positions and offsets are in bytes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from dectool.backends.mpi.messages._wire import ALIGNED
from dectool.backends.mpi.operations._reduction_order import Segment, Tree


class Piece(NamedTuple):
    """Bytes ``start`` to ``stop`` of a buffer, written at an offset in shared memory."""

    buffer: int
    start: int
    stop: int
    offset: int


class Read(NamedTuple):
    """Bytes at an offset in the memory of ``source``, and their position in the result."""

    source: int
    offset: int
    buffer: int
    start: int
    stop: int


class Copy(NamedTuple):
    """Bytes of this rank's own buffer that go to position ``target`` of its result."""

    buffer: int
    start: int
    stop: int
    target: int


class ReducedSpan(NamedTuple):
    """Elements of a buffer with the same order of reduction."""

    buffer: int
    start: int
    stop: int
    tree: Tree


@dataclass(frozen=True)
class Moves:
    """The plan of one rank for a collective that moves bytes without reducing them.

    Attributes:
        writes: Pieces that this rank writes, by step.
        reads: Bytes that it reads from other ranks, by step.
        copies: Bytes of its result that it copies from its own input.
    """

    writes: list[list[Piece]]
    reads: list[list[Read]]
    copies: list[Copy]

    def from_part(self, start: Sequence[int]) -> Moves:
        """Return the plan for a rank whose buffers begin at the byte offsets ``start``.

        An all-gather is planned on the whole result, of which a rank's input is only one part.
        Positions in the input are therefore shifted by ``start[b]`` for buffer ``b``; those in the
        result and in shared memory stay.
        """
        return Moves(
            [
                [
                    Piece(b, first - start[b], last - start[b], offset)
                    for b, first, last, offset in step
                ]
                for step in self.writes
            ],
            self.reads,
            [
                Copy(b, first - start[b], last - start[b], target)
                for b, first, last, target in self.copies
            ],
        )


@dataclass(frozen=True)
class Rows(Moves):
    """A plan in which every rank sends one row of each buffer to every rank.

    Attributes:
        pieces: The pieces that each rank writes for this one, by step, with positions in the row.
    """

    pieces: list[list[Piece]]


@dataclass(frozen=True)
class Reduction:
    """The plan for a collective with one result for all ranks.

    Attributes:
        writes: Pieces that every rank writes, by step.
        parts: The order of reduction of all elements.
    """

    writes: list[list[Piece]]
    parts: list[ReducedSpan]


def plan_of(
    segments: Sequence[Segment], me: int, size: int, itemsizes: Sequence[int], room: int
) -> Moves | Reduction | None:
    """Return this rank's plan for a collective in shared memory; ``None`` if there is none.

    A segment has a tree for each rank, which says how that rank's result is formed: an integer is a
    copy of that rank's input, and a pair is a reduction. There is a plan if all results are copies,
    or if all ranks have the same trees.

    Args:
        segments: The results, from :func:`._reduction_order.segments`.
        me: This rank.
        size: Number of ranks.
        itemsizes: Size of an element of each buffer [byte].
        room: Size of a step [byte].
    """
    if all(isinstance(tree, int) for segment in segments for tree in segment.trees):
        return _moves(segments, me, size, itemsizes, room)
    if all(tree == segment.trees[0] for segment in segments for tree in segment.trees):
        spans = [
            (s.buffer, s.start * itemsizes[s.buffer], s.stop * itemsizes[s.buffer])
            for s in segments
        ]
        parts = [ReducedSpan(s.buffer, s.start, s.stop, s.trees[0]) for s in segments]
        return Reduction(list(_cut(_merge(spans), room)), parts)
    return None


def _moves(
    segments: Sequence[Segment], me: int, size: int, itemsizes: Sequence[int], room: int
) -> Moves:
    """Return the plan in which each element of every result is a copy of one rank's input.

    ``segment.trees[rank]`` is the rank from which ``rank`` gets the segment. Each rank writes,
    once, the spans that any other needs, in steps of at most ``room`` bytes.
    """
    sent_by: list[list[tuple[int, int, int]]] = [[] for _ in range(size)]
    needed_from: list[list[tuple[int, int, int]]] = [[] for _ in range(size)]
    for segment in segments:
        itemsize = itemsizes[segment.buffer]
        span = (segment.buffer, segment.start * itemsize, segment.stop * itemsize)
        needed_from[segment.trees[me]].append(span)
        for source in {tree for rank, tree in enumerate(segment.trees) if tree != rank}:
            sent_by[source].append(span)
    # `pieces[rank][step]` is what a rank writes. This rank reads the parts that it needs from the
    # others, and copies those of its own input directly.
    pieces = [list(_cut(_merge(stream), room)) for stream in sent_by]
    reads: list[list[Read]] = [[] for _ in range(max(map(len, pieces)))]
    for source in range(size):
        for step, written in enumerate(pieces[source] if source != me else ()):
            for piece in written:
                reads[step] += _overlaps(source, piece, needed_from[source])
    copies = [Copy(buffer, start, stop, start) for buffer, start, stop in _merge(needed_from[me])]
    # All ranks take the same number of steps, even if they have nothing left to write.
    writes = pieces[me] + [[] for _ in range(len(reads) - len(pieces[me]))]
    return Moves(writes, reads, copies)


def _overlaps(source: int, piece: Piece, wanted: Sequence[tuple[int, int, int]]) -> Iterator[Read]:
    """Yield the reads for the wanted (buffer, start, stop) spans that lie in a source's piece."""
    for buffer, start, stop in wanted:
        if buffer == piece.buffer:
            first = max(start, piece.start)
            last = min(stop, piece.stop)
            if first < last:
                yield Read(source, piece.offset + first - piece.start, buffer, first, last)


def rows_plan(rows: Sequence[int], me: int, size: int, room: int) -> Rows:
    """Return the plan in which each rank sends row i of its buffers to rank i.

    Args:
        rows: Size of a row of each buffer [byte].
        me: This rank.
        size: Number of ranks.
        room: Size of a step [byte].
    """
    # In each step, a rank's shared buffer has one aligned section for each destination.
    bytes_per_rank = room // size // ALIGNED * ALIGNED
    spans = list(_cut([(buffer, 0, row) for buffer, row in enumerate(rows)], bytes_per_rank))
    offset_of = {rank: rank * bytes_per_rank for rank in range(size)}
    others = [rank for rank in range(size) if rank != me]
    writes = []
    reads = []
    for step in spans:
        writes.append(
            [
                Piece(b, rank * rows[b] + start, rank * rows[b] + stop, offset_of[rank] + offset)
                for rank in others
                for b, start, stop, offset in step
            ]
        )
        reads.append(
            [
                Read(rank, offset_of[me] + offset, b, rank * rows[b] + start, rank * rows[b] + stop)
                for rank in others
                for b, start, stop, offset in step
            ]
        )
    # This rank's own row is copied locally. `pieces` locates the rows addressed to it within each
    # rank's shared buffer, for a reduce-scatter.
    copies = [Copy(b, me * row, (me + 1) * row, me * row) for b, row in enumerate(rows)]
    pieces = [
        [Piece(b, start, stop, offset_of[me] + offset) for b, start, stop, offset in step]
        for step in spans
    ]
    return Rows(writes, reads, copies, pieces)


def _merge(spans: Sequence[tuple[int, int, int]]) -> list[tuple[int, int, int]]:
    """Join adjacent (buffer, start, stop) spans, and drop empty ones."""
    merged: list[tuple[int, int, int]] = []
    for buffer, start, stop in spans:
        if start == stop:
            continue
        if merged and merged[-1][0] == buffer and merged[-1][2] == start:
            merged[-1] = (buffer, merged[-1][1], stop)
        else:
            merged.append((buffer, start, stop))
    return merged


def _cut(spans: Sequence[tuple[int, int, int]], room: int) -> Iterator[list[Piece]]:
    """Split spans into steps of nearly equal size, with the pieces of a step packed together.

    A span is (buffer, start, stop) in bytes. A step takes at most ``room`` bytes of shared memory,
    and each of its pieces starts at a multiple of ``ALIGNED``.
    """
    total = sum(stop - start for _, start, stop in spans)
    steps = max(1, math.ceil(total / room))
    step: list[Piece] = []
    used = 0
    # The mean size of a step, rounded up to the alignment, plus one unit for padding.
    step_bytes = -(-total // steps // ALIGNED) * ALIGNED + ALIGNED
    step_bytes = min(step_bytes, room)
    for buffer, start, stop in spans:
        while start < stop:
            if step_bytes - used < ALIGNED:
                yield step
                step = []
                used = 0
            end = min(stop, start + (step_bytes - used) // ALIGNED * ALIGNED)
            step.append(Piece(buffer, start, end, used))
            used += -(-(end - start) // ALIGNED) * ALIGNED
            start = end
    if step:
        yield step
