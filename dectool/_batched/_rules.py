"""NumPy operations that give each rank its own result, bitwise, in one call for all ranks.

A rule gets the operands as arrays with a rank axis. It returns ``None`` where it does not apply,
and the operation is then repeated for each rank.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dectool._utils._device_base import is_device_array

_Array = np.ndarray[Any, Any]

PER_MATRIX = (np.linalg.svd, np.linalg.qr, np.linalg.eigh, np.linalg.inv, np.linalg.cholesky)
"""Functions of one matrix, which call LAPACK once for each matrix of a stack."""


def is_dense(array: Any) -> bool:
    """Return whether an array on the host or on a device is C-contiguous."""
    return bool(array.is_dense if is_device_array(array) else array.flags.c_contiguous)


def _make_dense(array: _Array) -> _Array:
    return array if is_dense(array) else array.copy()


def multiply_matrices(a: _Array, b: _Array) -> _Array | None:
    """Return ``a @ b``; NumPy calls the same routine for each matrix of a stack."""
    if not (a.ndim in (2, 3) and b.ndim in (2, 3) and a.dtype == b.dtype and a.dtype.kind == "f"):
        return None
    product = (a[:, None] if a.ndim == 2 else a) @ (b[:, :, None] if b.ndim == 2 else b)
    shape = (len(product), *a.shape[1:-1], *b.shape[2:])
    return product.reshape(shape)


def concatenate(*arrays: _Array) -> _Array | None:
    """Return ``np.concatenate`` of vectors."""
    if any(one.ndim != 2 for one in arrays):
        return None
    return _make_dense(np.concatenate(arrays, axis=1))


def take_item(rows: _Array, index: _Array) -> _Array | None:
    """Return ``a[i]`` for an integer i: a number, or a view of the rank's own item."""
    if index.ndim != 1 or index.dtype.kind not in "iu" or rows.ndim < 2:
        return None
    ranks = np.arange(len(rows))
    if rows.ndim == 2:
        return np.asarray(rows[ranks, index], like=rows)
    if is_device_array(rows):
        return None
    is_shared = not rows.strides[0] and rows.shape[1] == len(rows)
    return rows[0] if is_shared and (index == ranks).all() else None


def take_entries(rows: _Array, *indices: _Array) -> _Array | None:
    """Return ``a[i, j]`` for one integer vector per axis, such as the scores of the labels."""
    places = _locate_entries(rows, indices)
    return None if places is None else _make_dense(rows[places])


def put_entries(rows: _Array, values: _Array, *indices: _Array) -> _Array | None:
    """Assign a vector to the entries of :func:`take_entries`, and return the array."""
    places = _locate_entries(rows, indices)
    if places is None or values.ndim != 2:
        return None
    # A device array copies overlapping values itself.
    if type(rows) is type(values) is np.ndarray and np.may_share_memory(rows, values):
        return None
    rows[places] = _make_dense(values)
    return rows


def _locate_entries(rows: _Array, indices: tuple[_Array, ...]) -> tuple[_Array, ...] | None:
    are_vectors = all(index.ndim == 2 and index.dtype.kind in "iu" for index in indices)
    if not (are_vectors and 0 < len(indices) == rows.ndim - 1):
        return None
    # In C order, the last of repeated indices is assigned last.
    return np.arange(len(rows))[:, None], *map(_make_dense, indices)


def _reshape(rows: _Array, *shape: Any) -> _Array | None:
    sizes = shape[0] if len(shape) == 1 and type(shape[0]) in (tuple, list) else shape
    if not (is_dense(rows) and sizes and all(type(size) is int for size in sizes)):
        return None
    return rows.reshape(len(rows), *sizes)


def _ravel(rows: _Array, *order: Any) -> _Array | None:
    return None if order else _reshape(rows, -1)


METHODS: dict[str, Callable[..., _Array | None]] = {"reshape": _reshape, "ravel": _ravel}
"""Methods that return a view."""


def _has_dense_rows(rows: _Array) -> bool:
    return rows.ndim > 1 and is_dense(rows)


def _create_like(function: Any, rows: _Array) -> Any:
    return function(rows) if _has_dense_rows(rows) else None


def _convert(function: Any, rows: _Array, dtype: Any = None) -> Any:
    return function(rows, dtype) if _has_dense_rows(rows) else None


def _reduce(function: Any, rows: _Array, axis: Any = None, *, keepdims: bool = False) -> Any:
    if not _has_dense_rows(rows):
        return None
    axes = tuple(range(1, rows.ndim))
    if axis is not None:
        if type(axis) is not int:
            return None
        axes = (axes[axis],)
    # Other dtypes are converted in buffers, whose ends would fall elsewhere.
    is_exact = axes == (rows.ndim - 1,) or rows.dtype.char in "fd"
    return function(rows, axis=axes, keepdims=keepdims) if is_exact else None


def _apply_to_last_axis(function: Any, rows: _Array, axis: Any = None, **options: Any) -> Any:
    is_last = rows.ndim == 2 if axis is None else type(axis) is int and axis in (-1, rows.ndim - 2)
    if is_last and _has_dense_rows(rows) and options.keys() <= {"keepdims", "ord"}:
        return function(rows, axis=-1, **options)
    return None


def _norm(function: Any, rows: _Array, ord: Any = None, axis: Any = None, **options: Any) -> Any:
    is_euclidean = ord is None or (ord, rows.ndim) in ((2, 2), ("fro", 3))
    if axis is None and is_euclidean:  # a dot product, which rounds differently from a sum
        if options or rows.dtype.kind != "f" or not _has_dense_rows(rows):
            return None
        if is_device_array(rows):
            return function(rows.reshape(len(rows), -1), axis=1)
        flat = rows.reshape(len(rows), 1, -1)
        return np.sqrt(flat @ flat.swapaxes(1, 2))[:, 0, 0]
    if ord not in (None, 1, 2, np.inf):
        return None
    return _apply_to_last_axis(function, rows, axis, ord=ord, **options)


def _dot(_: Any, a: _Array, b: _Array) -> Any:
    """Return ``np.dot`` where it calls the same BLAS routine as ``@``."""
    for rows in (a, b):
        if rows.dtype.char not in "fd" or 1 in rows.shape[1:]:
            return None
        if not (is_device_array(rows) or rows[0].flags.forc):
            return None
    return multiply_matrices(a, b)


def _outer(_: Any, a: _Array, b: _Array) -> Any:
    if a.ndim == b.ndim == 2 and a.dtype.kind == b.dtype.kind == "f":
        return _make_dense(a[:, :, None] * b[:, None])
    return None


_Rule = tuple[int, Callable[..., Any] | None]
_FUNCTIONS: dict[Any, _Rule] = {
    **dict.fromkeys((np.zeros_like, np.ones_like, np.copy), (1, _create_like)),
    **dict.fromkeys((np.array, np.asarray), (1, _convert)),
    **dict.fromkeys((np.sum, np.mean, np.max, np.min), (1, _reduce)),
    np.linalg.norm: (1, _norm),
    np.dot: (2, _dot),
    np.outer: (2, _outer),
}


def find_rule(function: Any) -> _Rule:
    """Return the number of a function's array arguments, and its rule, if it has one.

    The rule takes the function, these arrays and the other arguments.
    """
    if function.__name__ in ("logsumexp", "softmax", "log_softmax"):  # SciPy is slow to import
        return 1, _apply_to_last_axis
    return _FUNCTIONS.get(function, (0, None))
