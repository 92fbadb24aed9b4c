"""Weighted sums with a defined order and rounding, so that every backend gives the same bits.

The sum starts from +0.0 and runs left to right; weight times value is rounded before it is added.
Weights are rounded to the dtype of the arithmetic (float32 for half precision). Starting from +0.0,
as SciPy's sparse product does, a sum of negative zeros is +0.0 on every backend.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from typing import Any, cast

import numpy as np
import scipy.sparse as sp

from dectool._kernels._casts import narrow, widen
from dectool._kernels._extension import Array

_csr_matvecs: Callable[..., None] | None
try:
    from scipy.sparse import _sparsetools

    _csr_matvecs = _sparsetools.csr_matvecs
except ImportError, AttributeError:  # a private function, which may disappear
    _csr_matvecs = None

_native: Callable[..., bool] | None
try:
    from dectool._kernels._native import product_in_place as _in_place, weighted_sum as _extension

    _native = _extension
except ImportError:  # installed without a C compiler
    _native = None


SUM_KINDS = {
    "float64": 0,
    "float32": 1,
    "float16": 2,
    "bfloat16": 3,
    "complex128": 0,
    "complex64": 1,
}
"""Number of each dtype that the C kernel supports; a complex number is two reals."""

_MOST_TERMS = 64

_PLAIN = frozenset({"float64", "float32", "float128", "longdouble"})


def weighted_sum(
    weights: Sequence[float], buffers: Sequence[Array], dtype: str, out: Array | None = None
) -> Array:
    r"""Return :math:`\sum_k w_k b_k`, in the order given.

    Args:
        weights: Python floats, one per buffer; at least one.
        buffers: Arrays of one shape.
        dtype: The logical dtype of the buffers ("bfloat16" for uint16 bits).
        out: An array that may receive the result; it may be one of the first three buffers.

    Returns:
        That or a new array, of the buffers' shape and dtype.

    Example:
        >>> weighted_sum([0.5, 0.5], [np.array([1.0]), np.array([4.0])], "float64")
        array([2.5])
    """
    if len(weights) != len(buffers):
        raise ValueError(f"{len(weights)} weights were given for {len(buffers)} buffers")
    kind = SUM_KINDS.get(dtype)
    if _native is not None and kind is not None and len(buffers) <= _MOST_TERMS:
        total = np.empty_like(buffers[0]) if out is None else out
        if _native(kind, total, tuple(weights), list(buffers)):
            return total
    return _by_numpy(weights, buffers, dtype)


def product_in_place(W: Sequence[Sequence[float]], X: Sequence[Array], dtype: str) -> None:
    """Replace the rows of X by those of W X, each with the bits of :func:`weighted_sum`.

    Args:
        W: n rows of n Python floats.
        X: n contiguous arrays of one shape that do not overlap.
        dtype: Their logical dtype.

    Example:
        >>> X = [np.array([0.0]), np.array([4.0])]
        >>> product_in_place([(0.75, 0.25), (0.25, 0.75)], X, "float64")
        >>> X
        [array([1.]), array([3.])]
    """
    kind = SUM_KINDS.get(dtype)
    if _native is not None and kind is not None and len(X) <= _MOST_TERMS:
        _in_place(kind, np.array(W, np.float64).tobytes(), list(X))
        return
    for x, total in zip(X, [_by_numpy(row, X, dtype) for row in W], strict=True):
        x[...] = total


def _by_numpy(weights: Sequence[float], buffers: Sequence[Array], dtype: str) -> Array:
    """Compute the same bits as the C kernel, for any dtype and memory order."""
    plain = dtype in _PLAIN
    first = buffers[0] if plain else widen(buffers[0], dtype)
    factors, zero = _scalars(tuple(weights), first.dtype)
    total = first * factors[0]
    total += zero
    product: Array | None = None
    for index in range(1, len(buffers)):
        buffer = buffers[index] if plain else widen(buffers[index], dtype)
        if product is None:
            product = buffer * factors[index]
        else:
            np.multiply(buffer, factors[index], product)
        total += product
    return total if plain else narrow(total, dtype)


@lru_cache(maxsize=4096)
def _scalars(weights: tuple[float, ...], dtype: np.dtype[Any]) -> tuple[list[Array], Array]:
    """Return weights and zero as 0-d arrays; floats would be converted in every product."""
    return [np.array(weight, dtype) for weight in weights], np.array(0.0, dtype)


def scale(buffer: Array, weight: float | Array, dtype: str) -> Array:
    """Return ``weight`` times the buffer, rounded once to its dtype.

    Args:
        buffer: Array of shape (..., m).
        weight: A number, or an array that broadcasts against the buffer from the front.
        dtype: Logical dtype of the buffer.

    Example:
        >>> scale(np.array([2.0]), 0.5, "float64")
        array([1.])
    """
    wide = widen(buffer, dtype)
    factor = weight if isinstance(weight, float) else np.asarray(weight, wide.dtype)
    return narrow(wide * factor, dtype)


def add_scaled(into: Array, buffer: Array, weight: float, dtype: str) -> None:
    """Add ``weight`` times the buffer to ``into``, in place; the product is rounded first.

    Args:
        into: Array of shape (m,).
        buffer: Array of shape (m,).
        weight: A Python float.
        dtype: Logical dtype of both; halves are added in float32 and rounded once.

    Example:
        >>> total = np.array([1.0])
        >>> add_scaled(total, np.array([4.0]), 0.5, "float64")
        >>> total
        array([3.])
    """
    if dtype.startswith("complex"):
        into, buffer, dtype = widen(into, dtype), widen(buffer, dtype), "float64"
    if dtype not in _PLAIN:
        wide = widen(buffer, dtype)
        np.copyto(into, narrow(widen(into, dtype) + wide * np.array(weight, wide.dtype), dtype))
    elif weight == 1.0:
        into += buffer
    elif weight == -1.0:
        into -= buffer
    else:
        into += buffer * np.array(weight, buffer.dtype)


def divide(buffer: Array, count: int, dtype: str, out: Array | None = None) -> Array:
    """Return the buffer divided by ``count``, rounded once to its dtype.

    Args:
        buffer: The dividends.
        count: The divisor.
        dtype: Logical dtype of the buffer.
        out: Array that may receive the result, such as ``buffer`` itself.

    Example:
        >>> divide(np.array([3.0]), 2, "float64")
        array([1.5])
    """
    if dtype in _PLAIN:
        return np.divide(buffer, count, out=out)
    return narrow(widen(buffer, dtype) / count, dtype)


_COMBINE: dict[str, Callable[..., Array]] = {
    "sum": np.add,
    "mean": np.add,
    "max": np.maximum,
    "min": np.minimum,
    "prod": np.multiply,
}


def combine(op: str, left: Array, right: Array, dtype: str, out: Array | None = None) -> Array:
    """Return ``left`` and ``right`` reduced element by element; halves are added in float32.

    Args:
        op: "sum", "mean" (the sum; the caller divides), "max", "min" or "prod".
        left: Array.
        right: Array of the same shape.
        dtype: Logical dtype of both.
        out: Array that receives the result.

    Example:
        >>> combine("max", np.array([1, 5]), np.array([2, 3]), "int64")
        array([2, 5])
    """
    if dtype in _PLAIN:
        return _COMBINE[op](left, right, out=out)
    if out is not None:
        out[...] = combine(op, left, right, dtype)
        return out
    if op == "prod" and dtype.startswith("complex"):
        return _complex_product(left, right)
    return narrow(_COMBINE[op](widen(left, dtype), widen(right, dtype)), dtype)


def _complex_product(left: Array, right: Array) -> Array:
    """Multiply with every product rounded; NumPy may fuse some, depending on the position."""
    product = np.empty_like(left)
    product.real = left.real * right.real - left.imag * right.imag
    product.imag = left.real * right.imag + left.imag * right.real
    return product


def sparse_product(matrix: sp.csr_array, stacked: Array, dtype: str) -> Array:
    """Return ``matrix @ stacked`` with the bits that :func:`weighted_sum` gives for each row.

    Args:
        matrix: Shape (n, k), float; each row's entries are summed in the order they are stored.
        stacked: Shape (k, m).
        dtype: Logical dtype of ``stacked``.

    Returns:
        Array of shape (n, m) and the dtype of ``stacked``.

    Example:
        >>> sparse_product(sp.csr_array([[0.5, 0.5]]), np.array([[1.0], [4.0]]), "float64")
        array([[2.5]])
    """
    plain = dtype in _PLAIN
    wide = stacked if plain else widen(stacked, dtype)
    if not wide.flags.c_contiguous:
        wide = np.ascontiguousarray(wide)
    if matrix.data.dtype != wide.dtype:
        matrix = sp.csr_array(
            (matrix.data.astype(wide.dtype), matrix.indices, matrix.indptr), shape=matrix.shape
        )
    product: Array = _times(matrix, wide) if _rounds_products() else _by_columns(matrix, wide)
    return product if plain else narrow(product, dtype)


def _times(matrix: sp.csr_array, wide: Array) -> Array:
    """Return ``matrix @ wide`` without SciPy's checks, which take longer than a small product."""
    if _csr_matvecs is None:
        return cast("Array", matrix @ wide)
    (rows, columns), (given, width) = matrix.shape, wide.shape
    if given != columns:
        raise ValueError(f"matrix has {columns} columns, but the array has {given} rows")
    product = np.zeros((rows, width), wide.dtype)
    _csr_matvecs(
        rows, columns, width, matrix.indptr, matrix.indices, matrix.data, wide.ravel(),
        product.ravel(),
    )  # fmt: skip
    return product


@cache
def _rounds_products() -> bool:
    """Tell whether SciPy was compiled without fused multiply-add, which would omit a rounding."""
    tiny = 2.0**-30
    matrix = sp.csr_array(np.array([[1.0, 1.0 + tiny]]))
    inexact = np.array([[-(1.0 + 2 * tiny)] * 8, [1.0 + tiny] * 8])
    rounded = -(1.0 + 2 * tiny) + float((1.0 + tiny) * (1.0 + tiny))
    both = [_times(matrix, inexact), _times(matrix, np.ascontiguousarray(inexact[:, :1]))]
    return all(bool((result == rounded).all()) for result in both)


def _by_columns(matrix: sp.csr_array, wide: Array) -> Array:
    """Compute the product with NumPy, one stored entry of every row at a time."""
    counts = np.diff(matrix.indptr)
    total = np.zeros((matrix.shape[0], wide.shape[1]), wide.dtype)
    for k in range(int(counts.max(initial=0))):
        rows = np.flatnonzero(counts > k)
        entry = matrix.indptr[rows] + k
        weights: Any = matrix.data[entry, None]
        columns: Any = matrix.indices[entry]
        terms: Any = wide[columns]
        total[rows] += weights * terms
    return total
