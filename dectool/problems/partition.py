"""Partitions of samples over the ranks.

A partitioner is called with the labels of all samples and the number of ranks, and returns one
array of sample indices per rank, each sample exactly once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import KW_ONLY, dataclass
from typing import Any, final

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool._utils._checks import check_float, check_int
from dectool._utils._text import listing
from dectool.errors import ArgumentError
from dectool.problems.data._labels import flatten_column

__all__ = ["ByClass", "Contiguous", "Dirichlet", "Partitioner", "Shuffled"]

Parts = list[NDArray[np.intp]]

_MOST_DRAWS = 5_000
_MOST_SHARES = 5_000_000
"""Limits of the search for a Dirichlet partition: draws, and proportions in all of them."""
_GROUP = 10
_MOST_CAPPED_DRAWS = 1_000
"""Ranks in a group of a capped Dirichlet partition, and the limit of draws for each group."""


class Partitioner(ABC):
    """Base class: partition m samples into n shards, one per rank."""

    allow_empty: bool

    def __call__(self, labels: ArrayLike, n: int) -> Parts:
        """Return one array of sample indices per rank.

        Args:
            labels: One label per sample, (m,) or (m, 1).
            n: Number of ranks.

        Returns:
            A list of n index arrays that together hold 0 to m - 1 once each.

        Raises:
            ArgumentError: n is below 1 or above the number of samples, or a shard is too small
                and ``allow_empty`` is not set.

        Example:
            >>> Contiguous()([0, 0, 1], 2)
            [array([0, 1]), array([2])]
        """
        y = flatten_column(labels)
        if y.ndim != 1 or y.size == 0:
            raise ArgumentError(f"labels has shape {y.shape}; it must be (m,) with m >= 1")
        n = check_int("n", n, 1)
        if n > y.size and not self.allow_empty:
            raise ArgumentError(
                f"n={n} ranks but only {y.size} samples: every rank needs one; "
                "use fewer ranks, or allow_empty=True"
            )
        parts = self._split(y, n)
        self._check_sizes(parts)
        return parts

    @abstractmethod
    def _split(self, labels: NDArray[Any], n: int) -> Parts:
        """Return the shards; the caller checks their sizes."""

    def _fewest(self) -> int:
        return 1

    def _advice(self) -> str:
        return "use fewer ranks"

    def _check_sizes(self, parts: Parts) -> None:
        fewest = self._fewest()
        small = [rank for rank, part in enumerate(parts) if part.size < fewest]
        if not small or self.allow_empty:
            return
        plural = "s" if len(small) > 1 else ""
        raise ArgumentError(
            f"{self!r} leaves rank{plural} {listing(small)} with fewer than {fewest} sample"
            f"{'s' if fewest > 1 else ''} (of {len(parts)} ranks); {self._advice()}, "
            "or allow_empty=True"
        )


@final
@dataclass(frozen=True)
class Contiguous(Partitioner):
    """Contiguous blocks in dataset order; sizes differ by at most one, larger shards first.

    Args:
        allow_empty: Whether to allow empty shards.

    Example:
        >>> [part.tolist() for part in Contiguous()([0, 0, 0, 1, 1], 2)]
        [[0, 1, 2], [3, 4]]
    """

    _: KW_ONLY
    allow_empty: bool = False

    def _split(self, labels: NDArray[Any], n: int) -> Parts:
        return list(np.array_split(np.arange(labels.size), n))


@final
@dataclass(frozen=True)
class Shuffled(Partitioner):
    """IID partition: shuffle the samples, then split them into equal blocks.

    Args:
        seed: Seed of the permutation.
        allow_empty: Whether to allow empty shards.

    Example:
        >>> sorted(np.concatenate(Shuffled(seed=1)([0, 0, 0, 1, 1], 2)).tolist())
        [0, 1, 2, 3, 4]
    """

    seed: int = 0
    _: KW_ONLY
    allow_empty: bool = False

    def _split(self, labels: NDArray[Any], n: int) -> Parts:
        order = np.random.default_rng(self.seed).permutation(labels.size)
        return [np.sort(part) for part in np.array_split(order, n)]


@final
@dataclass(frozen=True)
class ByClass(Partitioner):
    """Non-IID partition in which each rank holds only a few classes.

    With C classes and c classes per rank, rank i holds classes i c to i c + c - 1 modulo C, and a
    class is split evenly among the ranks that hold it.

    Args:
        classes_per_rank: Number c of classes per rank; None for the fewest that cover all
            classes, which is C / n rounded up.
        allow_empty: Whether to allow empty shards.

    Example:
        >>> [part.tolist() for part in ByClass()([0, 1, 0, 1], 2)]
        [[0, 2], [1, 3]]
    """

    classes_per_rank: int | None = None
    _: KW_ONLY
    allow_empty: bool = False

    def __post_init__(self) -> None:
        if self.classes_per_rank is not None:
            check_int("classes_per_rank", self.classes_per_rank, 1)

    def _split(self, labels: NDArray[Any], n: int) -> Parts:
        inverse, count = _class_indices(labels, "ByClass")
        least = -(-count // n)
        each = least if self.classes_per_rank is None else self.classes_per_rank
        if not least <= each <= count:
            raise ArgumentError(
                f"classes_per_rank={each} with {count} classes on {n} ranks must be from {least} "
                f"to {count}; with fewer, some class belongs to no rank"
            )
        # Slot s belongs to rank s // each, and holds class s % count.
        holders = [np.arange(label, n * each, count) // each for label in range(count)]
        pieces: list[list[NDArray[np.intp]]] = [[] for _ in range(n)]
        for label, ranks in enumerate(holders):
            cut = np.array_split(np.flatnonzero(inverse == label), len(ranks))
            for rank, piece in zip(ranks, cut, strict=True):
                pieces[rank].append(piece)
        return [np.sort(np.concatenate(mine)) for mine in pieces]

    def _advice(self) -> str:
        return "use fewer ranks or more classes_per_rank"


@final
@dataclass(frozen=True)
class Dirichlet(Partitioner):
    r"""Non-IID partition with Dirichlet label skew.

    Each class is split across the ranks in proportions drawn from a symmetric Dirichlet
    distribution with concentration :math:`\alpha`. Large values give every rank the same class
    distribution, and small values concentrate each class on a few ranks. Shard sizes also become
    very unequal, so the ``objective`` argument of a problem matters.

    If no draw gives every rank ``min_samples``, the partition is capped as in the code of RelaySGD.
    Each group of ten ranks gets a random part of the samples, and splits it class by class among
    those of its ranks that have less than an equal share. That is drawn again, up to 1,000 times,
    until each rank has both ``min_samples`` and half a share; otherwise the best draw is used.

    Args:
        alpha: Concentration, above 0.
        seed: Seed for the proportions and the shuffling within a class.
        min_samples: Minimum number of samples per rank. The proportions are drawn again until
            every rank has that many: up to 5,000 times, or fewer with many ranks and classes.
        allow_empty: Whether to allow shards below ``min_samples``, including empty ones. The
            first draw is then used.

    Example:
        >>> parts = Dirichlet(alpha=0.5, seed=3)(np.arange(100) % 2, 4)
        >>> sum(part.size for part in parts)
        100

    References:
        T.-M. H. Hsu, H. Qi, M. Brown, Measuring the effects of non-identical data distribution
        for federated visual classification, arXiv:1909.06335, 2019.

        T. Vogels et al., RelaySum for decentralized deep learning on heterogeneous data,
        NeurIPS 2021.
    """

    alpha: float = 1.0
    seed: int = 0
    _: KW_ONLY
    min_samples: int = 1
    allow_empty: bool = False

    def __post_init__(self) -> None:
        check_float("alpha", self.alpha, above=0)
        check_int("min_samples", self.min_samples, 0)

    def _split(self, labels: NDArray[Any], n: int) -> Parts:
        inverse, count = _class_indices(labels, "Dirichlet")
        rng = np.random.default_rng(self.seed)
        classes = [np.flatnonzero(inverse == label) for label in range(count)]
        members = []
        shares = []
        for indices in classes:
            members.append(rng.permutation(indices))
            shares.append(rng.dirichlet(np.full(n, self.alpha)))
        cuts = self._find_cuts(np.array(shares), np.bincount(inverse), rng)
        pieces = [np.split(one, at) for one, at in zip(members, cuts, strict=True)]
        parts = [np.sort(np.concatenate(mine)) for mine in zip(*pieces, strict=True)]
        if self.allow_empty or min(map(len, parts)) >= self.min_samples:
            return parts
        return self._split_capped(inverse, n, rng) or parts

    def _split_capped(self, labels: NDArray[np.intp], n: int, rng: np.random.Generator) -> Parts:
        """Return shards of which none is filled after it has its share; none if one is short."""
        order = rng.permutation(labels.size)
        parts: Parts = []
        for first in range(0, n, _GROUP):
            ranks = min(_GROUP, n - first)
            group = order[first * order.size // n : (first + ranks) * order.size // n]
            sizes = np.unique(labels[group], return_counts=True)[1]
            best = np.zeros((sizes.size, ranks), np.intp)
            for _ in range(_MOST_CAPPED_DRAWS):
                counts = self._draw_capped(sizes, ranks, rng)
                best = max(best, counts, key=lambda drawn: drawn.sum(axis=0).min())
                if (fewest := best.sum(axis=0).min()) >= max(self.min_samples, order.size // n / 2):
                    break
            if fewest < self.min_samples:
                return []
            by_class = group[np.argsort(labels[group], kind="stable")]
            owners = np.repeat(np.tile(np.arange(ranks), sizes.size), best.ravel())
            parts += [np.sort(by_class[owners == rank]) for rank in range(ranks)]
        return parts

    def _draw_capped(self, sizes: NDArray[Any], n: int, rng: np.random.Generator) -> NDArray[Any]:
        """Return the number of samples (classes, n) that each rank gets of each class."""
        counts, assigned = np.zeros((sizes.size, n), np.intp), np.zeros(n, np.intp)
        share = sizes.sum() / n
        for row, size in zip(counts, sizes, strict=True):
            # Drawing only for these equals renormalizing, which fails if their proportions are 0.
            (ranks,) = np.nonzero(assigned < share)
            cuts = np.cumsum(rng.dirichlet(np.full(ranks.size, self.alpha)))[:-1] * size
            row[ranks] = np.diff([0, *cuts.astype(np.intp), size])
            assigned += row
        return counts

    def _find_cuts(
        self, shares: NDArray[Any], sizes: NDArray[Any], rng: np.random.Generator
    ) -> NDArray[np.intp]:
        """Return the cuts of ``shares``, or of a later draw if only that fills all shards."""
        count, n = shares.shape
        total = int(sizes.sum())
        first = _cut_classes(shares, sizes)
        if self.allow_empty:
            return first
        if n * self.min_samples > total:
            raise ArgumentError(
                f"min_samples={self.min_samples} on {n} ranks needs {n * self.min_samples} "
                f"samples, but there are {total}; use min_samples={total // n} or fewer ranks"
            )
        cuts = first
        for _ in range(min(_MOST_DRAWS, 2 + _MOST_SHARES // shares.size)):
            if np.diff(cuts.sum(axis=0), prepend=0, append=total).min() >= self.min_samples:
                return cuts
            cuts = _cut_classes(rng.dirichlet(np.full(n, self.alpha), count), sizes)
        return first

    def _fewest(self) -> int:
        return self.min_samples

    def _advice(self) -> str:
        smaller = ", a smaller min_samples" if self.min_samples > 1 else ""
        return f"further draws fail too, so use a larger alpha{smaller} or fewer ranks"


def _cut_classes(shares: NDArray[Any], sizes: NDArray[Any]) -> NDArray[np.intp]:
    """Return the positions (classes, n - 1) that split each class in its proportions."""
    totals: Any = np.cumsum(shares, axis=1)
    cuts: NDArray[np.intp] = (totals[:, :-1] * sizes[:, None]).astype(np.intp)
    return cuts


def _class_indices(labels: NDArray[Any], name: str) -> tuple[NDArray[np.intp], int]:
    if labels.dtype.kind == "f" and not (labels == np.floor(labels)).all():
        raise ArgumentError(
            f"{name} needs class labels, but labels contains "
            f"{labels[labels != np.floor(labels)][0]}; use Contiguous or Shuffled for a "
            "regression target"
        )
    classes, inverse = np.unique(labels, return_inverse=True)
    return inverse, int(classes.size)
