"""Bit packing and :class:`BlockTopK` in PyTorch operations, on the device of the tensor.

BlockTopK is the default compressor of CHOCO. Its bytes are those of the compressor on the host.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from dectool.compression import BlockTopK, _packing


def pack(codes: torch.Tensor, bits: int) -> torch.Tensor:
    """Pack codes of 1 to 16 bits, shape (..., count), into rows of ceil(count * bits / 8) bytes.

    Example:
        >>> unpack(pack(torch.tensor([1, 2, 3]), bits=4), count=3, bits=4)
        tensor([1, 2, 3])
    """
    if codes.is_cpu:
        rows = _packing.pack(_as_rows(codes), bits)
        return torch.from_numpy(rows).reshape(*codes.shape[:-1], rows.shape[1])
    return regroup(codes, bits, 8)


def unpack(data: torch.Tensor, count: int, bits: int) -> torch.Tensor:
    """Return the codes of :func:`pack`, as int64."""
    if data.is_cpu:
        rows = _packing.unpack(_as_rows(data), count, bits).astype("i8")
        return torch.from_numpy(rows).reshape(*data.shape[:-1], count)
    return regroup(data, 8, bits)[..., :count].long()


def _as_rows(x: torch.Tensor) -> Any:
    return x[None].flatten(0, -2).numpy()


def regroup(words: torch.Tensor, old: int, new: int) -> torch.Tensor:
    """Cut little-endian rows of ``old``-bit words into ``new``-bit words, on any device."""
    dtype = torch.uint8 if max(old, new) <= 8 else torch.int32
    shifts = torch.arange(max(old, new), dtype=dtype, device=words.device)
    # Expand the words to one element per bit, and pad to a multiple of the new word size.
    stream = torch.bitwise_right_shift(words.to(dtype)[..., None], shifts[:old]).flatten(-2) & 1
    rows = torch.unflatten(pad(stream, (0, -stream.shape[-1] % new)), -1, (-1, new))
    result = torch.bitwise_left_shift(rows, shifts[:new]).sum(-1, dtype=dtype)
    return result.to(torch.uint8) if new <= 8 else result


_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def encode_topk(C: BlockTopK, x: Tensor) -> Tensor:
    """Compress a vector to the ``C.k`` largest magnitudes of each block, as bytes.

    The result is the bit-packed indices within the blocks, followed by the values.
    """
    int_dtype = _INTEGERS[x.element_size()]
    full_blocks_end = len(x) // C.block * C.block
    # Without the sign bit, floats read as integers are ordered like |x|, with NaN largest.
    magnitudes = x.view(int_dtype) & torch.iinfo(int_dtype).max
    # First the full blocks, then the shorter rest. A stable sort breaks ties by position.
    indices_in_blocks = [
        torch.sort(blocks, descending=True, stable=True).indices[:, : C.k].sort().values.flatten()
        for blocks in (
            magnitudes[:full_blocks_end].view(-1, C.block),
            magnitudes[None, full_blocks_end:],
        )
    ]
    indices = torch.cat(indices_in_blocks)
    values = x[indices + _starts(C, indices)]
    return torch.cat([regroup(indices, C._bits(len(x)), 8), values.view(torch.uint8)])


def decode_topk(C: BlockTopK, data: Tensor, like: Tensor) -> Tensor:
    """Invert :func:`encode_topk`: return a vector like ``like``, with zeros where none was kept."""
    count = len(like)
    kept = C.kept(count)
    index_bytes = C.head_size(count, kept)
    indices = regroup(data[:index_bytes], 8, C._bits(count))[:kept].long()
    # Viewing bytes as a wider dtype needs aligned memory, which the clone provides.
    values = data[index_bytes:].clone().view(like.dtype)
    return torch.zeros_like(like).index_copy_(0, indices + _starts(C, indices), values)


def _starts(C: BlockTopK, indices: Tensor) -> Tensor:
    """Return for each kept index the offset of its block."""
    return torch.arange(len(indices), device=indices.device) // C.k * C.block
