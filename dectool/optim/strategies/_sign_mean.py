"""All-reduce in one bit per element, with error feedback in both directions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from dectool.communicator import Communicator
from dectool.optim._params._pieces import pieces
from dectool.optim._pipeline._codecs import pack


def server_error(comm: Communicator, z: Tensor) -> Tensor:
    """Return zeros for the block of a flat tensor that this rank averages."""
    size = 8 * _block_bytes(z, comm.size)
    return torch.zeros_like(z[comm.rank * size : (comm.rank + 1) * size])


def sign_mean(
    comm: Communicator, values: Sequence[Tensor], errors: Sequence[Tensor], out: Sequence[Tensor]
) -> None:
    r"""Average flat tensors over all ranks, in two collectives for all tensors.

    .. math:: y = e + \frac1n \sum_j C(z_j), \qquad \mathrm{out} = C(y), \qquad
       z_i \leftarrow z_i - C(z_i), \qquad e \leftarrow y - C(y)

    where C(z) = sign(z) mean|z| for each tensor. Each rank computes one of n blocks of y.

    Args:
        comm: The communicator.
        values: This rank's z; replaced by their compression errors.
        errors: This rank's blocks of e, shaped as by :func:`server_error`; updated in place.
        out: Receive the means.
    """
    n = comm.size
    block_bytes = [_block_bytes(z, n) for z in values]
    if values[0].is_meta:  # only the messages matter, and meta arithmetic is slow
        packed = values[0].new_empty(sum(block_bytes), dtype=torch.uint8)
        norms = values[0].new_empty(0)
        # The norms get the widest dtype of the values, as torch.stack gives them below.
        for dtype in {z.dtype for z in values}:
            norms = norms.new_empty(len(values), dtype=torch.promote_types(norms.dtype, dtype))
        comm.alltoall((packed.repeat(n, 1), norms.repeat(n, 1)))
        comm.allgather((packed, norms))
        return

    # Send block j of the signs of each z, with its scale mean|z|, to rank j.
    signs = []
    scales = []
    for z, width in zip(values, block_bytes, strict=True):
        signs.append(_pack_signs(z, n * width).view(n, width))
        scales.append(_norm(z) / len(z))
        _subtract_signs(z, scales[-1])
    blocks, factors = comm.alltoall((torch.cat(signs, 1), torch.stack(scales).repeat(n, 1)))

    signs = []
    sums = []
    # Add the received blocks to e, which gives this rank's block of y, and share its signs.
    for y, block, factor in zip(errors, blocks.split(block_bytes, 1), factors.T / n, strict=True):
        for row, scale in zip(block, factor, strict=True):
            for part, decoded in _unpack(row, scale, y):
                part.add_(decoded)
        signs.append(_pack_signs(y, block.shape[1]))
        sums.append(_norm(y))
    blocks, parts = comm.allgather((torch.cat(signs), torch.stack(sums)))

    # The scale of C(y) comes from the sums of all blocks. What it misses of y is the next e.
    for y, mean, block, total in zip(
        errors, out, blocks.split(block_bytes, 1), parts.sum(0), strict=True
    ):
        scale = (total / len(mean)).to(y.dtype)
        _subtract_signs(y, scale)
        for part, decoded in _unpack(block.flatten(), scale, mean):
            part.copy_(decoded)


def _block_bytes(z: Tensor, n: int) -> int:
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
