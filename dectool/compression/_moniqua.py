"""Moniqua's quantizer: sends values modulo a range, which the receiver unwraps."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from dectool._utils._checks import check_int, check_real
from dectool._utils._types import Array
from dectool.compression._compressor import Compressor
from dectool.compression._formats import tiles, working
from dectool.compression._packing import pack_into, packed_size, padding_is_zero, unpack_from
from dectool.compression._random_source import RandomSource
from dectool.errors import ArgumentError

_FAR = 2.0**40


@final
@dataclass(frozen=True)
class Moniqua(Compressor):
    r"""Quantizes x modulo a range; the receiver recovers x using its own nearby vector y.

    .. math:: c_j = \mathrm{round}(2^b x_j / B) \bmod 2^b, \qquad
       C(x)_j = y_j + B\,\Big(\frac{c_j}{2^b} - \frac{y_j}{B}\Big)_{[-1/2, 1/2)}, \qquad
       B = \frac{2\theta}{1 - 2\delta}

    where the subscript maps a value modulo 1 into that interval, and δ is the rounding error:
    :math:`2^{-b-1}` to nearest, :math:`2^{-b}` if stochastic. If :math:`|x_j - y_j| < \theta` then
    :math:`|C(x)_j - x_j| \le \delta B`, and no scale, norm or state is sent or stored. If an
    element is farther away, the result is off by a multiple of B, which cannot be detected: θ must
    be known.

    Wire format, ceil(b d / 8) bytes: code j has bits b j to b j + b - 1 of the stream, of which bit
    t is bit t % 8, counted from the least significant, of byte t // 8. All arithmetic is in
    float64. Infinity and NaN have no code and raise an error, as do values above 2^40 B, whose
    remainder would lose too many digits.

    Args:
        theta: θ > 0, a bound on the distance in each coordinate.
        bits: b, from 1 (2 if stochastic) to 16.
        stochastic: Whether to round up or down at random, without bias.

    Example:
        >>> c = Moniqua(theta=0.5)
        >>> x, y = np.array([100.3, -7.0]), np.array([100.0, -6.6])
        >>> c.decompress(c.compress(x), reference=y).round(2), c.wire_bytes(2)
        (array([100.3,  -7. ]), 2)

    References:
        Y. Lu & C. De Sa, Moniqua: Modulo quantized communication in decentralized SGD, ICML
        2020, Algorithm 1 and Lemma 1.
    """

    theta: float
    bits: int = 8
    stochastic: bool = False

    needs_reference: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the parameters."""
        check_real("Moniqua: theta", self.theta, above=0)
        check_int("Moniqua: bits", self.bits, 1)
        if self.bits > 16 or self.rounding >= 0.5:
            least = 2 if self.stochastic else 1
            raise ArgumentError(f"Moniqua(bits={self.bits}): bits must be from {least} to 16")

    @property
    def uses_rng(self) -> bool:
        """Whether rounding is stochastic."""
        return self.stochastic

    @property
    def rounding(self) -> float:
        """The δ of the paper: the rounding error relative to the range."""
        return 2.0 ** -(self.bits + (not self.stochastic))

    @property
    def range(self) -> float:
        """The range B."""
        return 2.0 * self.theta / (1.0 - 2.0 * self.rounding)

    @property
    def error(self) -> float:
        """Largest error of an element, δ B."""
        return self.rounding * self.range

    def bound(self, x: Array) -> Array:
        """Return δ B, which holds if the reference is within θ of x."""
        return np.full((*x.shape[:-1], 1), self.error)

    def _size(self, count: int, dtype: str) -> int:
        return packed_size(count, self.bits)

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array:
        n, count = rows.shape
        self._check_range(rows)
        out = np.empty((n, packed_size(count, self.bits)), np.uint8)
        if self.stochastic:
            for r, c, u in draw.uniform(count, rows.dtype):
                pack_into(out, r, c, self._quantize(rows[r, c], u), self.bits)
        else:
            for r, c in tiles(n, count):
                pack_into(out, r, c, self._quantize(rows[r, c], None), self.bits)
        return out

    def _quantize(self, x: Array, uniform: Array | None) -> Array:
        part = x.astype(np.float64)
        part /= self.range
        part -= np.floor(part)
        part *= 1 << self.bits
        level = np.rint(part) if uniform is None else np.floor(part)
        if uniform is not None:
            level += uniform < part - level
        kept: Array = level.astype(np.uint32) & np.uint32((1 << self.bits) - 1)
        return kept.astype(np.uint16)

    def _check_range(self, rows: Array) -> None:
        most = _FAR * self.range
        for r, c in tiles(*rows.shape):
            # The negated comparison also catches NaN.
            wrong = np.argwhere(~(np.abs(rows[r, c]) <= most))
            if len(wrong):
                row, column = wrong[0] + [r.start, c.start]
                raise ArgumentError(
                    f"Moniqua: x has {rows[row, column]} at position {column} of row {row}, which "
                    f"cannot be encoded modulo {self.range:.3g}; check the iteration for "
                    "divergence, or choose a larger theta"
                )

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        if reference is None:
            raise ArgumentError("Moniqua: decompress(payload, reference) needs the reference")
        out = np.empty((len(data), count), working(dtype))
        for r, c in tiles(len(data), count):
            near = reference[r, c].astype(np.float64)
            apart = unpack_from(data, r, c, self.bits) * 2.0**-self.bits - near / self.range
            apart -= np.floor(apart + 0.5)
            out[r, c] = near + self.range * apart
        return out

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        good = padding_is_zero(row, count, self.bits)
        return "" if good else "a bit is set after the last code"
