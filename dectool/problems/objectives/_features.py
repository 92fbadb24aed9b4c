"""Feature rows of the ranks, dense or sparse, and the three products that losses use.

A loss is written once, in terms of A x, A^T r and A^T diag(w) A for all ranks; dense and sparse
features each implement these products. Sparse ranks are blocks of one matrix, so thousands of ranks
take a single call.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import cached_property
from typing import Any, Self, cast, final

import numpy as np
from numpy.typing import DTypeLike
from scipy import sparse

from dectool._utils._types import Floats
from dectool.problems._arrays import FloatArray, IndexArray
from dectool.problems.data._matrix import freeze
from dectool.topology.spectra._lanczos import lanczos

_SMALL = 128
"""Largest size at which a full eigendecomposition is no slower than Lanczos for one eigenvalue."""
LARGEST = 4096
"""Maximum number of columns for which dense d x d matrices are built."""
_BLOCK = 1 << 15
"""Entries of a block of rows that stays in the cache while it is copied."""


class Features(ABC):
    r"""The rows A of k ranks with m rows each: (k, m, d).

    `times`, `back` and `gram` compute each rank and each entry of the batch axis independently, so
    each result is bitwise independent of the others in the call.
    """

    shape: tuple[int, int, int]

    @abstractmethod
    def times(self, X: FloatArray) -> FloatArray:
        r"""Return :math:`A x` for X (k, batch, d) or (k, batch, d, c): (k, batch, m[, c])."""

    @abstractmethod
    def back(self, R: FloatArray) -> FloatArray:
        r"""Return :math:`A^\top r` for R (k, batch, m) or (k, batch, m, c): (k, batch, d[, c])."""

    @abstractmethod
    def gram(self, W: FloatArray) -> FloatArray:
        r"""Return :math:`A^\top \mathrm{diag}(w) A`, dense: (k, batch, d, d[, c]) for W as R."""

    @abstractmethod
    def extremes(self, w: FloatArray, *, needs_smallest: bool) -> tuple[Floats, Floats]:
        r"""Return the smallest and largest eigenvalues (k,) of :math:`A^\top \mathrm{diag}(w) A`.

        Args:
            w: Weights (k, m).
            needs_smallest: If false, the smallest is 0. So it is within rounding error of 0, and
                for sparse rows with more than `LARGEST` columns.
        """

    @property
    @abstractmethod
    def matrix(self) -> Any:
        """The rows of one rank (m, d), as an array or a CSR matrix."""

    @abstractmethod
    def scale(self, factors: FloatArray) -> None:
        """Multiply each row of one rank by its factor (m,), in place and before any product."""

    @abstractmethod
    def view(self, start: int, k: int, m: int) -> Self:
        """Return k m consecutive rows as those of k ranks, without a copy."""

    @abstractmethod
    def take(self, indices: IndexArray) -> Self:
        """Return a copy of some rows of one rank as those of k ranks; ``indices`` is (k, m)."""

    @abstractmethod
    def astype(self, dtype: DTypeLike) -> Self:
        """Return the rows in another dtype."""


def features_of(matrix: Any, order: IndexArray, *, bias: bool) -> Features:
    """Return a float64 copy of some rows of an array or a CSR matrix (m, d), as those of one rank.

    With ``bias``, a column of ones is appended. An array is copied only once.

    Example:
        >>> features_of(np.ones((2, 3)), np.arange(2), bias=True).shape
        (1, 2, 4)
    """
    if not isinstance(matrix, np.ndarray):
        rows = freeze(sparse.csr_array(matrix[order], dtype=np.float64))
        if bias:
            rows = sparse.hstack([rows, sparse.csr_array(np.ones((len(order), 1)))], format="csr")
        return Sparse(rows, 1)
    d = matrix.shape[1]
    rows = np.empty((len(order), d + bias))
    rows[:, d:] = 1.0
    step = -(-_BLOCK // d)
    for first in range(0, len(order), step):
        rows[first : first + step, :d] = matrix[order[first : first + step]]
    return Dense(rows[None])


@final
class Dense(Features):
    """Rows in an array (k, m, d)."""

    def __init__(self, rows: FloatArray) -> None:
        self._rows = rows
        self.shape = rows.shape

    def times(self, X: FloatArray) -> FloatArray:
        """See `Features.times`."""
        if X.ndim == 3:
            return cast("FloatArray", (self._rows[:, None] @ X[..., None])[..., 0])
        return cast("FloatArray", self._rows[:, None] @ X)

    def back(self, R: FloatArray) -> FloatArray:
        """See `Features.back`."""
        if R.ndim == 3:
            return cast("FloatArray", (R[..., None, :] @ self._rows[:, None])[..., 0, :])
        return cast("FloatArray", self._rows[:, None].swapaxes(-1, -2) @ R)

    def gram(self, W: FloatArray) -> FloatArray:
        """See `Features.gram`."""
        A = self._rows[:, None]
        if W.ndim == 3:
            return np.asarray(np.matmul((A * W[..., None]).swapaxes(-1, -2), A))
        k, batch, m, columns = W.shape
        d = A.shape[-1]
        weighted = (A[..., None] * W[..., None, :]).reshape(k, batch, m, d * columns)
        products = np.matmul(A.swapaxes(-1, -2), weighted)
        return np.asarray(products).reshape(k, batch, d, d, columns)

    def extremes(self, w: FloatArray, *, needs_smallest: bool) -> tuple[Floats, Floats]:
        """See `Features.extremes`."""
        _, m, d = self.shape
        roots = np.sqrt(w)[..., None]
        B = np.asarray(self._rows * roots, dtype=np.float64)
        BT = B.swapaxes(-1, -2)
        spectra = np.maximum(np.linalg.eigvalsh(BT @ B if d <= m else B @ BT), 0.0)
        smallest = spectra[:, 0] if needs_smallest and d <= m else np.zeros(len(w))
        return _clear_roundoff(smallest, spectra[:, -1], d), spectra[:, -1]

    @property
    def matrix(self) -> Any:
        """See `Features.matrix`."""
        return self._rows[0]

    def scale(self, factors: FloatArray) -> None:
        """See `Features.scale`."""
        self._rows *= factors[:, None]

    def view(self, start: int, k: int, m: int) -> Dense:
        """See `Features.view`."""
        d = self.shape[2]
        return Dense(self._rows.reshape(-1, d)[start : start + k * m].reshape(k, m, d))

    def take(self, indices: IndexArray) -> Dense:
        """See `Features.take`."""
        return Dense(self._rows[0].take(indices, 0))

    def astype(self, dtype: DTypeLike) -> Dense:
        """See `Features.astype`."""
        return Dense(self._rows.astype(dtype))


@final
class Sparse(Features):
    """Rows in a CSR matrix (k m, d), rank by rank.

    For a product the ranks are blocks of one matrix (k m, k d). SciPy sums a row from left to right
    and a column from top to bottom in any matrix, so the result for a single rank is bitwise
    identical.
    """

    def __init__(self, rows: Any, k: int) -> None:
        self._rows = rows
        self.shape = (k, rows.shape[0] // k, rows.shape[1])

    def __reduce__(self) -> tuple[Any, ...]:
        return Sparse, (self._rows, self.shape[0])

    @cached_property
    def _blocks(self) -> Any:
        k, m, d = self.shape
        if k == 1:
            return self._rows
        rows = self._rows
        dtype = rows.indices.dtype if k * d <= np.iinfo(np.int32).max else np.int64
        shift = np.repeat(np.arange(k, dtype=dtype) * d, np.diff(rows.indptr[::m]))
        return _csr(rows.data, rows.indices + shift, rows.indptr, (k * m, k * d))

    @cached_property
    def _columns(self) -> Any:
        return self._blocks.T

    def times(self, X: FloatArray) -> FloatArray:
        """See `Features.times`."""
        return self._product(self._blocks, X, self.shape[1])

    def back(self, R: FloatArray) -> FloatArray:
        """See `Features.back`."""
        return self._product(self._columns, R, self.shape[2])

    def _product(self, blocks: Any, X: FloatArray, length: int) -> FloatArray:
        k, batch, _, *columns = X.shape
        if batch == 1:  # the case in every solver step; avoids a copy
            return np.asarray(blocks @ X.reshape(-1, *columns)).reshape(k, 1, length, *columns)
        result = np.empty((k, batch, length, *columns), dtype=X.dtype)
        for b in range(batch):
            flat = X[:, b].reshape(-1, *columns)
            result[:, b] = (blocks @ flat).reshape(k, length, *columns)
        return result

    def gram(self, W: FloatArray) -> FloatArray:
        """See `Features.gram`."""
        k, m, d = self.shape
        result = np.empty((k, W.shape[1], d, d, *W.shape[3:]), dtype=W.dtype)
        for j in range(k):
            A = self.view(j * m, 1, m)._rows
            for index in np.ndindex(W.shape[1], *W.shape[3:]):
                b, c = index[0], index[1:]
                result[(j, b, slice(None), slice(None), *c)] = (
                    A.T @ scale_rows(A, W[(j, b, slice(None), *c)])
                ).toarray()
        return result

    def extremes(self, w: FloatArray, *, needs_smallest: bool) -> tuple[Floats, Floats]:
        """See `Features.extremes`."""
        k, m, d = self.shape
        smallest, largest = np.zeros((2, k))
        for j, root in enumerate(np.sqrt(w, dtype=np.float64)):
            B = scale_rows(self.view(j * m, 1, m)._rows, root)
            largest[j] = _largest(B)
            if needs_smallest and d <= min(m, LARGEST):
                smallest[j] = np.linalg.eigvalsh((B.T @ B).toarray())[0]
        return _clear_roundoff(smallest, largest, d), largest

    @property
    def matrix(self) -> Any:
        """See `Features.matrix`."""
        return self._rows

    def scale(self, factors: FloatArray) -> None:
        """See `Features.scale`."""
        self._rows = scale_rows(self._rows, factors)

    def view(self, start: int, k: int, m: int) -> Sparse:
        """See `Features.view`."""
        rows = self._rows
        indptr = rows.indptr[start : start + k * m + 1]
        segment = slice(indptr[0], indptr[-1])
        # SciPy would copy a small view of a large array.
        data, indices = (np.asarray(memoryview(a[segment])) for a in (rows.data, rows.indices))
        return Sparse(_csr(data, indices, indptr - indptr[0], (k * m, self.shape[2])), k)

    def take(self, indices: IndexArray) -> Sparse:
        """See `Features.take`."""
        return Sparse(self._rows[indices.ravel()], len(indices))

    def pad(self, shards: list[slice], m: int) -> Sparse:
        """Return some ranges of rows as ranks with m rows each, filled up with zeros."""
        parts = [self._rows[shard_indices] for shard_indices in shards]
        for part in parts:
            part.resize((m, self.shape[2]))
        rows = sparse.vstack(parts, format="csr")
        dtype = self._rows.indptr.dtype
        indices, indptr = rows.indices.astype(dtype), rows.indptr.astype(dtype)
        return Sparse(_csr(rows.data, indices, indptr, rows.shape), len(shards))

    def astype(self, dtype: DTypeLike) -> Sparse:
        """See `Features.astype`."""
        return Sparse(_with_data(self._rows, self._rows.data.astype(dtype)), self.shape[0])


@final
class ScoredOnce:
    """Features that compute :math:`A x` once, for a value and a gradient at the same x."""

    def __init__(self, A: Features) -> None:
        self.shape, self.back = A.shape, A.back
        self._times = A.times
        self._scores: FloatArray | None = None

    def times(self, X: FloatArray) -> FloatArray:
        """Return a copy of the scores at the X of the first call."""
        if self._scores is None:
            self._scores = self._times(X)
        return self._scores.copy()


def _clear_roundoff(lowest: Floats, largest: Floats, dim: int) -> Floats:
    """Return the smallest eigenvalues, set to 0 where they are within rounding error of 0."""
    return np.where(lowest <= np.finfo(np.float64).eps * dim * largest, 0.0, lowest)


def _csr(data: Any, indices: Any, indptr: Any, shape: tuple[int, int]) -> Any:
    return sparse.csr_array((data, indices, indptr), shape=shape)


def _with_data(rows: Any, data: Any) -> Any:
    return _csr(data, rows.indices, rows.indptr, rows.shape)


def scale_rows(rows: Any, factors: FloatArray) -> Any:
    """Return an array or a CSR matrix (m, d) with each row multiplied by its factor (m,).

    Example:
        >>> scale_rows(np.ones((2, 1)), np.array([2.0, 3.0])).tolist()
        [[2.0], [3.0]]
    """
    if isinstance(rows, np.ndarray):
        return rows * factors[:, None]
    return _with_data(rows, rows.data * np.repeat(factors, np.diff(rows.indptr)))


def _largest(A: Any) -> float:
    r"""Return the largest eigenvalue of :math:`A^\top A`."""
    A = A[np.diff(A.indptr) > 0]
    scale = float(A.data @ A.data)
    if scale == 0.0:
        return 0.0
    left, right = (A, A.T) if A.shape[0] <= A.shape[1] else (A.T, A)
    if left.shape[0] <= _SMALL:
        return float(np.linalg.eigvalsh((left @ right).toarray())[-1])
    # Scaled by the sum of all eigenvalues, because Lanczos treats tiny values as zero.
    operator, size = (lambda v: left @ (right @ v) / scale), left.shape[0]
    eigenvalue = lanczos(operator, size, restarts=300)
    if eigenvalue is None:  # Many eigenvalues are close to the largest: accept fewer digits.
        eigenvalue = lanczos(operator, size, restarts=300, tol=1e-6)
    return scale if eigenvalue is None else scale * eigenvalue
