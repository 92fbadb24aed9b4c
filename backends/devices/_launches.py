"""The CUDA launch sequence of each kernel; the kernel sources are in `dectool/kernels`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from dectool.backends.devices._device import (
    MOST_TERMS,
    Convert,
    Decode,
    Encode,
    Kernel,
    Memory,
    Sum,
)
from dectool.communicator.arrays._layout import itemsize
from dectool.compression import QSGD, Cast, MinMax8, ScaledSign, TopK
from dectool.compression._packing import place_size
from dectool.kernels import TILE
from dectool.kernels._casts import is_half
from dectool.kernels._extension import KINDS

THREADS = 256
MOST_BLOCKS = 4096

# These must match the C headers.
_PACK = 4
_WARP = 32
_LANES = 64
_CODED = 16384
_SELECTED = 4096
_STATE = 8 * 4
_COUNTS = 8 * 2048
_DIGITS = {"float32": (20, 10, 0), "float64": (52, 42, 32, 21, 10, 0)}


class Launch(NamedTuple):
    """A kernel name, its grid, and its arguments as NumPy values of the matching C types."""

    name: str
    blocks: int
    threads: int
    arguments: tuple[Any, ...]


Steps = Iterator[Launch | Memory]
"""Launches, interleaved with memory regions to be zeroed."""


def launches(kernel: Kernel, out: Memory, inputs: Sequence[Memory]) -> Steps:
    """Return the steps of a kernel."""
    match kernel:
        case Sum():
            return _sum(kernel, out, inputs)
        case Convert(source, target):
            return _convert(source, target, out, inputs[0])
        case Encode(_, size, dtype) if is_half(dtype):
            wide, room = _split_room(inputs[1], size)
            return chain(
                _convert(dtype, "float32", wide, inputs[0]), _encode(kernel, out, wide, room)
            )
        case Encode():
            return _encode(kernel, out, *inputs)
        case Decode(_, size, dtype) if is_half(dtype):
            codes, wide = inputs
            fit = _launch(f"saturate_{dtype}", _grid(size), wide, out, size)
            return chain(_decode(kernel, wide, codes), [fit])
        case Decode():
            return _decode(kernel, out, *inputs)


def _encode(kernel: Encode, out: Memory, x: Memory, room: Memory) -> Steps:
    """Return the steps that compress ``x``, which is float32 for half precision."""
    compressor, size, dtype, random = kernel
    match compressor:
        case Cast(half):
            return _convert("float32", half, out, x)
        case MinMax8(block):
            return _encode_minmax(size, min(block or size, size), dtype, out, x, room)
        case ScaledSign():
            return _encode_signs(size, out, x, room)
        case TopK():
            return _encode_largest(size, compressor.kept(size), dtype, out, x, room)
        case QSGD():
            return _encode_levels(compressor, size, random, out, x, room)
    raise AssertionError(f"{kernel} has no launches")


def _decode(kernel: Decode, out: Memory, codes: Memory) -> Steps:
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
            given = codes, out, size, k, place_size(size), KINDS[dtype]
            return iter([out, _launch(f"cuda_spread_{_real(dtype)}", _grid(k), *given)])
        case QSGD(levels, _, block):
            given = codes, out, size, block or size, levels, compressor.bits
            return iter([_launch("cuda_unpack_levels", _grid(size), *given)])
    raise AssertionError(f"{kernel} has no launches")


def room_to_encode(size: int, dtype: str) -> int:
    """Return a workspace size that suffices to compress ``size`` elements in any format [byte]."""
    # Worst case: blocks slightly larger than a tile take two tiles each, including the last one.
    return _wide_bytes(size) * is_half(dtype) + _STATE + _COUNTS + 32 * _LANES * _many(size, TILE)


def _wide_bytes(size: int) -> int:
    return 16 * _many(size, 4)


def _split_room(room: Memory, size: int) -> tuple[Memory, Memory]:
    """Split a workspace into ``size`` float32 elements and the remainder."""
    used = _wide_bytes(size)
    return room.part(0, 4 * size), room.part(used, room.nbytes - used)


def _real(dtype: str) -> str:
    return "float32" if is_half(dtype) else dtype


def _launch(name: str, grid: tuple[int, int], *given: Any) -> Launch:
    numbers = (argument.address if isinstance(argument, Memory) else argument for argument in given)
    typed = tuple(
        np.uint64(value) if isinstance(value, int | np.integer) else value for value in numbers
    )
    return Launch(f"dectool_{name}", *grid, typed)


def _many(size: int, each: int) -> int:
    return -(-size // each)


def _grid(size: int) -> tuple[int, int]:
    return min(_many(size, _PACK * THREADS), MOST_BLOCKS), THREADS


@cache
def _terms(wide: str) -> np.dtype[Any]:
    lists = [("address", "u8", (MOST_TERMS,)), ("weight", wide, (MOST_TERMS,))]
    return np.dtype([*lists, ("zero", wide), ("divisor", wide)])


def _sum(kernel: Sum, out: Memory, terms: Sequence[Memory]) -> Steps:
    real = {"complex64": "float32", "complex128": "float64"}.get(kernel.dtype, kernel.dtype)
    size = out.nbytes // itemsize(real)
    table = np.zeros(1, _terms("f8" if real == "float64" else "f4"))
    table["address"][0, : len(terms)] = [term.address for term in terms]
    table["weight"][0, : len(terms)] = kernel.weights
    table["zero"] = kernel.zero
    table["divisor"] = kernel.divisor
    yield _launch(f"cuda_sum_{real}", _grid(size), table, len(terms), out, size)


def _convert(source: str, target: str, out: Memory, x: Memory) -> Steps:
    size = x.nbytes // itemsize(source)
    name = f"narrow_{target}" if source == "float32" else f"widen_{source}"
    yield _launch(name, _grid(size), x, out, size)


def _tiles(size: int, block: int) -> tuple[int, int]:
    threads = THREADS if block > _PACK * THREADS else _WARP
    return _many(size, block) * _many(block, _CODED), threads


def _encode_minmax(
    size: int, block: int, dtype: str, out: Memory, x: Memory, room: Memory
) -> Steps:
    grid = _tiles(size, block)
    real = _real(dtype)
    if block > _CODED:
        yield room
        yield _launch(f"cuda_minmax_range_{real}", grid, x, room, size, block)
    yield _launch(f"cuda_minmax_encode_{real}", grid, x, room, out, size, block, KINDS[dtype])


def _decode_minmax(
    size: int, block: int, dtype: str, weight: float | None, out: Memory, codes: Memory
) -> Steps:
    grid = _tiles(size, block)
    real = _real(dtype)
    added = weight is not None, np.dtype(real).type(1 if weight is None else weight)
    yield _launch(f"cuda_minmax_decode_{real}", grid, codes, out, size, block, KINDS[dtype], *added)


def _encode_signs(size: int, out: Memory, x: Memory, room: Memory) -> Steps:
    tiles = _many(size, TILE)
    yield _launch("cuda_pack_signs", (tiles, _LANES), x, out, room, size, TILE)
    yield _launch("cuda_scale_signs", (1, _LANES), x, out, room, size, tiles)


def _encode_largest(size: int, k: int, dtype: str, out: Memory, x: Memory, room: Memory) -> Steps:
    many = _many(size, _SELECTED)
    width = place_size(size)
    kind = KINDS[dtype]
    dtype = _real(dtype)
    state = room.part(0, _STATE)
    counts = room.part(_STATE, _COUNTS)
    tiles = room.part(_STATE + _COUNTS, 16 * many)
    yield room
    for shift in _DIGITS[dtype]:
        yield _launch(f"cuda_histogram_{dtype}", _grid(size), x, size, shift, state, counts)
        yield _launch(f"cuda_pick_{dtype}", (1, THREADS), k, shift, state, counts)
    yield _launch(f"cuda_count_{dtype}", (many, THREADS), x, size, state, tiles)
    yield _launch(f"cuda_offsets_{dtype}", (1, THREADS), many, state, tiles)
    yield _launch(f"cuda_places_{dtype}", (many, _WARP), x, size, state, tiles, out, k, width, kind)


def _encode_levels(C: QSGD, size: int, random: Any, out: Memory, x: Memory, room: Memory) -> Steps:
    block = min(C.block or size, size)
    squares = C.norm == "l2"
    blocks = _many(size, block)
    tiles = _many(block, TILE)
    if tiles > 1:
        grid = blocks * tiles, _LANES
        yield _launch("cuda_norm_lanes", grid, x, room, size, block, TILE, tiles, squares)
    yield _launch("cuda_norms", (blocks, _LANES), x, room, out, size, block, tiles, squares)
    words = [*divmod(random["state"]["state"], 1 << 64), *divmod(random["state"]["inc"], 1 << 64)]
    generator = np.zeros(1, [("words", "u8", (6,))])
    generator["words"][0] = np.array([*words, random["has_uint32"], random["uinteger"]], np.uint64)
    # Few threads: each skips ahead in the RNG, which costs as much as encoding many elements.
    grid = _grid(_many(size, 16))
    yield _launch("cuda_pack_levels", grid, generator, x, out, size, block, C.levels, C.bits)
