"""The messages of a collective's rounds, for all ranks at once."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from dectool._utils._types import Ints
from dectool.communicator.arrays._packing import Buffer
from dectool.communicator.operations._rounds import FEW, MOST_RANKS, Round, Rounds, aligned_blocks


class RoundSegment(NamedTuple):
    """The segment of one buffer that a round sends.

    Attributes:
        low: First element that each sender sends.
        high: End of the segment (exclusive).
        reduces: Whether receivers reduce into their segment instead of overwriting it.
    """

    low: Ints
    high: Ints
    reduces: bool


class RoundTraffic(NamedTuple):
    """The messages of one round.

    Attributes:
        senders: Ranks that send, ascending.
        receivers: The receiver of each.
        nbytes: The size of each message [byte].
        parts: What is sent of each buffer.
    """

    senders: Ints
    receivers: Ints
    nbytes: Ints
    parts: tuple[RoundSegment, ...]


def traffic(steps: Sequence[Round], itemsizes: Sequence[int], size: int) -> RoundTraffic:
    """Return the messages of one round on one or more buffers.

    Args:
        steps: The round for each buffer; partners are those of the first.
        itemsizes: Bytes per element of each buffer.
        size: Number of ranks.
    """
    dest = np.broadcast_to(steps[0].dest, size)
    senders = np.flatnonzero(dest >= 0)
    nbytes = np.zeros(len(senders), np.int64)
    parts = []
    for step, itemsize in zip(steps, itemsizes, strict=True):
        low = np.broadcast_to(step.send[0], size)[senders]
        high = np.broadcast_to(step.send[1], size)[senders]
        nbytes += (high - low) * itemsize
        parts.append(RoundSegment(low, high, step.reduces))
    return RoundTraffic(senders, dest[senders], nbytes, tuple(parts))


def all_traffic(
    rounds: Rounds, size: int, buffers: Sequence[Buffer], cuts: Sequence[Any] | None
) -> Iterable[RoundTraffic]:
    """Return the messages of each round of a collective on buffers of shape (n, elements)."""
    itemsizes = tuple([buffer.itemsize for buffer in buffers])
    if cuts is None and rounds in FEW and size <= MOST_RANKS:
        return _cache_rounds(
            rounds, size, tuple([buffer.shape[-1] for buffer in buffers]), itemsizes
        )
    if cuts is None:
        cuts = [aligned_blocks(buffer.shape[-1], size) for buffer in buffers]
    return _each(rounds, size, cuts, itemsizes)


def _each(
    rounds: Rounds, size: int, cuts: Sequence[Any], itemsizes: Sequence[int]
) -> Iterator[RoundTraffic]:
    ranks = np.arange(size)
    for steps in zip(*(rounds(ranks, size, one) for one in cuts), strict=True):
        yield traffic(steps, itemsizes, size)


@lru_cache(maxsize=64)
def _cache_rounds(
    rounds: Rounds, size: int, lengths: tuple[int, ...], itemsizes: tuple[int, ...]
) -> tuple[RoundTraffic, ...]:
    """Return the cached rounds of a collective, which a program may call at every step.

    Recomputing them would dominate the cost of a barrier on a few ranks.
    """
    cuts = [aligned_blocks(length, size) for length in lengths]
    return tuple(_each(rounds, size, cuts, itemsizes))
