"""The CUDA launch sequence of each kernel; the kernel sources are in `dectool/_kernels`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from dectool._kernels import TILE
from dectool._kernels._casts import is_half
from dectool._kernels._extension import KINDS
from dectool._kernels._sums import LANES
from dectool.backends.devices._device import (
    MOST_TERMS,
    Convert,
    Decode,
    Encode,
    Kernel,
    MemoryRegion,
    RowSum,
    WeightedSum,
)
from dectool.backends.devices._generators import STATE_BYTES, pack_states
from dectool.communicator.arrays._layout import itemsize
from dectool.compression import QSGD, Cast, Compressor, MinMax8, ScaledSign, TopK
from dectool.compression._packing import place_size

THREADS = 256
MOST_BLOCKS = 4096

# These must match the C headers.
_PACK = 4
_WARP = 32
_CODED = 16384
_RUN = 8 * 8
_SIGNERS = 256
_STATE = 8 * 4
_COUNTS = 8 * 2048
_DIGITS = {"float32": (20, 10, 0), "float64": (52, 42, 32, 21, 10, 0)}

# Elements of a block of `minmax8` for each thread, over which it spreads its fixed costs.
_PER_CODER = 16
_PER_DECODER = 32

NULL = MemoryRegion(0, 0)


class Launch(NamedTuple):
    """A kernel name, its grid, and its arguments but for the last one, ``batch``.

    Regions stand for pointers, and integers for ``uint64_t``. Other arguments are NumPy values of
    the matching C types.
    """

    name: str
    blocks: int
    threads: int
    arguments: tuple[Any, ...]


Steps = Iterator[Launch | MemoryRegion]
"""Launches, interleaved with memory regions to be zeroed."""


def launches(
    kernel: Kernel, out: MemoryRegion, inputs: Sequence[MemoryRegion], *, batched: bool = False
) -> Steps:
    """Return the CUDA launches of an operation, in order, among the memory regions to zero.

    The compressors' kernels do not take half precision. So such input is first converted into a
    float32 workspace, and such output is decoded into one and then rounded, saturating at the
    largest finite value.

    With ``batched``, the same kernels are launched for every size.
    """
    match kernel:
        case WeightedSum():
            return _sum(kernel, out, inputs)
        case RowSum():
            return _sum_rows(kernel, out, *inputs)
        case Convert(source, target):
            return _convert(source, target, out, inputs[0])
        case Encode(_, size, dtype) if is_half(dtype):
            # The inputs of an encoding are the values and a workspace.
            as_float32, workspace = _split_room(inputs[1], size)
            return chain(
                _convert(dtype, "float32", as_float32, inputs[0]),
                _encode(kernel, out, as_float32, workspace, *inputs[2:], batched=batched),
            )
        case Encode():
            return _encode(kernel, out, *inputs, batched=batched)
        case Decode(_, size, dtype) if is_half(dtype):
            codes, as_float32 = inputs
            narrowing = _launch(f"saturate_{dtype}", _grid(size), as_float32, out, size)
            return chain(_decode(kernel, as_float32, codes), [narrowing])
        case Decode():
            return _decode(kernel, out, *inputs)
    raise AssertionError(f"{kernel} has no launches")


def _encode(
    kernel: Encode,
    out: MemoryRegion,
    x: MemoryRegion,
    workspace: MemoryRegion,
    generator: MemoryRegion = NULL,
    *,
    batched: bool,
) -> Steps:
    """Return the steps that compress ``x``, which is float32 for half precision."""
    compressor, size, dtype, random = kernel
    # The longest block that the launches must serve decides whether it takes a pass of its own.
    longest = min(getattr(compressor, "block", None) or math.inf, math.inf if batched else size)
    match compressor:
        case Cast(half):
            return _convert("float32", half, out, x)
        case MinMax8(block):
            return _encode_minmax(size, min(block or size, size), longest, dtype, out, x, workspace)
        case ScaledSign():
            return _encode_signs(size, out, x, workspace)
        case TopK():
            return _encode_largest(size, compressor.kept(size), dtype, out, x, workspace)
        case QSGD():
            return _encode_levels(compressor, size, longest, random or generator, out, x, workspace)
    raise AssertionError(f"{kernel} has no launches")


def _decode(kernel: Decode, out: MemoryRegion, codes: MemoryRegion) -> Steps:
    """Return the steps that decompress to ``out``, which is float32 for half precision."""
    compressor, size, dtype, weight = kernel
    match compressor:
        case Cast(half):
            return _convert(half, "float32", out, codes)
        case MinMax8(block):
            return _decode_minmax(size, min(block or size, size), dtype, weight, out, codes)
        case ScaledSign():
            return iter([_launch("cuda_unpack_signs", _grid(size), codes, out, size)])
        case TopK():
            k = compressor.kept(size)
            arguments = codes, out, size, k, place_size(size), KINDS[dtype]
            # A region among the steps is zeroed; the kernel writes only the k kept elements.
            return iter([out, _launch(f"cuda_spread_{_real(dtype)}", _grid(k), *arguments)])
        case QSGD(levels, _, block):
            arguments = codes, out, size, block or size, levels, compressor.bits
            return iter([_launch("cuda_unpack_levels", _grid(size), *arguments)])
    raise AssertionError(f"{kernel} has no launches")


def room_to_encode(compressor: Compressor, size: int, dtype: str) -> int:
    """Return a workspace size that suffices to compress ``size`` elements [byte]."""
    selection = _STATE + _COUNTS + _peak_bytes(size) if isinstance(compressor, TopK) else 0
    widened = _wide_bytes(size) if is_half(dtype) else 0
    # Worst case: blocks slightly larger than a tile take two tiles each, including the last one.
    return widened + selection + 32 * LANES * _ceil_div(size, TILE)


def _peak_bytes(size: int) -> int:
    """Return the room for the 16-bit peak of each group of ``topk``, in whole runs [byte]."""
    return 16 * _ceil_div(size, _RUN)


def _wide_bytes(size: int) -> int:
    return 16 * _ceil_div(size, 4)


def _split_room(workspace: MemoryRegion, size: int) -> tuple[MemoryRegion, MemoryRegion]:
    """Split a workspace into ``size`` float32 elements and the remainder."""
    used = _wide_bytes(size)
    return workspace.part(0, 4 * size), workspace.part(used, workspace.nbytes - used)


def _real(dtype: str) -> str:
    return "float32" if is_half(dtype) else dtype


def _launch(name: str, grid: tuple[int, int], *given: Any) -> Launch:
    return Launch(f"dectool_{name}", *grid, given)


def _ceil_div(size: int, each: int) -> int:
    return -(-size // each)


def _grid(size: int) -> tuple[int, int]:
    """Return the blocks and threads for an elementwise kernel on ``size`` elements."""
    return min(_ceil_div(size, _PACK * THREADS), MOST_BLOCKS), THREADS


@cache
def _terms(wide: str) -> np.dtype[Any]:
    """Return the dtype of the sum kernel's argument; ``wide`` is the code of its weights."""
    lists = [("address", "u8", (MOST_TERMS,)), ("weight", wide, (MOST_TERMS,))]
    return np.dtype([*lists, ("zero", wide), ("divisor", wide)])


