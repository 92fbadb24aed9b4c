"""Samples of all ranks, padded to equal length, so that no loop over ranks is needed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import DTypeLike

from dectool._device_arrays._placement import find_span, is_device_array, rows_on, zeros_on
from dectool.problems._arrays import Casts, FloatArray, IndexArray, Rows
from dectool.problems.objectives._features import Dense, Features


class Samples(NamedTuple):
    """Samples of k ranks: rows A (k, m, d), targets t (k, m, ...), weights w (k, m).

    A rank with fewer than m samples is padded with zero rows of weight zero. The loss of a
    rank is the sum over its rows of weight times loss.
    """

    A: Features
    t: FloatArray
    w: FloatArray


class Shards:
    r"""The samples of n ranks, padded with zero rows to the largest shard.

    A single rank is a view of the same padded rows that all ranks use, so a matrix product has the
    same shape and bitwise identical results for one rank and for many. Memory is n times the
    largest shard; a sparse row of zeros takes almost no memory.

    Args:
        A: Rows (1, m, d) of all samples.
        t: Their targets (m, ...).
        parts: One index array per rank.
        weighted: Whether to weight every sample by n / m, so that the mean over ranks is the mean
            over samples; otherwise 1 / m_i, so that it is the mean of the local means.
    """

    def __init__(
        self, A: Features, t: FloatArray, parts: Sequence[IndexArray], *, weighted: bool
    ) -> None:
        n, most, total = len(parts), max(part.size for part in parts), len(t)
        self.counts = np.array([part.size for part in parts])
        owner = np.repeat(np.arange(n), self.counts)
        place = np.concatenate([np.arange(count) for count in self.counts])
        order = np.concatenate(parts).astype(np.intp)
        rows = A.spread(order, owner * most + place, n, most)
        targets = np.zeros((n, most, *t.shape[1:]))
        weights = np.zeros((n, most))
        targets[owner, place] = t[order]
        weights[owner, place] = (n / total) if weighted else 1.0 / self.counts[owner]
        # Factor of each rank's mean loss: the sum of its weights, without rounding.
        scale = self.counts * n / total if weighted else np.minimum(self.counts, 1.0)
        # Feature rows have astype, all that Casts needs of an array.
        self._data = Casts(cast(Any, rows), targets, weights, scale)

    def take(self, rows: Rows, like: FloatArray) -> Samples:
        """Return the samples of some ranks; a view if ``rows`` is a slice.

        Here and below, the result has the dtype of ``like``, and is on its device.
        """
        A, t, w, _ = self._at(like.dtype)
        return Samples(A.of_ranks(rows, like), rows_on(like, t, rows), rows_on(like, w, rows))

    def pool(self, like: FloatArray) -> Samples:
        """Return all samples as those of a single rank whose loss is the mean over ranks."""
        A, t, w = self.take(slice(None), like)
        n, m = w.shape
        return Samples(A.pooled(), t.reshape(1, n * m, *t.shape[2:]), w.reshape(1, n * m) / n)

    def draw(self, rows: IndexArray, chosen: IndexArray, like: FloatArray) -> Samples:
        """Return the chosen samples (k, b) of k ranks, weighted to estimate the whole shard."""
        A, t, _, scale = self._at(like.dtype)
        weight = zeros_on(like, chosen.shape)
        weight[...] = (scale[rows] / chosen.shape[1])[:, None]
        if is_device_array(like):
            span, rows = find_span(rows, len(scale))
            A, t, _ = self.take(span, like)
        return Samples(A.take_samples(rows, chosen), t[rows[:, None], chosen], weight)

    def bind_draw(self, rows: IndexArray, size: int) -> Callable[[IndexArray], Samples]:
        """Return :meth:`draw` of ``size`` samples in float64, as a function of their positions."""
        like = np.empty(0)
        A, t, _, _ = self._at(np.float64)
        if not isinstance(A, Dense):
            return lambda chosen: self.draw(rows, chosen, like)
        w = self.draw(rows, np.zeros((len(rows), size), np.intp), like).w
        first = rows[:, None] * t.shape[1]
        features = A.pooled()._rows[0]
        targets = t.reshape(-1, *t.shape[2:])

        def draw(chosen: IndexArray) -> Samples:
            places = first + chosen
            return Samples(Dense(features.take(places, 0)), targets.take(places, 0), w)

        return draw

    def _at(self, dtype: DTypeLike) -> tuple[Features, FloatArray, FloatArray, FloatArray]:
        return cast(Any, self._data.at(dtype))  # type: ignore[no-any-return]
