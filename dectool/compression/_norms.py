"""Row norms, summed in a fixed order so that results are bitwise independent of other rows.

The order is that of :func:`dectool._kernels.row_sums`, in float64.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool._device_arrays._placement import is_device_array
from dectool._kernels import row_sums
from dectool._utils._types import Array
from dectool.compression._formats import tiles


def mean_abs(x: Array) -> Array:
    """Return the mean of the absolute values of each row, in the dtype of ``x``, shape (n, 1).

    It is NaN if the row contains infinity or NaN.

    Example:
        >>> mean_abs(np.array([[1.0, -3.0], [0.0, np.inf]], np.float32))
        array([[ 2.], [nan]], dtype=float32)
    """
    unit = units(x)
    return mean_of(row_sums(x, unit, square=False), unit, x)


def mean_of(total: Array, unit: Array, x: Array) -> Array:
    """Return :func:`mean_abs` from the sum of the absolute values of ``unit * x``."""
    with np.errstate(all="ignore"):
        return _clamp(total / x.shape[1] / unit, x)


def norm(x: Array) -> Array:
    """Return the Euclidean norm of each row, in the dtype of ``x``, shape (n, 1).

    It is at least the largest absolute value, and NaN if the row contains infinity or NaN. If it
    overflows it is the largest finite number.

    Example:
        >>> norm(np.array([[3.0, -4.0], [3e38, 3e38]], np.float32))
        array([[5.0000e+00], [3.4028e+38]], dtype=float32)
    """
    if is_device_array(x):  # the same up to rounding, without a branch on values
        scale = np.maximum(np.abs(x).max(axis=1, keepdims=True), np.finfo(x.dtype).tiny)
        lengths: Array = scale * np.linalg.norm(x / scale, axis=1, keepdims=True)
        return lengths.clip(max=np.finfo(x.dtype).max)
    unit = np.ones((len(x), 1))
    with np.errstate(all="ignore"):
        total = row_sums(x, unit, square=True)
        # Sums in this range prove that every unit is 1, which saves a pass over x.
        is_plain = total.min(initial=1) > 2.0**-880 and total.max(initial=1) < 2.0**959
        if not is_plain and ((unit := units(x)) != 1).any():
            total = row_sums(x, unit, square=True)
        return _clamp(np.sqrt(total) / unit, x)


def largest(x: Array) -> Array:
    """Return the largest absolute value of each row, shape (n, 1); NaN for infinity or NaN."""
    maxima = _largest(x)
    return np.where(np.isfinite(maxima), maxima, x.dtype.type(np.nan))


def _clamp(value: Array, x: Array) -> Array:
    kept: Array = np.minimum(value, np.finfo(x.dtype).max)
    # A non-finite result is either overflow, which is clipped, or comes from non-finite input.
    if not np.isfinite(value).all():
        kept = np.where(np.isfinite(_largest(x)), kept, np.nan)
    return kept.astype(x.dtype)


def _largest(x: Array) -> Array:
    maxima = np.zeros((len(x), 1), x.dtype)
    with np.errstate(invalid="ignore"):
        for rows, columns in tiles(*x.shape):
            tile: Any = x[rows, columns]
            most = np.abs(tile).max(axis=1, keepdims=True)
            earlier: Any = maxima[rows]
            maxima[rows] = np.maximum(earlier, most)
    return maxima


def units(x: Array) -> Array:
    """Return for each row a power of two, usually 1, that keeps sums of ``unit * x`` in range."""
    unit = np.ones((len(x), 1))
    if x.dtype == np.float64:
        maxima = _largest(x)
        extreme = np.isfinite(maxima) & (maxima > 0) & ((maxima > 2.0**480) | (maxima < 2.0**-480))
        unit[extreme] = np.exp2(-np.clip(np.frexp(maxima[extreme])[1], -1000, 1000))
    return unit
