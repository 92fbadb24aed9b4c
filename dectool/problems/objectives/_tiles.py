"""The loss of a linear model at several points, in one pass over dense data.

A matrix product is much faster than one matrix-vector product per point, but its rounding depends
on the shapes. So every product has :data:`TILE` points, padded with zeros, and a point's values do
not depend on how many others there are.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numpy as np

from dectool.problems._arrays import FloatArray

TILE = 8
"""Number of points in a product."""
MOST_FEATURES = 4096

Loss = Callable[[FloatArray, FloatArray], tuple[FloatArray, FloatArray]]
"""Returns the losses of scores (points, m) with targets (m,), and their derivatives."""

_ELEMENTS = 1 << 15
"""Elements of the data in one product; they stay in the cache, and BLAS uses a single thread."""


def evaluate(
    loss: Loss, X: FloatArray, A: FloatArray, t: FloatArray, w: FloatArray
) -> tuple[FloatArray, FloatArray]:
    r"""Return :math:`\sum_j w_j \ell(a_j^T x, t_j)` (points,) and its gradient (points, d).

    Args:
        loss: The function :math:`\ell`.
        X: The points, (points, d).
        A: The features, (m, d).
        t: The targets, (m,).
        w: The weights, (m,).
    """
    count, d = X.shape
    tiles = np.zeros((-(-count // TILE), TILE, d))
    tiles.reshape(-1, d)[:count] = X
    values = np.zeros(count)
    gradients = np.zeros_like(tiles)
    for part in _split(*A.shape):
        scores = tiles @ A[part].T
        used = scores.reshape(-1, scores.shape[-1])[:count]
        losses, slopes = loss(used, t[part])
        weights: Any = w[part]
        values += np.vecdot(losses, weights)
        np.multiply(slopes, weights, out=used)
        gradients += scores @ A[part]
    return values, gradients.reshape(-1, d)[:count]


@lru_cache(256)
def rounds_rows_equally(m: int, d: int) -> bool:
    """Return whether this BLAS gives a point the same result in every row of a tile."""
    rng = np.random.default_rng(0)
    for samples in {len(range(m)[part]) for part in _split(m, d)}:
        A = rng.normal(size=(samples, d))
        scores = np.repeat(rng.normal(size=(16, 1, d)), TILE, axis=1) @ A.T
        if any((product != product[:, :1]).any() for product in (scores, scores @ A)):
            return False
    return True


def _split(m: int, d: int) -> list[slice]:
    samples = min(1024, max(1, _ELEMENTS // d // 32) * 32)
    return [slice(first, first + samples) for first in range(0, m, samples)]
