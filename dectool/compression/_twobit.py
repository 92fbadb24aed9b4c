"""Two-bit quantization: a sign and one of two magnitudes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

import numpy as np

from dectool._utils._types import Array
from dectool.compression import _norms
from dectool.compression._compressor import Compressor
from dectool.compression._formats import raw, unraw, working
from dectool.compression._packing import pack, packed_size, padding_is_zero, unpack
from dectool.compression._random_source import RandomSource


@final
@dataclass(frozen=True)
class TwoBit(Compressor):
    r"""Sends the sign of each element, and whether its magnitude is large or small.

    .. math:: C(x)_j = a\,\mathrm{sign}(x_j) \text{ if } |x_j| \le \mu, \text{ else }
       b\,\mathrm{sign}(x_j), \qquad \mu = \|x\|_1 / d

    where a and b are the mean magnitudes of the small and of the large elements, so the total
    squared error is at most that of :class:`ScaledSign`. Biased; needs :class:`ErrorFeedback` to
    converge.

    Wire format, 2 f + ceil(d/4) bytes:

    * 0 .. 2 f - 1: a and b, little-endian, float32 (f = 4), or float64 (f = 8) for float64,
    * 2 f ..: two bits per element, packed least significant bit first: 1 if it is negative,
      plus 2 if it is large. Padding bits are 0.

    If x contains infinity or NaN, all of C(x) is NaN.

    Example:
        >>> c = TwoBit()
        >>> c.decompress(c.compress(np.array([1.0, -2.0, 6.0, -10.0]))), c.wire_bytes(1000)
        (array([ 1.5, -1.5,  8. , -8. ]), 258)
    """

    def contraction(self, count: int) -> float:
        """Return 1/d, which an x with a single nonzero element nearly attains for large d."""
        return 1.0 / max(1, count)

    def bound(self, x: Array) -> Array:
        """Return the distance of each magnitude from its quantized value."""
        rows = np.abs(x.reshape(-1, x.shape[-1]))
        large, scales = self._levels(rows)
        levels = np.where(large, scales[:, 1:], scales[:, :1])
        errors = np.abs(rows - levels)
        return np.reshape(errors, x.shape)

    def _levels(self, size: Array) -> tuple[Array, Array]:
        """Return which magnitudes are large, and the means of the small and large ones, (n, 2)."""
        large = size > _norms.mean_abs(size)
        many = large.sum(axis=1, keepdims=True)
        kinds = ((~large, size.shape[1] - many), (large, many))
        means = [
            np.where(which, size, 0).mean(axis=1, keepdims=True, dtype=np.float64)
            * (size.shape[1] / np.maximum(count, 1))
            for which, count in kinds
        ]
        return large, np.concatenate(means, axis=1).astype(size.dtype)

    def _size(self, count: int, dtype: str) -> int:
        return 2 * working(dtype).itemsize + packed_size(count, 2)

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array:
        large, scales = self._levels(np.abs(rows))
        scales[~np.isfinite(rows).all(axis=1)] = np.nan
        codes = (rows < 0).astype(np.uint8) + 2 * large.astype(np.uint8)
        return np.concatenate([raw(scales), pack(codes, 2)], axis=1)

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        head = 2 * working(dtype).itemsize
        scales = unraw(data[:, :head], working(dtype))
        codes = unpack(data[:, head:], count, 2)
        size = np.where(codes >= 2, scales[:, 1:], scales[:, :1])
        return np.where(codes % 2, -size, size)

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        head = 2 * working(dtype).itemsize
        for scale in unraw(row[:head], working(dtype)):
            if scale < 0 or scale == np.inf:
                return f"a scale is {scale}"
        return "" if padding_is_zero(row, count, 2) else "a bit is set after the last code"
