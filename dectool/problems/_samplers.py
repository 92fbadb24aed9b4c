"""The random positions of minibatches, as functions of the seed, the rank and the draw."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import cached_property, lru_cache, partial
from typing import Any, final

import numpy as np
from numpy.typing import NDArray

from dectool._utils._text import nearest
from dectool.communicator import generator
from dectool.communicator._random import NO_RANK
from dectool.errors import ArgumentError
from dectool.problems._arrays import IndexArray

PHILOX, LEGACY = "philox", "legacy"
_PURPOSE = "minibatch"
_BLOCK = 4
"""Number of 64-bit words that Philox computes from one value of its counter."""
_MOST_SHUFFLED = 1 << 26
"""A ``sample_grad`` that draws from a larger range asks for a seed, and not for positions."""


class Sampler(ABC):
    """Draws the minibatches of consecutive ranks.

    Args:
        seed: Seed of the run.
        first: The first rank.
        counts: Number of samples of each rank, (k,).
    """

    def __init__(self, seed: int, first: int, counts: IndexArray) -> None:
        self._seed, self._first = seed, first
        # A rank without samples draws its one row, which has weight zero.
        self._counts = np.maximum(counts, 1).astype(np.uint64)[:, None]

    @abstractmethod
    def positions(self, number: int, size: int) -> IndexArray:
        """Return the positions (k, size) of draw ``number`` in the shards, a new array."""

    @abstractmethod
    def generator(self, rank: int, number: int, size: int) -> np.random.Generator:
        """Return a generator whose first ``integers(0, m, size=size)`` are a rank's positions.

        It is the ``rng`` of a problem's own ``sample_grad``, which may draw anything else too.
        """


@final
class PhiloxSampler(Sampler):
    """Minibatches from the counter-based generator Philox4x64-10.

    The seed gives the key. The number and size of a draw select a stream of 64-bit words, in which
    rank i has the words from ``i * size`` on. The counter can be set to any of them, so one call
    computes the words of one rank or of all. A position is a word modulo the number of samples m,
    which is uniform up to a relative error of m / 2**64.

    Example:
        >>> everyone = PhiloxSampler(0, 0, np.array([10, 10, 10])).positions(7, 5)
        >>> bool((PhiloxSampler(0, 2, np.array([10])).positions(7, 5) == everyone[2]).all())
        True

    References:
        J. Salmon, M. Moraes, R. Dror & D. Shaw, Parallel random numbers: as easy as 1, 2, 3,
        SC 2011.
    """

    def positions(self, number: int, size: int) -> IndexArray:
        """See `Sampler.positions`."""
        words = self._words(self._first, len(self._counts), number, size)
        return (words.reshape(-1, size) % self._counts).view(np.int64)

    def integers(self, number: int, size: int) -> IndexArray:
        """Return random 63-bit integers (k, size), for a draw from shards of any sizes."""
        words = self._words(self._first, len(self._counts), number, size)
        return (words.reshape(-1, size) >> 1).view(np.int64)

    def generator(self, rank: int, number: int, size: int) -> np.random.Generator:
        """See `Sampler.generator`."""
        rng = _MinibatchGenerator(generator(self._seed, rank, _PURPOSE, number).bit_generator)
        rng.request = size, 2**64, lambda m: self._words(rank, 1, number, size) % np.uint64(m)
        return rng

    @cached_property
    def _philox(self) -> tuple[np.random.Philox, Any]:
        """The bit generator, and its state with an empty buffer."""
        seeds: Any = generator(self._seed, NO_RANK, "minibatch key").bit_generator.seed_seq
        philox = np.random.Philox(seeds)
        state: Any = philox.state
        # NumPy reads lists faster than arrays.
        state["state"]["key"], state["buffer"] = state["state"]["key"].tolist(), [0] * _BLOCK
        return philox, state

    def _words(self, first: int, ranks: int, number: int, size: int) -> NDArray[np.uint64]:
        philox, state = self._philox
        block, skipped = divmod(first * size, _BLOCK)
        # With the size in the counter, ranks that draw different sizes share no words.
        state["state"]["counter"] = (block, number, size, 0)
        philox.state = state
        return philox.random_raw(skipped + ranks * size)[skipped:]


@final
class LegacySampler(Sampler):
    """The minibatches of dectool 0.4 and earlier: a new PCG64 generator per rank and draw."""

    def positions(self, number: int, size: int) -> IndexArray:
        """See `Sampler.positions`."""
        counts = enumerate(self._counts[:, 0].tolist(), self._first)
        return np.array([self.generator(i, number, size).integers(0, m, size) for i, m in counts])

    def generator(self, rank: int, number: int, size: int) -> np.random.Generator:
        """See `Sampler.generator`."""
        return generator(self._seed, rank, _PURPOSE, number)


@final
class EpochSampler(Sampler):
    """Minibatches without replacement: each rank passes through its shard in a new order per epoch.

    The orders of a rank form one sequence, of which draw k has the entries from ``k * size`` on. So
    a minibatch may span two epochs. Each size has a sequence of its own.

    Example:
        >>> sampler = EpochSampler(0, 0, np.array([6]))
        >>> np.sort(np.hstack([sampler.positions(k, 2) for k in range(3)]))
        array([[0, 1, 2, 3, 4, 5]])
    """

    def __init__(self, seed: int, first: int, counts: IndexArray) -> None:
        super().__init__(seed, first, counts)
        self._order = lru_cache(4 * len(counts))(partial(_shuffle, seed))

    def positions(self, number: int, size: int) -> IndexArray:
        """See `Sampler.positions`."""
        counts = enumerate(self._counts[:, 0].tolist(), self._first)
        return np.array([self._take(rank, number, size, m) for rank, m in counts])

    def generator(self, rank: int, number: int, size: int) -> np.random.Generator:
        """See `Sampler.generator`."""
        rng = _MinibatchGenerator(generator(self._seed, rank, _PURPOSE, number).bit_generator)
        rng.request = size, _MOST_SHUFFLED, partial(self._take, rank, number, size)
        return rng

    def _take(self, rank: int, number: int, size: int, m: int) -> IndexArray:
        start, stop = number * size, (number + 1) * size
        parts = [
            self._order(rank, size, epoch, m)[max(start - epoch * m, 0) : stop - epoch * m]
            for epoch in range(start // m, (stop - 1) // m + 1)
        ]
        return np.concatenate(parts)


def _shuffle(seed: int, rank: int, size: int, epoch: int, m: int) -> IndexArray:
    return generator(seed, rank, f"epoch in minibatches of {size}", epoch).permutation(m)


@final
class _MinibatchGenerator(np.random.Generator):
    """A generator that answers the first request for a minibatch of integers from a sampler."""

    request: tuple[int, int, Callable[[int], IndexArray]] | None = None
    """Its size, a bound on the number of samples m, and the positions as a function of m."""

    def integers(
        self,
        low: Any,
        high: Any = None,
        size: Any = None,
        dtype: Any = np.int64,
        endpoint: bool = False,
    ) -> Any:
        # NumPy checks the arguments, and determines the shape and dtype.
        drawn = super().integers(low, high, size, dtype, endpoint)
        if self.request is None or np.ndim(low) or np.ndim(high):
            return drawn
        count, bound, positions = self.request
        start, stop = (0, int(low) + endpoint) if high is None else (int(low), int(high) + endpoint)
        if start != 0 or stop >= bound or np.size(drawn) != count:
            return drawn
        self.request = None
        return positions(stop).astype(dtype).reshape(np.shape(drawn))[()]


SAMPLERS: dict[str, type[Sampler]] = {
    PHILOX: PhiloxSampler,
    LEGACY: LegacySampler,
    "epochs": EpochSampler,
}


def check_sampler(sampler: Any, resumed: Mapping[str, Any] | None = None) -> str:
    """Return the name of a sampler; for ``None``, that of the resumed run or else the default.

    Args:
        sampler: The argument ``sampler``.
        resumed: The ``about`` of the history to resume; up to version 0.4 it names no sampler.

    Raises:
        ArgumentError: There is no such sampler.
    """
    if sampler is None:
        sampler = PHILOX if resumed is None else resumed.get("sampler", LEGACY)
    if not isinstance(sampler, str) or sampler not in SAMPLERS:
        raise ArgumentError(
            f"sampler={sampler!r} is not known; {nearest(str(sampler), (LEGACY, PHILOX))} (or "
            "'epochs', to draw without replacement)"
        )
    return sampler
