"""Min-max quantization to 8 bits, with the wire format of BAGUA."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

import numpy as np

from dectool._kernels import (
    minmax8_decode,
    minmax8_encode,
    minmax8_parts,
    minmax8_size,
    minmax8_steps,
)
from dectool._utils._checks import check_int
from dectool._utils._types import Array
from dectool.compression._compressor import Compressor
from dectool.compression._formats import ITEMSIZE, from_bytes
from dectool.compression._kernel_info import KernelInfo
from dectool.compression._random_source import RandomSource


@final
@dataclass(frozen=True)
class MinMax8(Compressor):
    r"""Quantizes to 256 levels between minimum and maximum; BAGUA's MinMaxUInt8.

    .. math:: s = 255 / (\max x - \min x + \epsilon), \quad u = \mathrm{rint}(s \max x), \quad
       c_j = \min(\mathrm{rint}(s x_j), u) - (u - 255), \quad C(x)_j = (c_j + u - 255) / s

    with ε = 1e-7, in float32 (float64 for float64), each operation rounded separately. The
    error is at most half a step, :math:`(\max x - \min x + \epsilon) / 510`. Deterministic and
    biased.

    Wire format, for each chunk of b elements, 32 + b bytes, rounded up to a multiple of 32:

    ========  =====================================================
    bytes
    ========  =====================================================
    0         minimum, in the dtype of x, little-endian
    i         maximum (i = bytes per element: 4 for float32)
    2i .. 31  zeros (BAGUA leaves them unwritten; they are not read)
    32 ..     b codes of one byte
    ..        zeros up to a multiple of 32
    ========  =====================================================

    The codes equal BAGUA's for any finite range of at least 1e-7. Where BAGUA's arithmetic fails,
    the codes differ but the format is the same:

    * Codes are clipped to 0 and 255: if min = -max the smallest code can be -1, and if the range is
      small compared to the values the largest can be 256, which BAGUA wraps to 0.
    * A chunk of equal values is restored exactly.
    * For a range below 1e-7, ε is the range itself, so at least 128 levels are always used.
    * A range that under- or overflows is scaled by a power of two first.
    * A chunk with infinity or NaN has NaN for minimum and maximum, and is restored as all NaN.

    Args:
        block: Elements per chunk; the last may be shorter. Default: a single chunk.

    Example:
        >>> c = MinMax8()
        >>> p = c.compress(np.array([0.0, 0.25, 0.5, 1.0], np.float32))
        >>> p.data[0, 32:36]
        array([  0,  64, 127, 255], dtype=uint8)
        >>> c.decompress(p)
        array([0. , 0.25098, 0.498039, 1. ], dtype=float32)

    References:
        S. Gan et al., BAGUA: Scaling up distributed learning with system relaxations, PVLDB
        15(4), 2021; the kernels of its repository at version 0.9.2.
    """

    block: int | None = None

    # Compression reads x twice: for its range, and for the codes.
    _kernel_info = KernelInfo("minmax8", traffic=(2.25, 1.25), launches=(3, 1))

    def __post_init__(self) -> None:
        """Check the block."""
        if self.block is not None:
            check_int("MinMax8: block", self.block, 1)

    @property
    def device_dtypes(self) -> tuple[str, ...]:
        """All precisions."""
        return ("float16", "bfloat16", "float32", "float64")

    def contraction(self, count: int) -> float | None:
        """Return 1 - 2b/255² for chunks of b elements, which holds for any range."""
        delta = 1.0 - 2.0 * min(count, self.block or count) / 255.0**2
        return delta if delta > 0 else None

    def bound(self, x: Array) -> Array:
        """Return half a step of each element's chunk."""
        rows = x.reshape(-1, x.shape[-1])
        out = np.zeros(rows.shape)
        for start, stop, length in minmax8_parts(x.shape[-1], self._length(x.shape[-1])):
            part = rows[:, start:stop].reshape(-1, length)
            half = minmax8_steps(part) / 2
            out[:, start:stop] = np.broadcast_to(half, part.shape).reshape(len(rows), -1)
        return out.reshape(x.shape)

    def _length(self, count: int) -> int:
        """Return the number of elements in a full chunk."""
        return min(self.block or count, count)

    def _size(self, count: int, dtype: str) -> int:
        return minmax8_size(count, self._length(count))

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array:
        return minmax8_encode(rows, self._length(rows.shape[1]), dtype)

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        return minmax8_decode(data, count, self._length(count), dtype)

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        at, size, block = 0, 2 * ITEMSIZE[dtype], self._length(count)
        for start, stop, length in minmax8_parts(count, block):
            chunks = (stop - start) // length
            stride = minmax8_size(length, length)
            sent = row[at : at + chunks * stride].reshape(chunks, stride)
            at += chunks * stride
            low, high = from_bytes(sent[:, :size], dtype).T
            finite = np.isfinite(low) & np.isfinite(high)
            good = (np.isnan(low) & np.isnan(high)) | (finite & (low <= high))
            for chunk in np.flatnonzero(~good)[:1]:
                return f"a chunk has minimum {low[chunk]} and maximum {high[chunk]}"
        return ""
