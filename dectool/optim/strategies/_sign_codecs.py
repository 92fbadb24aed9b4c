"""The arithmetic of :class:`SignMean`: in cache-sized pieces for CPUs, and fused for GPUs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Protocol, final

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from dectool._training._torch_compat import copy_all, foreach
from dectool.optim._params._chunks import pieces
from dectool.optim._pipeline._codecs import pack


class SignCodec(Protocol):
    """The three phases of the mean for t tensors, whose signs take b bytes for each of n ranks.

    Attributes:
        values: The tensors z.
        block_bytes: b.
    """

    values: list[Tensor]
    block_bytes: int

    def compress(self) -> tuple[Tensor, Tensor]:
        """Return the signs (n, b) and scales (t,) of z, and replace z by its error."""

    def reduce(self, signs: Tensor, scales: Tensor) -> tuple[Tensor, Tensor]:
        """Add terms (n, b) with scales (n, t) to a copy y of e; return y's signs and L1 norms."""

    def decompress(self, signs: Tensor, norms: Tensor) -> None:
        """Write the mean and the next e, given the signs (n, b) and norms (t,) of the whole y."""


@final
class TensorSigns:
    """The :class:`SignCodec` of one tensor z, with its block of e and the memory of its mean."""

    def __init__(self, n: int, z: Tensor, e: Tensor, out: Tensor) -> None:
        self.values = [z]
        self.block_bytes = count_block_bytes(z, n)
        self._n = n
        self._e = e
        self._out = out

    def compress(self) -> tuple[Tensor, Tensor]:
        (z,) = self.values
        signs = _pack_signs(z, self._n * self.block_bytes)
        scale = _norm(z) / len(z)
        _subtract_signs(z, scale)
        return signs.view(self._n, -1), scale[None]

    def reduce(self, signs: Tensor, scales: Tensor) -> tuple[Tensor, Tensor]:
        self._y = y = self._e.clone()
        for row, scale in zip(signs, scales[:, 0], strict=True):
            for part, decoded in _unpack(row, scale, y):
                part.add_(decoded)
        return _pack_signs(y, self.block_bytes), _norm(y)[None]

    def decompress(self, signs: Tensor, norms: Tensor) -> None:
        scale = (norms[0] / len(self._out)).to(self._e.dtype)
        _subtract_signs(self._e.copy_(self._y), scale)
        for part, decoded in _unpack(signs.flatten(), scale, self._out):
            part.copy_(decoded)


