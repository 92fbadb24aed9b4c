"""Sign compression with one scale."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from dectool._kernels import pack_signs, unpack_signs
from dectool._utils._types import Array
from dectool.compression import _norms
from dectool.compression._compressor import Compressor
from dectool.compression._formats import raw, unraw, working
from dectool.compression._kernel_info import KernelInfo
from dectool.compression._packing import packed_size, padding_is_zero
from dectool.compression._random_source import RandomSource


@final
@dataclass(frozen=True)
class ScaledSign(Compressor):
    r"""Sends the sign of each element and one scale, the mean absolute value.

    .. math:: C(x) = \frac{\|x\|_1}{d}\,\mathrm{sign}(x)

    where sign(0) is 1, so that :math:`\|C(x) - x\|^2 = \|x\|^2 - \|x\|_1^2 / d` for every x.
    Biased; needs :class:`ErrorFeedback` to converge.

    Wire format, f + ceil(d/8) bytes:

    * 0 .. f - 1: the scale, little-endian, float32 (f = 4), or float64 (f = 8) for float64,
    * f ..: one bit per element, 1 if it is negative; element j has bit j % 8, counted from
      the least significant, of byte f + j // 8. Padding bits are 0.

    If x contains infinity or NaN, all of C(x) is NaN.

    Example:
        >>> c = ScaledSign()
        >>> c.decompress(c.compress(np.array([1.0, -2.0, 6.0]))), c.wire_bytes(1000)
        (array([ 3., -3.,  3.]), 129)

    References:
        S. P. Karimireddy, Q. Rebjock, S. Stich & M. Jaggi, Error feedback fixes SignSGD, ICML
        2019, Algorithm 1.
    """

    word: ClassVar[str | None] = "sign"

    _kernel_info = KernelInfo("sign", traffic=(1.03, 1.03), launches=(2, 1))

    @property
    def device_dtypes(self) -> tuple[str, ...]:
        """Half and single precision."""
        return ("float16", "bfloat16", "float32")

    def contraction(self, count: int) -> float:
        """Return 1/d, which an x with a single nonzero element attains."""
        return 1.0 / max(1, count)

    def bound(self, x: Array) -> Array:
        """Return the error itself: the distance of each magnitude from their mean."""
        rows = x.reshape(-1, x.shape[-1])
        return np.reshape(np.abs(np.abs(rows) - _norms.mean_abs(rows)), x.shape)

    def _size(self, count: int, dtype: str) -> int:
        return working(dtype).itemsize + packed_size(count, 1)

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array:
        head, unit = working(dtype).itemsize, _norms.units(rows)
        out, total = pack_signs(rows, unit, head)
        out[:, :head] = raw(_norms.mean_of(total, unit, rows))
        return out

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        return unpack_signs(data, count, working(dtype).name)

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        kind = working(dtype)
        scale = float(unraw(row[: kind.itemsize], kind)[0])
        if scale < 0 or scale == np.inf:
            return f"the scale is {scale}"
        return "" if padding_is_zero(row, count, 1) else "a bit is set after the last sign"
