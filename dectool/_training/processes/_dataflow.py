"""What a collective leaves on each rank, as formulas of the ranks' inputs.

The formulas come from following the collective's own rounds, so they have its order of operations.
Ranks that share memory need not pass partial results on: each distinct sum is computed once, by any
of them, and the others copy it.
"""

from __future__ import annotations

import itertools
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from dectool.communicator.operations._rounds import Rounds

Formula = tuple[int, ...]
"""A value in postfix notation: a rank stands for its input, :data:`COMBINE` for the reduction."""

COMBINE = -1


class Place(NamedTuple):
    """Where a sum is kept.

    Attributes:
        host: The rank whose memory has it. Its input is a term, so it has entered the collective.
        number: Its number among that rank's sums.
        start: Its position among them [element].
    """

    host: int
    number: int
    start: int


class Piece(NamedTuple):
    """Some elements of a rank's result; without a ``place``, they are another rank's input."""

    start: int
    stop: int
    formula: Formula
    place: Place | None


class Dataflow(NamedTuple):
    """One rank's part in a collective on one buffer.

    Attributes:
        pieces: The parts of its result that differ from its input.
        published: The ranges of its input that are needed by other ranks, or in sums.
        is_read_later: Whether they may still be needed once this rank has its result.
        sums: For each rank, the number of sums that it keeps.
        hosted: The elements of this rank's sums.
    """

    pieces: list[Piece]
    published: list[tuple[int, int]]
    is_read_later: bool
    sums: list[int]
    hosted: int


@lru_cache(maxsize=512)
def trace_rounds(
    rounds: Rounds, rank: int, size: int, cuts: tuple[int, ...], *, reduces: bool
) -> Dataflow:
    """Return a rank's part in a collective, given the boundaries of its blocks."""
    bounds, results = _follow(rounds, size, cuts, reduces=reduces)
    pieces = []
    published: list[tuple[int, int]] = []
    is_read_later = False
    sums = [0] * size
    hosted = [0] * size
    for index, (start, stop) in enumerate(itertools.pairwise(bounds)):
        own = results[rank][index]
        # In the order of ranks, so that all of them find the same places.
        formulas = dict.fromkeys(
            row[index] for other, row in enumerate(results) if row[index] != (other,)
        )
        for formula in formulas:
            place = None
            if len(formula) > 1:
                terms = sorted({*formula} - {COMBINE})
                host = terms[index % len(terms)]
                place = Place(host, sums[host], hosted[host])
                sums[host] += 1
                hosted[host] += stop - start
            if formula == own != (rank,):
                pieces.append(Piece(start, stop, formula, place))
        if uses := [formula for formula in formulas if rank in formula]:
            is_read_later |= uses != [own] or own == (rank,)
            is_adjacent = published and published[-1][1] == start
            published.append((published.pop()[0] if is_adjacent else start, stop))
    return Dataflow(pieces, published, is_read_later, sums, hosted[rank])


def _follow(
    rounds: Rounds, size: int, cuts: tuple[int, ...], *, reduces: bool
) -> tuple[list[int], list[list[Formula]]]:
    """Return the boundaries of the segments, and each rank's final formula for each segment."""
    # Each row: source, and the ranges that are sent and received.
    tables = [
        (np.broadcast_arrays(np.arange(size), step.source, *step.send, *step.receive), step.reduces)
        for step in rounds(np.arange(size), size, np.array(cuts))
    ]
    used = {int(bound) for table, _ in tables for bound in np.unique(table[4:])}
    bounds = sorted(used | {0, cuts[-1]})
    index_of = {bound: index for index, bound in enumerate(bounds)}
    held: list[list[Formula]] = [[(rank,)] * (len(bounds) - 1) for rank in range(size)]
    for table, step_reduces in tables:
        rows = np.transpose(table).tolist()
        arrivals = []
        for rank, source, _, _, start, stop in rows:
            if source >= 0 and start < stop:
                assert rows[source][2:4] == [start, stop], "a segment keeps its position"
                span = slice(index_of[start], index_of[stop])
                arrivals.append((rank, source, span, held[source][span]))
        for rank, source, span, received in arrivals:
            if step_reduces and reduces:
                # The lower rank's is the left operand, as in _collectives.place.
                own = held[rank][span]
                left, right = (received, own) if source < rank else (own, received)
                held[rank][span] = [(*a, *b, COMBINE) for a, b in zip(left, right, strict=True)]
            else:
                held[rank][span] = received
    return bounds, held