@final
class FusedSigns:
    """The :class:`SignCodec` of tensors of one dtype, in a fixed number of operators.

    The tensors are padded to whole blocks, and joined to a matrix with a row for each byte.

    Args:
        n: Number of ranks.
        z: The values.
        e: This rank's block of each server error.
        out: Receive the means.
        constants: A cache for small tensors, whose upload waits for the GPU.
        in_order: Whether sums are taken in the CPU's order, with an operator for each.
    """

    def __init__(
        self,
        n: int,
        z: list[Tensor],
        e: list[Tensor],
        out: list[Tensor],
        constants: dict[Any, Any],
        *,
        in_order: bool,
    ) -> None:
        self.values = z
        self._widths = [count_block_bytes(x, n) for x in z]
        self.block_bytes = sum(self._widths)
        self._n = n
        self._e = e
        self._out = out
        self._in_order = in_order
        lengths = [x.numel() for x in z]
        key = "signs", n, z[0].dtype, *lengths
        if key not in constants:
            constants[key] = (
                z[0].new_tensor(
                    [lengths, self._widths, [n * w for w in self._widths]], dtype=torch.int64
                ),
                z[0].new_tensor([1 << bit for bit in range(8)], dtype=torch.uint8),
                z[0].new_zeros(8 * n),
            )
        (self._lengths, self._block_rows, self._rows), self._bits, self._zeros = constants[key]

    def compress(self) -> tuple[Tensor, Tensor]:
        scales = self._norms(self.values) / self._lengths
        z = self._join(self.values, self._n)
        signs = self._pack(z)
        z.sub_(torch.copysign(self._per_row(scales, self._n), z))
        copy_all(self.values, self._split(z, self.values, self._n))
        return self._by_block(signs), scales

    def reduce(self, signs: Tensor, scales: Tensor) -> tuple[Tensor, Tensor]:
        self._y = y = self._join(self._e, 1)
        terms = self._unpack(signs, self._per_row(scales, 1))
        for term in terms if self._in_order else [terms.sum(0)]:
            y.add_(term)
        return self._pack(y), self._norms(self._split(y, self._e, 1))

    def decompress(self, signs: Tensor, norms: Tensor) -> None:
        y = self._y
        scales = self._per_row((norms / self._lengths).to(y.dtype), 1)
        copy_all(self._e, self._split(y.sub_(torch.copysign(scales, y)), self._e, 1))
        mean = y.new_empty(signs.numel(), 8)
        rows = self._by_block(torch.arange(len(mean), device=y.device)).flatten()
        mean.index_copy_(0, rows, self._unpack(signs, scales).reshape(-1, 8))
        copy_all(self._out, self._split(mean, self._out, self._n))

    def _count_padding(self, tensors: Sequence[Tensor], blocks: int) -> list[int]:
        return [8 * blocks * w - x.numel() for x, w in zip(tensors, self._widths, strict=True)]

    def _join(self, tensors: Sequence[Tensor], blocks: int) -> Tensor:
        parts: list[Tensor] = []
        for x, padding in zip(tensors, self._count_padding(tensors, blocks), strict=True):
            parts += [x, self._zeros[:padding]] if padding else [x]
        return torch.cat(parts).view(-1, 8)

    def _split(self, joined: Tensor, like: Sequence[Tensor], blocks: int) -> Sequence[Tensor]:
        sizes = zip(map(Tensor.numel, like), self._count_padding(like, blocks), strict=True)
        return joined.view(-1).split_with_sizes([*chain(*sizes)])[::2]

    def _by_block(self, rows: Tensor) -> Tensor:
        """Rearrange one value for each row of the joined tensors to shape (n, b)."""
        parts = rows.split_with_sizes([self._n * w for w in self._widths])
        return torch.cat([part.view(self._n, -1) for part in parts], 1)

    def _per_row(self, scales: Tensor, blocks: int) -> Tensor:
        """Repeat each tensor's scale for its rows; a known size avoids a wait for the GPU."""
        counts = self._block_rows if blocks == 1 else self._rows
        return scales.repeat_interleave(counts, -1, output_size=blocks * self.block_bytes)[
            ..., None
        ]

    def _norms(self, tensors: Sequence[Tensor]) -> Tensor:
        return torch.stack([*map(_norm, tensors)] if self._in_order else foreach.norm(tensors, 1))

    def _pack(self, x: Tensor) -> Tensor:
        return torch.signbit(x).mul(self._bits).sum(1, dtype=torch.uint8)

    def _unpack(self, signs: Tensor, scales: Tensor) -> Tensor:
        return torch.where(signs[..., None] & self._bits != 0, -scales, scales)


def count_block_bytes(z: Tensor, n: int) -> int:
    """Return the size of the packed signs in each of n blocks of a flat tensor."""
    return -(-len(z) // (8 * n))


def _norm(z: Tensor) -> Tensor:
    return sum((piece.abs().sum() for (piece,) in pieces(z)), z.new_zeros(()))


def _subtract_signs(z: Tensor, scale: Tensor) -> None:
    for (piece,) in pieces(z):
        piece.sub_(torch.copysign(scale, piece))


def _pack_signs(z: Tensor, nbytes: int) -> Tensor:
    """Return the sign bits of a flat tensor, eight to a byte, padded to ``nbytes``."""
    if z.is_cpu:
        signs = torch.from_numpy(np.packbits(np.signbit(z.numpy()), bitorder="little"))
    else:
        signs = pack(torch.signbit(z).view(torch.uint8), 1)
    return pad(signs, (0, nbytes - len(signs)))


def _unpack(signs: Tensor, scale: Tensor, like: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each cache-sized piece of ``like``, with its values decoded from packed ``signs``.

    A set bit decodes to ``-scale``, and a clear one to ``scale``.
    """
    byte = torch.arange(256, device=signs.device)
    # Row b holds the eight values that the byte b encodes, lowest bit first.
    table = torch.where(byte[:, None] & 2 ** byte[:8] != 0, -scale, scale)
    start = 0
    for (piece,) in pieces(like):
        codes = signs[start // 8 : -(-(start + len(piece)) // 8)]
        yield piece, table.index_select(0, codes.int()).flatten()[: len(piece)]
        start += len(piece)
