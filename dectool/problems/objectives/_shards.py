"""The samples of all ranks, stored once, and evaluated together where shards have equal sizes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import DTypeLike

from dectool._device_arrays._placement import is_device_array, zeros_on
from dectool._user_code.hashing._pieces import Pieces
from dectool.problems._arrays import Casts, FloatArray, IndexArray, Rows
from dectool.problems.objectives._features import Dense, Features, Sparse


class Samples(NamedTuple):
    """Samples of k ranks: rows A (k, m, d), targets t (k, m, ...), weights w (k, m).

    The loss of a rank is the sum over its rows of weight times loss.
    """

    A: Features
    t: FloatArray
    w: FloatArray


class Shards:
    r"""The samples of n ranks in one matrix, with the shards in ascending order of size.

    The shards of one size are a view (k, m, d), and a single rank is a view (1, m, d) of the same
    rows, so a matrix product has bitwise identical results for one rank and for many. A rank
    without samples has one row of weight zero.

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
        n, total = len(parts), len(t)
        counts = np.array([part.size for part in parts])
        weights = (counts > 0) * ((n / total) if weighted else 1.0 / np.maximum(counts, 1))
        # Factor of each rank's mean loss: the sum of its weights, without rounding.
        scale = counts * n / total if weighted else np.minimum(counts, 1.0)
        self.__setstate__({"counts": counts, "_samples": _arrange(A, t, parts, weights, scale)})

    def __getstate__(self) -> dict[str, Any]:
        return {"counts": self.counts, "_samples": self._samples}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.counts: IndexArray = state["counts"]
        self._samples = state.get("_samples") or _remove_padding(state["_data"], self.counts)
        self._sizes = np.maximum(self.counts, 1)
        order = np.argsort(self._sizes, kind="stable")
        self._first = np.empty_like(self._sizes)
        self._first[order] = np.cumsum(self._sizes[order]) - self._sizes[order]
        self._groups: dict[Any, list[tuple[Rows, Samples]]] = {}

    @property
    def rows(self) -> Features:
        """All rows in float64, as those of one rank."""
        return self._at(np.float64)[0]

    def evaluate(self, function: Callable[..., Any], rows: Rows, *points: FloatArray) -> FloatArray:
        """Return ``function(*points, samples)`` for k ranks; the points have a row for each."""
        groups = self.group(rows, points[0])
        if len(groups) == 1:
            return cast(FloatArray, function(*points, groups[0][1]))
        result = None
        for places, samples in groups:
            part = function(*[X[places] for X in points], samples)
            if result is None:
                result = zeros_on(part, (len(points[0]), *part.shape[1:]))
            result[places] = part
        return cast(FloatArray, result)

    def group(self, rows: Rows, like: FloatArray) -> list[tuple[Rows, Samples]]:
        """Return the samples of some ranks by the size of the shard, with their places in ``rows``.

        Here and below, the result has the dtype of ``like``, and is on its device.
        """
        if not isinstance(rows, slice):
            return list(self._find_groups(rows, like))
        key = (like.dtype, rows.start, rows.stop, rows.step)
        groups = self._groups
        if is_device_array(like):
            groups = cast(Any, like).owner.cached(self, "groups", dict)
        if key not in groups:
            groups[key] = list(self._find_groups(np.arange(len(self.counts))[rows], like))
        return groups[key]

    def _find_groups(self, ranks: IndexArray, like: FloatArray) -> Iterator[tuple[Rows, Samples]]:
        A, t, w, starts = self._locate(ranks, like)
        sizes = self._sizes[ranks]
        order = np.argsort(sizes, kind="stable")
        for places in np.split(order, np.flatnonzero(np.diff(sizes[order])) + 1):
            k, m, first = len(places), int(sizes[places].max(initial=1)), starts[places]
            if k and (np.diff(first) == m).all():
                own = slice(int(first[0]), int(first[0]) + k * m)
                targets = t[own].reshape(k, m, *t.shape[1:])
                samples = Samples(A.view(own.start, k, m), targets, w[own].reshape(k, m))
            else:
                chosen = first[:, None] + np.arange(m)
                samples = Samples(A.take(chosen), t[chosen], w[chosen])
            is_range = k and places[-1] - places[0] == k - 1
            yield slice(int(places[0]), int(places[-1]) + 1) if is_range else places, samples

    def pool(self, like: FloatArray) -> Samples:
        """Return all samples as those of a single rank whose loss is the mean over ranks."""
        A, t, w, _ = self._locate(slice(None), like)
        return Samples(A, t[None], w[None] / len(self.counts))

    def draw(self, rows: IndexArray, chosen: IndexArray, like: FloatArray) -> Samples:
        """Return the chosen samples (k, b) of k ranks, weighted to estimate the whole shard."""
        return self.bind_draw(rows, chosen.shape[1], like)(chosen)

    def bind_draw(
        self, rows: IndexArray, size: int, like: FloatArray
    ) -> Callable[[IndexArray], Samples]:
        """Return :meth:`draw` of ``size`` samples, as a function of their positions."""
        A, t, _, starts = self._locate(rows, like)
        w = zeros_on(like, (len(rows), size))
        w[...] = (self._at(like.dtype)[3][rows] / size)[:, None]
        first = starts[:, None]

        def draw(chosen: IndexArray) -> Samples:
            places = np.add(first, chosen, dtype=np.intp, casting="unsafe")
            return Samples(A.take(places), t.take(places, 0), w)

        return draw

    def _locate(
        self, ranks: Rows, like: FloatArray
    ) -> tuple[Features, FloatArray, FloatArray, IndexArray]:
        """Return rows, targets and weights that include some shards, and where each one starts."""
        A, t, w, _ = self._at(like.dtype)
        first = self._first[ranks]
        if not is_device_array(like):
            return A, t, w, first
        # A device gets only the rows from the first to the last of these shards.
        start, stop = int(first.min()), int((first + self._sizes[ranks]).max())
        device = cast(Any, like).owner

        def upload() -> list[Any]:
            return [device.upload(a[start:stop]) for a in (cast(Dense, A)._rows[0], t, w)]

        rows, t, w = device.cached(t, (start, stop), upload)
        return Dense(rows[None]), t, w, first - start

    def _at(self, dtype: DTypeLike) -> tuple[Features, FloatArray, FloatArray, FloatArray]:
        return cast(Any, self._samples.at(dtype))  # type: ignore[no-any-return]

    def _describe_state(self) -> dict[str, Any]:
        """Return what the keys of stored runs hash: the shards padded with zeros to the largest."""
        A, t, w, scale = self._at(np.float64)
        n, most = len(self.counts), int(self.counts.max())
        owned = [slice(first, first + m) for first, m in zip(self._first, self.counts, strict=True)]

        def list_padded(array: FloatArray) -> Iterator[FloatArray]:
            for own, m in zip(owned, self.counts, strict=True):
                yield from (array[own], np.zeros((most - m, *array.shape[1:])))

        def pad(array: FloatArray) -> Any:
            return Pieces((n, most, *array.shape[1:]), partial(list_padded, array))

        rows = A.pad(owned, most) if isinstance(A, Sparse) else Dense(pad(cast(Dense, A)._rows[0]))
        return {"counts": self.counts, "_data": Casts(cast(Any, rows), pad(t), pad(w), scale)}


def _arrange(
    A: Features, t: FloatArray, parts: Sequence[IndexArray], weights: FloatArray, scale: FloatArray
) -> Casts:
    """Return the rows, targets and weights of some shards in their order, and ``scale``."""
    parts = [part if part.size else np.zeros(1, np.intp) for part in parts]
    sizes = np.array([part.size for part in parts])
    ranks = np.argsort(sizes, kind="stable")
    order = np.concatenate([parts[rank] for rank in ranks]).astype(np.intp)
    w = np.repeat(weights[ranks], sizes[ranks])
    # Feature rows have astype, all that Casts needs of an array.
    return Casts(cast(Any, A.take(order[None])), t[order].astype(np.float64), w, scale)


def _remove_padding(padded: Casts, counts: IndexArray) -> Casts:
    """Return the samples of a problem that was pickled by version 0.6 or earlier."""
    A, t, w, scale = cast(Any, padded.at(np.float64))
    n, most = w.shape
    parts = [rank * most + np.arange(count) for rank, count in enumerate(counts)]
    rows = A.view(0, 1, n * most)
    return _arrange(rows, t.reshape(n * most, *t.shape[2:]), parts, w[:, 0], scale)
