"""Validation and copying of feature matrices, dense or sparse."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import ArrayLike
from scipy import sparse

from dectool.errors import ArgumentError
from dectool.problems._arrays import check_real_dtype, real_array

MatrixLike = ArrayLike | sparse.sparray | sparse.spmatrix


def real_matrix(values: Any, name: str, *, copy: bool = True) -> Any:
    """Return a read-only float64 copy of features, (samples, features).

    SciPy sparse matrices, in any format, become a ``csr_array`` with sorted indices and without
    stored zeros; everything else becomes an array. Without ``copy``, an array or a CSR matrix is
    only checked, and keeps its dtype and memory.

    Raises:
        ArgumentTypeError: The values are not real numbers.
        ArgumentError: The matrix is not two-dimensional or is empty, or an entry is NaN or
            infinite.

    Example:
        >>> real_matrix(sparse.coo_array([[0, 2], [1, 0]]), "X").data
        array([2., 1.])
    """
    convert: Any = _to_csr if sparse.issparse(values) else real_array
    matrix = convert(values, name, copy=copy)
    if matrix.ndim != 2 or 0 in matrix.shape:
        raise ArgumentError(
            f"{name} has shape {matrix.shape}; it must be (samples, features), not empty"
        )
    return matrix


def _to_csr(values: Any, name: str, *, copy: bool) -> Any:
    check_real_dtype(values.dtype, name)
    if values.ndim != 2:
        return values
    rows = values
    if not (_is_frozen(values) or (values.format == "csr" and not copy)):
        rows = freeze(sparse.csr_array(values, dtype=np.float64, copy=True))
    bad = np.flatnonzero(~np.isfinite(rows.data))
    if bad.size:
        first = int(bad[0])
        sample = int(np.searchsorted(rows.indptr, first, side="right")) - 1
        raise ArgumentError(
            f"{name}[{sample}, {rows.indices[first]}] is {rows.data[first]} ({bad.size} of "
            f"{rows.nnz} stored entries are not finite); every entry must be a finite number: "
            "remove or replace it first"
        )
    return rows


def scale_columns(rows: Any) -> Any:
    """Return a CSR matrix with every column divided by its standard deviation (ddof 0).

    A constant column is left unchanged.

    Example:
        >>> scale_columns(sparse.csr_array([[0.0, 7.0], [4.0, 7.0]])).toarray().tolist()
        [[0.0, 7.0], [2.0, 7.0]]
    """
    # Work only on nonempty columns: there may be just a few among a billion.
    columns, places = np.unique(rows.indices, return_inverse=True)
    samples, size = rows.shape[0], columns.size
    stored = np.bincount(places, minlength=size)
    mean = np.bincount(places, rows.data, minlength=size) / samples
    apart = rows.data - mean[places]
    squares = np.bincount(places, apart * apart, minlength=size)
    deviation = np.sqrt((squares + (samples - stored) * mean * mean) / samples)
    # Detect constant columns from their values, because the computed standard deviation may be
    # nonzero from rounding.
    first = np.empty(size)
    first[places] = rows.data
    differ = np.bincount(places, rows.data != first[places], minlength=size)
    constant = (differ == 0) & (stored == samples)
    factors = 1.0 / np.where(constant, 1.0, deviation)
    return sparse.csr_array(
        (rows.data * factors[places], rows.indices, rows.indptr), shape=rows.shape
    )


def freeze(rows: sparse.csr_array[Any]) -> Any:
    """Return the same matrix in compact canonical form, with read-only arrays.

    Indices are sorted and unique, and no zero is stored. The arrays of ``rows`` are reused.

    Example:
        >>> freeze(sparse.csr_array([[0.0, 2.0]])).data.flags.writeable
        False
    """
    rows.sum_duplicates()
    rows.eliminate_zeros()
    small = max(*rows.shape, rows.nnz) <= np.iinfo(np.int32).max
    dtype = np.int32 if small else np.int64
    places = (rows.indices.astype(dtype, copy=False), rows.indptr.astype(dtype, copy=False))
    for array in (rows.data, *places):
        array.flags.writeable = False
    return sparse.csr_array((rows.data, *places), shape=rows.shape)


def _is_frozen(values: Any) -> bool:
    return (
        isinstance(values, sparse.csr_array)
        and values.dtype == np.float64
        and not any(a.flags.writeable for a in (values.data, values.indices, values.indptr))
        and bool(values.has_canonical_format and values.data.all())
    )
