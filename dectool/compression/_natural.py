"""Natural compression: stochastic rounding to powers of two."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._utils._types import Array
from dectool.compression._compressor import Compressor
from dectool.compression._formats import tiles, working
from dectool.compression._packing import pack_into, packed_size, padding_is_zero, unpack_from
from dectool.compression._random_source import RandomSource


@final
@dataclass(frozen=True)
class Natural(Compressor):
    r"""Natural compression: stochastically rounds each element to an adjacent power of two.

    .. math:: C(x)_j = \mathrm{sign}(x_j)\,2^{e} \text{ or } \mathrm{sign}(x_j)\,2^{e+1},
       \qquad 2^e \le |x_j| < 2^{e+1}

    The larger one is chosen with probability :math:`|x_j| / 2^e - 1`, which is exact: a uniform
    integer with as many bits as the mantissa is added to it, and the carry decides. Unbiased, with
    variance 1/8. Subnormal values are rounded to zero or the smallest normal number, still without
    bias but with a higher variance. Values above the largest power of two of their dtype are
    clipped to it.

    Wire format, d + ceil(d/8) bytes, or d + ceil(d/2) for float64:

    * 0 .. d - 1: the low 8 bits of each element's IEEE 754 exponent field,
    * d ..: each element's sign, 1 if negative; for float64 4 bits, the 3 high bits of the exponent
      field and above them the sign; packed least significant bit first.

    A negative sign with exponent zero means NaN.

    Infinity stays infinity, NaN stays NaN; -0 becomes +0.

    Example:
        >>> c = Natural()
        >>> c.decompress(c.compress(np.array([4.0, -0.5, 0.0]), np.random.default_rng(0)))
        array([ 4. , -0.5,  0. ])
        >>> c.wire_bytes(1000), c.variance(1000)
        (1125, 0.125)

    References:
        S. Horváth et al., Natural compression for distributed deep learning, MSML 2022,
        Definition 1 and Theorem 1.
    """

    @property
    def uses_rng(self) -> bool:
        """Always true."""
        return True

    @property
    def unbiased(self) -> bool:
        """Always true."""
        return True

    def variance(self, count: int) -> float:
        """Return 1/8."""
        return 0.125

    def bound(self, x: Array) -> Array:
        """Return the magnitude of each element, but at least the smallest normal number."""
        size = np.abs(x)
        tiny = np.finfo(x.dtype).smallest_normal
        return np.where((size > 0) & (size < tiny), tiny, size)

    def _size(self, count: int, dtype: str) -> int:
        return count + packed_size(count, 4 if dtype == "float64" else 1)

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array:
        n, count = rows.shape
        high = 4 if dtype == "float64" else 1
        out = np.empty((n, self._size(count, dtype)), np.uint8)
        for r, c, u in draw.uniform(count, rows.dtype):
            codes = encode_powers(np.ascontiguousarray(rows[r, c]), u, _max_exponent(dtype))
            out[r, c] = codes & 0xFF
            pack_into(out[:, count:], r, c, codes >> 8, high)
        return out

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        out = np.empty((len(data), count), working(dtype))
        for r, c in tiles(len(data), count):
            high = unpack_from(data[:, count:], r, c, 4 if dtype == "float64" else 1)
            codes = data[r, c].astype(np.uint16) | (high.astype(np.uint16) << np.uint16(8))
            out[r, c] = decode_powers(codes, out.dtype)
        return out

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        good = padding_is_zero(row, count, 4 if dtype == "float64" else 1)
        return "" if good else "a bit is set after the last element"


def _layout(kind: np.dtype[Any]) -> tuple[np.dtype[Any], int, int]:
    """Return a float's unsigned type, and the numbers of mantissa and exponent bits."""
    return (np.dtype("<u8"), 52, 11) if kind.itemsize == 8 else (np.dtype("<u4"), 23, 8)


def _max_exponent(dtype: str) -> int:
    """Return the exponent field of the largest power of two of a dtype."""
    return {"float64": 2046, "float16": 127 + 15}.get(dtype, 254)


def encode_powers(x: Array, uniform: Array, most: int) -> Array:
    """Stochastically round each element to a power of two; return sign and exponent (uint16).

    Only the first 23 (float64: 52) fractional bits of ``uniform`` are used, so the probability is
    exact. A negative sign with exponent zero means NaN.
    """
    kind, mantissa, width = _layout(x.dtype)
    bits = x.view(kind)
    drawn = (uniform * x.dtype.type(2.0**mantissa)).astype(kind)
    sign = bits >> kind.type(mantissa + width)
    size = bits & kind.type((1 << (mantissa + width)) - 1)
    special = (1 << width) - 1
    exponent = np.minimum((size + drawn) >> kind.type(mantissa), kind.type(most))
    infinite = kind.type(special << mantissa)
    exponent = np.where(size >= infinite, kind.type(special), exponent)
    code: Array = (exponent | (sign << kind.type(width))).astype(np.uint16)
    code[exponent == 0] = 0
    code[size > infinite] = 1 << width
    return code


def decode_powers(codes: Array, kind: np.dtype[Any]) -> Array:
    """Decode the codes of :func:`encode_powers`."""
    word, mantissa, width = _layout(kind)
    values: Array = (codes.astype(word) << word.type(mantissa)).view(kind)
    values[codes == 1 << width] = np.nan
    return values