def _sum(kernel: WeightedSum, out: MemoryRegion, terms: Sequence[MemoryRegion]) -> Steps:
    """Yield the launch of a weighted sum; complex numbers are summed as pairs of reals."""
    real = {"complex64": "float32", "complex128": "float64"}.get(kernel.dtype, kernel.dtype)
    size = out.nbytes // itemsize(real)
    # The addresses and weights are passed by value, as one C struct.
    table = np.zeros(1, _terms("f8" if real == "float64" else "f4"))
    table["address"][0, : len(terms)] = [term.address for term in terms]
    table["weight"][0, : len(terms)] = kernel.weights
    table["zero"] = kernel.zero
    table["divisor"] = kernel.divisor
    yield _launch(f"cuda_sum_{real}", _grid(size), table, len(terms), out, size)


def _sum_rows(
    kernel: RowSum, out: MemoryRegion, x: MemoryRegion, other: MemoryRegion = NULL
) -> Steps:
    dtype, rows, *numbers = kernel
    size = out.nbytes // itemsize(dtype)
    width = x.nbytes // (rows * itemsize(dtype))
    reals = np.array(numbers, _real(dtype))
    yield _launch(f"cuda_row_sum_{dtype}", _grid(size), x, other, out, rows, width, size, *reals)


def _convert(source: str, target: str, out: MemoryRegion, x: MemoryRegion) -> Steps:
    size = x.nbytes // itemsize(source)
    name = f"narrow_{target}" if source == "float32" else f"widen_{source}"
    yield _launch(name, _grid(size), x, out, size)


