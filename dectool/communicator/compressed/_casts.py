"""The compressed all-reduce of float32 in half precision, without temporary arrays of float32.

The bytes and bits are those of the general form, at half of its processor time.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from dectool import _kernels as kernels
from dectool._kernels._buffer_pool import empty_message
from dectool.communicator.arrays._joined import Joined
from dectool.communicator.arrays._layout import share_layout
from dectool.communicator.arrays._packing import Buffer, Layout
from dectool.communicator.compressed._coded import Coded

if TYPE_CHECKING:
    from dectool.compression import Cast, Compressor

_PIECE = 1 << 15
"""Elements that are summed at a time, in the cache."""

_FORMATS: dict[str, tuple[Any, Any, Any]] = {
    "float16": (np.float16, kernels.float16_to_float32, kernels.float32_to_float16),
    "bfloat16": (np.uint16, kernels.bfloat16_to_float32, kernels.float32_to_bfloat16),
}


def applies(buffers: Sequence[Buffer], layout: Layout, compressor: Compressor) -> bool:
    """Return whether this is a cast to 16 bits of one array of float32 on the host."""
    from dectool.compression import Cast

    if not (type(compressor) is Cast and compressor.dtype in _FORMATS):
        return False
    x: Any = buffers[0] if layout.dtypes == ("float32",) else None
    return isinstance(x, Joined) or (isinstance(x, np.ndarray) and x.flags.c_contiguous)


def encode_blocks(x: Joined, layout: Layout, compressor: Compressor, cuts: Any) -> list[Coded]:
    """Return the blocks between some positions, cast straight from the pieces of an array."""
    from dectool.compression import Payload

    stored, _, narrow = _FORMATS[cast("Cast", compressor).dtype]
    blocks = []
    for span in pairwise(map(int, cuts)):
        wire, at = empty_message((span[1] - span[0],), stored), 0
        for piece in x.slice(*span):
            narrow(piece, wire[at : (at := at + len(piece))])
        block = share_layout(layout, [span], compressor.per_tensor)
        payload = Payload(compressor, wire.view(np.uint8)[None], block.leaves[0])
        blocks.append(Coded(compressor, block, [payload], ()))
    return blocks


@np.errstate(all="ignore")
def reduce_into(own: Coded, wires: Sequence[Sequence[Any]], divisor: int) -> Coded:
    """Overwrite a rank's own block with the sum of all ranks' blocks over ``divisor``."""
    stored, widen, narrow = _FORMATS[own.compressor.dtype]  # type: ignore[attr-defined]
    out, *terms = (wire[0].view(stored) for wire in (own.wire, *wires))
    total, term = kernels.empty((2, _PIECE), np.float32)
    for start in range(0, out.size, _PIECE):
        part, count = slice(start, start + _PIECE), min(_PIECE, out.size - start)
        total, term = total[:count], term[:count]
        widen(terms[0][part], total)
        total += 0.0  # sums start from +0.0
        for other in terms[1:]:
            total += widen(other[part], term)
        narrow(
            total if divisor == 1 else kernels.divide(total, divisor, "float32", total), out[part]
        )
    return own


def decode_into(out: Any, wire: Sequence[Any], compressor: Compressor) -> None:
    """Write the numbers of a block to ``out``."""
    stored, widen, _ = _FORMATS[cast("Cast", compressor).dtype]
    widen(wire[0].view(stored), out)
