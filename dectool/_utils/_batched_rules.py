"""NumPy operations that give each rank its own result, bitwise, in one call for all ranks.

A rule gets the operands as arrays with a rank axis. It returns ``None`` where it does not apply,
and the operation is then repeated for each rank.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

_Array = np.ndarray[Any, Any]

PER_MATRIX = (np.linalg.svd, np.linalg.qr, np.linalg.eigh, np.linalg.inv, np.linalg.cholesky)
"""Functions of one matrix, which call LAPACK once for each matrix of a stack."""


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
    return np.ascontiguousarray(np.concatenate(arrays, axis=1))


def take_item(rows: _Array, index: _Array) -> _Array | None:
    """Return ``a[i]`` for an integer i: a number, or a view of the rank's own item."""
    if index.ndim != 1 or index.dtype.kind not in "iu" or rows.ndim < 2:
        return None
    ranks = np.arange(len(rows))
    if rows.ndim == 2:
        return np.asarray(rows[ranks, index])
    is_shared = not rows.strides[0] and rows.shape[1] == len(rows)
    return rows[0] if is_shared and (index == ranks).all() else None


def _reshape(rows: _Array, *shape: Any) -> _Array | None:
    sizes = shape[0] if len(shape) == 1 and type(shape[0]) in (tuple, list) else shape
    if not (rows.flags.c_contiguous and sizes and all(type(size) is int for size in sizes)):
        return None
    return rows.reshape(len(rows), *sizes)


def _ravel(rows: _Array, *order: Any) -> _Array | None:
    return None if order else _reshape(rows, -1)


METHODS: dict[str, Callable[..., _Array | None]] = {"reshape": _reshape, "ravel": _ravel}
"""Methods that return a view."""