def _tiles(size: int, block: int, each: int) -> tuple[int, int]:
    """Return the grid of ``minmax8``, with at least ``each`` elements per thread if possible."""
    warps = max(block // (each * _WARP), 1)
    return _ceil_div(size, block) * _ceil_div(block, _CODED), min(warps * _WARP, THREADS)


def _encode_minmax(
    size: int,
    block: int,
    longest: float,
    dtype: str,
    out: MemoryRegion,
    x: MemoryRegion,
    workspace: MemoryRegion,
) -> Steps:
    """Yield the steps of ``minmax8``; blocks above a tile's size need a pass for their range.

    ``block`` is the number of elements that share a minimum and maximum. A tile is what one CUDA
    thread block encodes, at most ``_CODED`` elements. Yielding the workspace zeroes it.
    """
    grid = _tiles(size, block, _PER_CODER)
    real = _real(dtype)
    if longest > _CODED:
        yield workspace
        yield _launch(f"cuda_minmax_range_{real}", grid, x, workspace, size, block)
    yield _launch(f"cuda_minmax_encode_{real}", grid, x, workspace, out, size, block, KINDS[dtype])


def _decode_minmax(
    size: int, block: int, dtype: str, weight: float | None, out: MemoryRegion, codes: MemoryRegion
) -> Steps:
    """Yield the launch that decodes ``minmax8``, and with a weight adds the scaled result."""
    grid = _tiles(size, block, _PER_DECODER)
    real = _real(dtype)
    # The last two arguments: whether to add to `out`, and the weight as the kernel's C type.
    accumulation = weight is not None, np.dtype(real).type(1 if weight is None else weight)
    yield _launch(
        f"cuda_minmax_decode_{real}", grid, codes, out, size, block, KINDS[dtype], *accumulation
    )


def _encode_signs(size: int, out: MemoryRegion, x: MemoryRegion, workspace: MemoryRegion) -> Steps:
    tiles = _ceil_div(size, TILE)
    yield _launch("cuda_pack_signs", (tiles, _SIGNERS), x, out, workspace, size, TILE)
    yield _launch("cuda_scale_signs", (1, LANES), x, out, workspace, size, tiles)


def _encode_largest(
    size: int, k: int, dtype: str, out: MemoryRegion, x: MemoryRegion, workspace: MemoryRegion
) -> Steps:
    """Yield the steps of ``topk``: a radix select of the k-th magnitude, then a compaction.

    The select finds that magnitude digit by digit, from a histogram of each. Then each tile of the
    input counts its kept elements, a prefix sum gives the tiles their offsets, and they write their
    indices and values to ``out``. Only the first histogram reads all of ``x``.
    """
    real = _real(dtype)
    tile_count = _ceil_div(size, _RUN * THREADS)
    # The workspace holds the state of the select, the histogram, the peak of each group, and two
    # uint64 for each tile.
    search = workspace.part(0, _STATE)
    counts = workspace.part(_STATE, _COUNTS)
    peaks = workspace.part(_STATE + _COUNTS, _peak_bytes(size))
    tiles = workspace.part(_STATE + _COUNTS + peaks.nbytes, 16 * tile_count)
    candidates = x, size, peaks, search
    by_tiles, alone = (tile_count, THREADS), (1, THREADS)
    first, *others = _DIGITS[real]
    yield workspace.part(0, _STATE + _COUNTS)
    # Few blocks, since each adds a whole histogram to `counts`.
    yield _launch(f"cuda_survey_{real}", _grid(_ceil_div(size, 4)), x, size, peaks, first, counts)
    yield _launch("cuda_pick", alone, k, first, search, counts)
    for shift in others:
        grid = min(tile_count, MOST_BLOCKS), THREADS
        yield _launch(f"cuda_histogram_{real}", grid, *candidates, shift, counts)
        yield _launch("cuda_pick", alone, k, shift, search, counts)
    yield _launch(f"cuda_count_{real}", by_tiles, *candidates, tiles)
    yield _launch("cuda_offsets", alone, tile_count, tiles)
    wire = out, k, place_size(size), KINDS[dtype]
    yield _launch(f"cuda_places_{real}", by_tiles, *candidates, tiles, *wire)


def _encode_levels(
    C: QSGD,
    size: int,
    longest: float,
    random: Any,
    out: MemoryRegion,
    x: MemoryRegion,
    workspace: MemoryRegion,
) -> Steps:
    """Yield the steps of ``qsgd``: the norm of each block, then the randomly rounded levels.

    ``random`` is the state of NumPy's ``PCG64``, or the region that holds it.
    """
    block = min(C.block or size, size)
    is_l2 = C.norm == "l2"
    blocks = _ceil_div(size, block)
    tiles = _ceil_div(block, TILE)
    # A block of several tiles needs partial norms first.
    if longest > TILE:
        grid = blocks * tiles, LANES
        yield _launch("cuda_norm_lanes", grid, x, workspace, size, block, TILE, tiles, is_l2)
    yield _launch("cuda_norms", (blocks, LANES), x, workspace, out, size, block, tiles, is_l2)
    if isinstance(random, MemoryRegion):
        generator = np.zeros(STATE_BYTES, np.uint8), random
    else:
        generator = pack_states([random]), NULL
    # Few threads: each skips ahead in the RNG, which costs as much as encoding many elements.
    grid = _grid(_ceil_div(size, 16))
    yield _launch("cuda_pack_levels", grid, *generator, x, out, size, block, C.levels, C.bits)
