"""The reduction order of a collective, derived from its message rounds.

The rounds are executed symbolically, on rank numbers. For each element, this yields which ranks'
values are combined in which order, or which rank's value is copied. Shared-memory collectives are
therefore bitwise identical to message-based ones, without a second implementation of any algorithm.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, NamedTuple

Tree = Any
"""A leaf (a rank, denoting its element at the same position) or a (left, right) pair of trees."""

Steps = Sequence[Sequence[Sequence[Any]]]
"""The steps of each rank, by round and buffer, in the form of the communicator's ``Round``."""


class Segment(NamedTuple):
    """Consecutive elements of a buffer with the same order of reduction.

    Attributes:
        buffer: Index of the buffer.
        start: First element.
        stop: Last element plus one.
        trees: The result of each rank.
    """

    buffer: int
    start: int
    stop: int
    trees: tuple[Tree, ...]


def segments(steps: Steps, sizes: Sequence[int], combines: bool) -> list[Segment] | None:
    """Return how a collective forms each result; ``None`` if elements change their positions.

    Its message rounds are replayed on rank numbers in place of data. Buffers are split wherever a
    message begins or ends. For each such segment and rank, the result is a tree: a rank, whose
    input is copied, or a pair of trees that are combined.

    Args:
        steps: The steps of each rank.
        sizes: Number of elements of each buffer.
        combines: Whether the reducing rounds combine elements; if false, they only move them.

    Example:
        >>> from dectool.communicator.operations._rounds import blocks, rabenseifner
        >>> cuts = blocks(4, 4)
        >>> steps = [[(step,) for step in rabenseifner(rank, 4, cuts)] for rank in range(4)]
        >>> [segment.trees[0] for segment in segments(steps, [4], True)][0]
        ((0, 2), (1, 3))
    """
    results: list[Segment] = []
    for buffer, size in enumerate(sizes):
        rounds_by_rank = [[step[buffer] for step in rounds] for rounds in steps]
        cuts = {
            int(place)
            for rounds in rounds_by_rank
            for r in rounds
            for place in (*r.send, *r.receive)
        }
        borders = sorted({0, size} | cuts)
        trees = _simulate_rounds(
            rounds_by_rank, {place: i for i, place in enumerate(borders)}, combines
        )
        if trees is None:
            return None
        for i, (start, stop) in enumerate(pairwise(borders)):
            results.append(
                Segment(buffer, start, stop, tuple(rank_trees[i] for rank_trees in trees))
            )
    return results


def _simulate_rounds(
    ranks: Sequence[Sequence[Any]], index: dict[int, int], combines: bool
) -> list[list[Tree]] | None:
    """Return each rank's tree for each segment; ``None`` if a round moves elements elsewhere.

    ``ranks`` has the rounds of each rank on one buffer, and ``index`` numbers the borders of the
    segments.

    A tree is a rank, which stands for its input, or a pair of trees that are combined.
    """
    trees: list[list[Tree]] = [[rank] * (len(index) - 1) for rank in range(len(ranks))]
    for rounds in zip(*ranks, strict=True):
        # All sends of a round are taken before any receive changes a tree. Rank -1 means no peer.
        sent = {}
        for rank, step in enumerate(rounds):
            if step.dest >= 0:
                start, stop = (index[int(place)] for place in step.send)
                sent[rank, int(step.dest)] = start, trees[rank][start:stop]
        for rank, step in enumerate(rounds):
            source = int(step.source)
            if source < 0:
                continue
            # The span that was sent must be the one received; start -1 fails that if none was.
            start, received = sent.get((source, rank), (-1, []))
            if (start, start + len(received)) != tuple(index[int(place)] for place in step.receive):
                return None
            for i, tree in enumerate(received, start):
                # The lower rank's value is the left operand, as in the real reduction.
                pair = (tree, trees[rank][i]) if source < rank else (trees[rank][i], tree)
                trees[rank][i] = pair if combines and step.reduces else tree
    return trees
