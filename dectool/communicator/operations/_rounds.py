"""Collective algorithms as rounds of messages, written once for one rank and for all at once.

Each function yields, for ``rank`` (an int, or the array of all ranks), its part in each round:
destination and source, the segment sent, the segment received, and whether the latter is added to
the rank's own or replaces it. Segments are positions in a buffer of ``cuts[-1]`` elements. Ranks
without a partner in a round have -1.

The simulator sends these messages; the stacked backend derives from them the order of each sum,
and advances the clocks. So both give equal bits and equal times.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np


class Round(NamedTuple):
    """One round; every field but ``reduces`` is an int, or an array with one entry per rank.

    Attributes:
        dest: Rank to send to, or -1.
        source: Rank to receive from, or -1.
        send: (start, stop) elements sent.
        receive: (start, stop) elements received.
        reduces: Whether the received segment is combined with the rank's own, or replaces it.
    """

    dest: Any
    source: Any
    send: tuple[Any, Any]
    receive: tuple[Any, Any]
    reduces: bool


Rounds = Callable[[Any, int, Any], Iterator[Round]]


def blocks(elements: int, size: int) -> np.ndarray[Any, np.dtype[np.int64]]:
    """Return the ``size + 1`` positions that divide ``elements`` into nearly equal blocks."""
    return np.arange(size + 1, dtype=np.int64) * elements // size


def aligned_blocks(elements: int, size: int) -> np.ndarray[Any, np.dtype[np.int64]]:
    """Return :func:`blocks`; large ones start at multiples of 16 bytes, which NCCL copies faster.

    Example:
        >>> aligned_blocks(100_001, 3).tolist()
        [0, 33332, 66664, 100001]
    """
    cuts = blocks(elements, size)
    if elements >= size << 14:
        cuts[:-1] -= cuts[:-1] % 4  # sums have at least 4 bytes per element
    return cuts


def either(condition: Any, yes: Any, no: Any) -> Any:
    """Return ``yes if condition else no``, for one rank or for an array of ranks."""
    if isinstance(condition, (bool, np.bool_)):
        return yes if condition else no
    return np.where(condition, yes, no)


def pass_around(
    rank: Any, size: int, cuts: Any, first: int = 0, *, reduces: bool = False
) -> Iterator[Round]:
    """Pass blocks around the ring; rank i starts with block i + ``first``.

    This is an all-gather. With ``reduces`` it is a reduce-scatter, in which each rank ends with the
    sum of the block after its first.
    """
    right, left = (rank + 1) % size, (rank - 1) % size
    for step in range(size - 1):
        out, into = (rank - step + first) % size, (rank - step - 1 + first) % size
        yield Round(right, left, (cuts[out], cuts[out + 1]), (cuts[into], cuts[into + 1]), reduces)


def ring(rank: Any, size: int, cuts: Any) -> Iterator[Round]:
    """Ring all-reduce: time 2(n-1)·latency + 2(n-1)/n·bytes/bandwidth. Patarasuk & Yuan (2009)."""
    yield from pass_around(rank, size, cuts, reduces=True)
    yield from pass_around(rank, size, cuts, first=1)


def _distances(size: int) -> list[int]:
    """Return the powers of two below ``size``, in ascending order."""
    return [1 << exponent for exponent in range(int(size - 1).bit_length())]


def _fold(rank: Any, size: int) -> tuple[int, int, Any]:
    """Return the largest power of two up to ``size``, the rest, and each rank's new number.

    The first 2·rest ranks form pairs, of which the odd rank works for both; the even one is idle
    (number -1). Thakur, Rabenseifner & Gropp (2005), section 4.3.
    """
    power = 1 << (size.bit_length() - 1)
    rest = size - power
    number = either(rank < 2 * rest, either(rank % 2 == 1, rank // 2, -1), rank - rest)
    return power, rest, number


def _unfold(number: Any, rest: int) -> Any:
    return either(number < rest, 2 * number + 1, number + rest)


def _send_in_pairs(rank: Any, rest: int, cuts: Any, *, reduces: bool) -> Iterator[Round]:
    """In each pair of :func:`_fold`, reduce to the odd rank, or send its result to the even one."""
    if rest:
        folds = rank < 2 * rest
        odd = rank % 2 == 1
        above = either(folds, either(odd, -1, rank + 1), -1)
        below = either(folds, either(odd, rank - 1, -1), -1)
        dest, source = (above, below) if reduces else (below, above)
        yield Round(dest, source, (cuts[0], cuts[-1]), (cuts[0], cuts[-1]), reduces)


def recursive_doubling(rank: Any, size: int, cuts: Any) -> Iterator[Round]:
    """Recursive doubling all-reduce: time log2(n)·(latency + bytes/bandwidth)."""
    power, rest, number = _fold(rank, size)
    yield from _send_in_pairs(rank, rest, cuts, reduces=True)
    for distance in _distances(power):
        peer = either(number >= 0, _unfold(number ^ distance, rest), -1)
        yield Round(peer, peer, (cuts[0], cuts[-1]), (cuts[0], cuts[-1]), True)
    yield from _send_in_pairs(rank, rest, cuts, reduces=False)


def rabenseifner(rank: Any, size: int, cuts: Any) -> Iterator[Round]:
    """Recursive halving, then doubling: time 2·log2(n)·latency + 2(n-1)/n·bytes/bandwidth.

    Rabenseifner (2004); ranks beyond a power of two are folded in first.
    """
    power, rest, number = _fold(rank, size)
    yield from _send_in_pairs(rank, rest, cuts, reduces=True)
    inner = aligned_blocks(int(cuts[-1]), power)
    active = number >= 0
    low, width = number * 0, power
    kept = []
    while width > 1:
        half = width // 2
        upper = (number & half) != 0
        mine = either(upper, low + half, low)
        theirs = either(upper, low, low + half)
        peer = either(active, _unfold(number ^ half, rest), -1)
        yield Round(
            peer,
            peer,
            (inner[theirs], inner[theirs + half]),
            (inner[mine], inner[mine + half]),
            True,
        )
        kept.append((peer, mine, theirs, half))
        low, width = mine, half
    for peer, mine, theirs, half in reversed(kept):
        yield Round(
            peer,
            peer,
            (inner[mine], inner[mine + half]),
            (inner[theirs], inner[theirs + half]),
            False,
        )
    yield from _send_in_pairs(rank, rest, cuts, reduces=False)


def binomial_reduce(rank: Any, size: int, cuts: Any) -> Iterator[Round]:
    """Reduce to rank 0 along a binomial tree: time ceil(log2 n)·(latency + bytes/bandwidth)."""
    for distance in _distances(size):
        sends = rank % (2 * distance) == distance
        receives = (rank % (2 * distance) == 0) & (rank + distance < size)
        yield Round(
            either(sends, rank - distance, -1),
            either(receives, rank + distance, -1),
            (cuts[0], cuts[-1]),
            (cuts[0], cuts[-1]),
            True,
        )


def binomial_broadcast(rank: Any, size: int, cuts: Any, root: int = 0) -> Iterator[Round]:
    """Broadcast from ``root`` along a binomial tree: time ceil(log2 n)·(latency + bytes/B)."""
    number = (rank - root) % size
    for distance in reversed(_distances(size)):
        sends = (number % (2 * distance) == 0) & (number + distance < size)
        receives = number % (2 * distance) == distance
        yield Round(
            either(sends, (number + distance + root) % size, -1),
            either(receives, (number - distance + root) % size, -1),
            (cuts[0], cuts[-1]),
            (cuts[0], cuts[-1]),
            False,
        )


def tree(rank: Any, size: int, cuts: Any) -> Iterator[Round]:
    """Binomial reduce and broadcast: time 2·ceil(log2 n)·(latency + bytes/bandwidth)."""
    yield from binomial_reduce(rank, size, cuts)
    yield from binomial_broadcast(rank, size, cuts)


def dissemination(rank: Any, size: int, cuts: Any) -> Iterator[Round]:
    """Barrier in ceil(log2 n) rounds of empty messages. Hensgen, Finkel & Manber (1988)."""
    for distance in _distances(size):
        empty = (cuts[0], cuts[0])
        yield Round((rank + distance) % size, (rank - distance) % size, empty, empty, False)


def pairwise(rank: Any, size: int) -> Iterator[tuple[Any, Any]]:
    """Yield the (destination, source) of each round of an all-to-all."""
    for step in range(1, size):
        yield (rank + step) % size, (rank - step) % size


ALLREDUCE: dict[str, Rounds] = {
    "ring": ring,
    "recursive_doubling": recursive_doubling,
    "rabenseifner": rabenseifner,
    "tree": tree,
}
"""The all-reduce algorithms by name."""

FEW = frozenset({recursive_doubling, rabenseifner, tree, dissemination})
"""Algorithms with about log2(n) rounds, few enough to be cached."""

MOST_RANKS = 2048


@lru_cache(maxsize=2 * MOST_RANKS)
def cache_rounds(
    rounds: Rounds, rank: int, size: int, lengths: tuple[int, ...]
) -> tuple[tuple[Round, ...], ...]:
    """Return the rounds of one rank for each of its buffers, in plain ints; cached.

    Args:
        rounds: One of :data:`FEW`.
        rank: The rank.
        size: Number of ranks, at most :data:`MOST_RANKS`; more would evict each other from the
            cache.
        lengths: Elements of each buffer.
    """
    found = (
        [
            Round(int(r.dest), int(r.source), _plain(r.send), _plain(r.receive), r.reduces)
            for r in rounds(rank, size, aligned_blocks(elements, size))
        ]
        for elements in lengths
    )
    return tuple(zip(*found, strict=True))


def _plain(span: tuple[Any, Any]) -> tuple[int, int]:
    return int(span[0]), int(span[1])


SMALL = 64 * 1024
"""Size up to which latency matters more than bandwidth [byte]."""


def choose_allreduce(nbytes: float, size: int) -> str:
    """Return the all-reduce algorithm for a message size, as MPI libraries choose it.

    Up to 64 KiB latency dominates: recursive doubling. Above, bandwidth does: Rabenseifner for a
    power of two, where no rank is idle, else the ring.
    """
    if nbytes <= SMALL:
        return "recursive_doubling"
    return "rabenseifner" if size & (size - 1) == 0 else "ring"
