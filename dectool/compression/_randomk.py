"""Random-k: values at random positions, which the receiver derives from a seed."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import final

import numpy as np

from dectool._seeds._seeding import FEWEST, POOL, create_generators, hash_seeds
from dectool._utils._types import Array
from dectool.compression._formats import raw, unraw
from dectool.compression._random_source import RandomSource
from dectool.compression._sparsifier import Rows, Sparsifier, check_count_or_fraction, kept

_FEW = 256
"""Number of indices up to which seeding takes much of the time, so that they are cached."""


@final
@dataclass(frozen=True)
class RandomK(Sparsifier):
    r"""Keeps k elements, sampled uniformly at random without replacement.

    Without scaling, :math:`E\|C(x) - x\|^2 = (1 - k/d)\,\|x\|^2`. With ``unbiased`` the values are
    multiplied by d/k, so that :math:`E\,C(x) = x` and :math:`E\|C(x) - x\|^2 = (d/k - 1)\|x\|^2`.

    Each payload carries a fresh seed instead of the indices, so ranks need not agree on senders or
    steps. Sender and receiver derive the indices with NumPy's PCG64 and ``choice``, and must use
    versions of NumPy that generate identical streams.

    Wire format, 8 + k i bytes, all little-endian:

    * 0 .. 7: the seed, an unsigned integer,
    * 8 ..: the k values by ascending index, unscaled, in the dtype of x, which has i bytes.

    NaN and infinity are sent unchanged at selected indices and dropped elsewhere. Values that
    overflow when multiplied by d/k become infinity, or the largest finite value in half precision.

    Args:
        k: Number of elements if an integer; a fraction if a float below 1.
        unbiased: Whether to multiply by d/k.

    Example:
        >>> c = RandomK(0.2, unbiased=True)
        >>> float(c.decompress(c.compress(np.ones(10), np.random.default_rng(0))).sum())
        10.0
        >>> c.wire_bytes(1000), c.variance(1000)
        (808, 4.0)

    References:
        S. Stich, J.-B. Cordonnier & M. Jaggi, Sparsified SGD with memory, NeurIPS 2018,
        Definition 2.1; J. Konečný & P. Richtárik, Randomized distributed mean estimation, 2018.
    """

    k: int | float
    unbiased: bool = False

    def __post_init__(self) -> None:
        """Check k."""
        check_count_or_fraction("RandomK", self.k)

    @property
    def uses_rng(self) -> bool:
        """Always true."""
        return True

    def contraction(self, count: int) -> float | None:
        """Return k/d; if unbiased, 2 - d/k if that is above 0."""
        if self.unbiased:
            return super().contraction(count)
        return self.kept(count) / max(1, count)

    def variance(self, count: int) -> float | None:
        """Return d/k - 1 if unbiased."""
        return max(1, count) / max(1, self.kept(count)) - 1.0 if self.unbiased else None

    def bound(self, x: Array) -> Array:
        """Return the magnitude of each element, times d/k - 1 if that is above 1."""
        return np.abs(x) * max(1.0, self.variance(x.shape[-1]) or 0.0)

    def kept(self, count: int) -> int:
        """Return k, at least 1 and at most ``count``."""
        return kept(self.k, count)

    def head_size(self, count: int, many: int) -> int:
        """Return 8, for the seed."""
        return 8

    def factor(self, count: int) -> float:
        """Return d/k if unbiased."""
        return count / self.kept(count) if self.unbiased else 1.0

    def choose(self, rows: Array, draw: RandomSource) -> tuple[Rows, Rows]:
        """Draw a seed for each row, and return it with the indices derived from it."""
        heads = raw(draw.seeds()[:, None])
        return heads, self.decode_indices(heads, rows.shape[1], self.kept(rows.shape[1]))

    def decode_indices(self, head: Array, count: int, many: int) -> Array:
        """Return the indices derived from the seeds."""
        seeds = unraw(head, np.dtype("<u8"))[:, 0]
        if len(seeds) >= 4 * FEWEST and many <= _FEW:
            distinct, rows = np.unique(seeds, return_inverse=True)
            return _sample_places(tuple(distinct.tolist()), count, many).take(rows, axis=0)
        out = np.empty((len(seeds), many), np.int64)
        for index, seed in enumerate(seeds.tolist()):
            out[index] = places_of(seed, count, many)
        return out


def places_of(seed: int, count: int, many: int) -> Array:
    """Sample ``many`` of ``count`` indices uniformly without replacement; return them sorted."""
    # Cached, as every receiver of a payload needs them, and simulated ranks share this process.
    return _few_places(seed, count, many) if many <= _FEW else _places(seed, count, many)


def _places(seed: int, count: int, many: int) -> Array:
    generator = np.random.Generator(np.random.PCG64(seed))
    return np.sort(generator.choice(count, many, replace=False, shuffle=False))


@lru_cache(maxsize=4)
def _sample_places(seeds: tuple[int, ...], count: int, many: int) -> Array:
    """Return :func:`places_of` for each seed."""
    entropy = np.zeros((len(seeds), POOL), np.uint32)
    entropy[:, :2] = np.array(seeds, "<u8")[:, None].view("<u4")
    generators = create_generators(
        hash_seeds(entropy), lambda row: np.random.SeedSequence(seeds[row])
    )
    return np.sort([rng.choice(count, many, replace=False, shuffle=False) for rng in generators])


_few_places = lru_cache(maxsize=4096)(_places)
