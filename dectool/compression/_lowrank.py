"""Low-rank factors of a matrix, by one step of the power method, as in PowerSGD."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._utils._checks import check_int
from dectool._utils._types import Array
from dectool.compression import _norms
from dectool.compression._compressor import Compressor
from dectool.compression._formats import ITEMSIZE, LARGEST, from_bytes, to_bytes
from dectool.compression._random_source import RandomSource
from dectool.errors import ArgumentError, ArgumentTypeError


@final
@dataclass(frozen=True)
class LowRank(Compressor):
    r"""Approximation by a matrix of rank r: PowerSGD's compressor.

    .. math:: P = \mathrm{orth}(X Q_0), \quad Q = X^T P, \quad C(X) = P Q^T = P P^T X

    where :math:`Q_0` is drawn from the normal distribution. C is a projection, so the error is at
    most :math:`\|X\|`, and zero if X has rank r or less. With :class:`WarmStart`, :math:`Q_0` is
    the previous Q, so successive optimizer steps form a power iteration.

    A flat x of d elements is reshaped in row-major order to a matrix of ``shape``; by default to a
    nearly square one with ceil(√d) columns, padded with zeros. With :class:`PerTensor`, a tensor of
    two or more axes is a matrix with as many rows as its first axis.

    Wire format, (rows + columns) r i bytes, little-endian, in the dtype of x, which has i bytes:

    * 0 .. rows r i - 1: P in row-major order,
    * rows r i ..: Q in row-major order.

    Products use NumPy's linear algebra library, so results may differ between machines or thread
    counts, but are otherwise bitwise identical across backends. If x contains infinity or NaN, all
    of C(x) is NaN; elements of Q that overflow become the largest finite number.

    Args:
        rank: r ≥ 1; limited to the smaller side of the matrix.
        shape: (rows, columns) of the matrix.

    Example:
        >>> c = LowRank(1, shape=(2, 3))
        >>> x = np.outer([1.0, 2.0], [3.0, 0.0, -1.0]).ravel()
        >>> np.allclose(c.decompress(c.compress(x, np.random.default_rng(0))), x)
        True
        >>> LowRank(2).wire_bytes(1_000_000)
        16000

    References:
        T. Vogels, S. P. Karimireddy & M. Jaggi, PowerSGD, NeurIPS 2019, Algorithm 1.
    """

    rank: int
    shape: tuple[int, int] | None = None

    def __post_init__(self) -> None:
        """Check the parameters."""
        check_int("LowRank: rank", self.rank, 1)
        if self.shape is None:
            return
        shape: Any = self.shape
        if not isinstance(shape, tuple) or len(shape) != 2:
            raise ArgumentTypeError(
                f"LowRank(shape={self.shape!r}): shape must be (rows, columns), such as (64, 100)"
            )
        for extent in self.shape:
            check_int("LowRank: shape", extent, 1)

    @property
    def uses_rng(self) -> bool:
        """Always true."""
        return True

    def matrix_shape(self, count: int) -> tuple[int, int]:
        """Return the shape (rows, columns) of the matrix for ``count`` elements.

        Raises:
            ArgumentError: ``shape`` has a different number of elements.
        """
        if self.shape is None:
            columns = math.isqrt(count - 1) + 1 if count else 0
            return (-(-count // columns) if count else 0), columns
        if self.shape[0] * self.shape[1] != count:
            raise ArgumentError(
                f"LowRank(shape={self.shape}): x has {count} elements, but the matrix has "
                f"{self.shape[0] * self.shape[1]}; omit shape, or pass lead=0 for a tensor"
            )
        return self.shape

    def for_tensor(self, shape: tuple[int, ...]) -> LowRank:
        """Return the compressor for a matrix with as many rows as the tensor's first axis."""
        if self.shape is not None or len(shape) < 2 or 0 in shape:
            return self
        return LowRank(self.rank, (shape[0], math.prod(shape[1:])))

    def rank_of(self, count: int) -> int:
        """Return the rank, limited to the smaller side of the matrix."""
        return min(self.rank, *self.matrix_shape(count))

    def contraction(self, count: int) -> float:
        """Return r / min(rows, columns).

        Directions of larger singular values are captured with at least the probability of smaller
        ones, and r of min(rows, columns) are captured in total. With WarmStart no such bound holds.
        """
        return self.rank_of(count) / max(1, min(self.matrix_shape(count)))

    def bound(self, x: Array) -> Array:
        """Return the norm of x."""
        rows = x.reshape(-1, x.shape[-1]).astype(np.float64)
        return _norms.norm(rows).reshape(*x.shape[:-1], 1)

    def matrices(self, rows: Array) -> Array:
        """Return vectors (n, d) as matrices (n, rows, columns)."""
        n, count = rows.shape
        high, wide = self.matrix_shape(count)
        if high * wide != count:
            rows = np.concatenate([rows, np.zeros((n, high * wide - count), rows.dtype)], axis=1)
        return rows.reshape(n, high, wide)

    def start(self, count: int, draw: RandomSource, kind: np.dtype[Any]) -> Array:
        """Draw initial right factors, shape (n, columns, r)."""
        wide, rank = self.matrix_shape(count)[1], self.rank_of(count)
        return draw.normal(wide * rank).reshape(-1, wide, rank).astype(kind)

    def factor(self, x: Array, right: Array) -> tuple[Array, Array]:
        """Return P and Q of one matrix, given the initial right factor."""
        largest = float(np.abs(x).max())
        if not math.isfinite(largest):
            nan = x.dtype.type(np.nan)
            return np.full((len(x), right.shape[1]), nan), np.full_like(right, nan)
        if largest == 0 or 2.0**-60 < largest < 2.0**60:
            left = orthonormal(x @ right)
            return left, x.T @ left
        # Scale by a power of two, which is exact, so that products neither overflow nor underflow.
        exponent = math.frexp(largest)[1]
        scaled = np.ldexp(x, -exponent)
        left = orthonormal(scaled @ right)
        return left, np.ldexp(scaled.T @ left, exponent)

    def pack(self, left: Array, right: Array, dtype: str) -> Array:
        """Return the payload bytes of one matrix's factors."""
        most = LARGEST.get(dtype, float(np.finfo(right.dtype).max))
        bounded = np.clip(right, -most, most)
        return np.concatenate([to_bytes(left.ravel(), dtype), to_bytes(bounded.ravel(), dtype)])

    def unpack(self, data: Array, count: int, dtype: str) -> tuple[Array, Array]:
        """Decode the factors, shapes (n, rows, r) and (n, columns, r)."""
        high, wide = self.matrix_shape(count)
        rank = self.rank_of(count)
        numbers = from_bytes(data, dtype)
        left = numbers[:, : high * rank].reshape(-1, high, rank)
        return left, numbers[:, high * rank :].reshape(-1, wide, rank)

    def _size(self, count: int, dtype: str) -> int:
        return sum(self.matrix_shape(count)) * self.rank_of(count) * ITEMSIZE[dtype]

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array:
        starts = self.start(rows.shape[1], draw, rows.dtype)
        return self.encode_from(rows, starts, dtype)[0]

    def encode_from(self, rows: Array, starts: Array, dtype: str) -> tuple[Array, Array]:
        """Return the bytes and right factors of vectors (n, d), given initial right factors."""
        factors = [
            self.factor(x, right) for x, right in zip(self.matrices(rows), starts, strict=True)
        ]
        data = np.stack([self.pack(left, right, dtype) for left, right in factors])
        return data, np.stack([right for _, right in factors])

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        left, right = self.unpack(data, count, dtype)
        products = [p @ q.T for p, q in zip(left, right, strict=True)]
        return np.stack([product.reshape(-1)[:count] for product in products])


def orthonormal(matrix: Array) -> Array:
    """Return orthonormal columns with the same span, by Gram-Schmidt with reorthogonalization.

    A column that depends linearly on earlier ones becomes zero.

    Example:
        >>> orthonormal(np.array([[3.0, 0.0], [4.0, 0.0]]))
        array([[0.6, 0. ], [0.8, 0. ]])
    """
    columns = matrix.T.astype(np.float64)
    tiny = 32 * np.finfo(matrix.dtype).eps
    for index, column in enumerate(columns):
        largest = np.abs(column).max() if column.size else 0.0
        if not largest > 0:
            continue
        column /= largest
        before = math.sqrt(float(column @ column))
        for _ in range(2):
            for other in columns[:index]:
                column -= float(other @ column) * other
        after = math.sqrt(float(column @ column))
        column *= 0.0 if after <= tiny * before else 1.0 / after
    return columns.T.astype(matrix.dtype)
