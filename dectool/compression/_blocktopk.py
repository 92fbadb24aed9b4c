"""Block-wise top-k sparsification."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

import numpy as np

from dectool._kernels import largest_places
from dectool._utils._checks import check_int
from dectool._utils._types import Array
from dectool.compression._packing import pack, packed_size, padding_is_zero, unpack
from dectool.compression._random_source import RandomSource
from dectool.compression._sparsifier import Rows, Sparsifier


@final
@dataclass(frozen=True)
class BlockTopK(Sparsifier):
    r"""Keeps the k largest-magnitude elements of each block of b; ties go to the lowest index.

    Every layer keeps a fraction of its elements, even if magnitudes differ between layers, and
    indices are short: 12 bits in a block of 4096, where :class:`TopK` needs 24 for a large model.
    With c the smallest fraction kept in any block, :math:`\|C(x) - x\|^2 \le (1 - c)\,\|x\|^2`.
    Biased; needs a stateful wrapper such as :class:`ErrorFeedback` to converge.

    Wire format, for m kept elements, ceil(p m / 8) + i m bytes:

    * 0 ..: the index of each within its block in p = ceil(log2 b) bits, ascending, packed least
      significant bit first; the last byte is zero-padded,
    * then the values in the same order, in the dtype of x, which has i bytes.

    The last block may be shorter, and then keeps k or all of its elements. NaN counts as the
    largest, infinity as the next, and both are sent unchanged.

    Args:
        k: Number of elements kept per block.
        block: Block size b, at most 65536.

    Example:
        >>> c = BlockTopK(1, block=2)
        >>> c.decompress(c.compress(np.array([1.0, -5.0, 0.2, 0.1])))
        array([ 0. , -5. ,  0.2,  0. ])
        >>> BlockTopK(64).wire_bytes(1_000_000)
        86240

    References:
        A. Sarfi, B. Thérien, J. Lidin & E. Belilovsky, Communication efficient LLM pre-training
        with SparseLoCo, 2025, arXiv:2508.15706.
    """

    k: int = 64
    block: int = 4096

    def __post_init__(self) -> None:
        """Check the parameters."""
        check_int("BlockTopK: k", self.k, 1)
        check_int("BlockTopK: block", self.block, self.k, 65536)

    def contraction(self, count: int) -> float:
        """Return the smallest fraction kept in any block."""
        return min(1.0, self.k / min(self.block, max(1, count)))

    def bound(self, x: Array) -> Array:
        """Return the magnitude of each element, which is either kept or dropped."""
        return np.abs(x)

    def kept(self, count: int) -> int:
        """Return the number of kept elements: k per block, at most k for a shorter last one."""
        return count // self.block * self.k + min(self.k, count % self.block)

    def _bits(self, count: int) -> int:
        return max(1, (min(self.block, count) - 1).bit_length())

    def head_size(self, count: int, many: int) -> int:
        """Return the size of the indices [byte]."""
        return packed_size(many, self._bits(count))

    def _starts(self, count: int) -> Array:
        """Return the start index of the block of each kept element."""
        full, rest = divmod(count, self.block)
        many = [self.k] * full + [min(self.k, rest)]
        return np.repeat(np.arange(full + 1) * self.block, many)

    def decode_indices(self, head: Array, count: int, many: int) -> Array:
        """Decode the indices from the headers."""
        return self._starts(count) + unpack(head, many, self._bits(count)).astype(np.int64)

    def choose(self, rows: Array, draw: RandomSource) -> tuple[Rows, Rows]:
        """Return the indices of the largest magnitudes of each block."""
        n, count = rows.shape
        full = count // self.block * self.block
        blocks = np.ascontiguousarray(rows[:, :full]).reshape(-1, self.block)
        last = np.ascontiguousarray(rows[:, full:])
        within = [
            largest_places(blocks, self.k).reshape(n, -1),
            largest_places(last, min(self.k, count - full)),
        ]
        codes = np.concatenate(within, axis=1)
        return pack(codes.astype(np.uint16), self._bits(count)), codes + self._starts(count)

    def header_error(self, head: Array, count: int, many: int) -> str:
        """Return an error message for invalid padding or indices, or an empty string."""
        if not many:
            return ""
        if not padding_is_zero(head, many, self._bits(count)):
            return "a bit is set after the last position"
        found = self.decode_indices(head[None], count, many)[0]
        if found[-1] >= count:
            return f"index {found[-1]} is out of range for {count} elements"
        return "" if (np.diff(found) > 0).all() else "the indices are not ascending"
