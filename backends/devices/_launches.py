"""The launches of which each kernel consists in CUDA; their bodies are in `dectool/kernels`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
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
from dectool.compression import Cast, MinMax8, ScaledSign, TopK
from dectool.compression._select import place_size
from dectool.kernels import TILE

THREADS, MOST_BLOCKS = 256, 4096

# As in the headers.
_PACK, _WARP, _LANES = 4, 32, 64
_CODED, _SELECTED = 16384, 4096
_STATE, _COUNTS = 8 * 4, 8 * 2048
_DIGITS = {"float32": (20, 10, 0), "float64": (52, 42, 32, 21, 10, 0)}


class Launch(NamedTuple):
    """A kernel by its name, its grid, and its arguments as NumPy values of their types in C."""

    name: str
    blocks: int
    threads: int
    arguments: tuple[Any, ...]


Steps = Iterator[Launch | Memory]
"""Launches, and between them memory that is to be set to zero."""


def launches(kernel: Kernel, out: Memory, inputs: Sequence[Memory]) -> Steps:
    """Return the steps of a kernel."""
    match kernel:
        case Sum():
            return _sum(kernel, out, inputs)
        case Convert(source, target):
            return _convert(source, target, out, inputs[0])
        case Encode(Cast(half)):
            return _convert("float32", half, out, inputs[0])
        case Decode(Cast(half)):
            return _convert(half, "float32", out, inputs[0])
        case Encode(MinMax8(block), size, dtype):
            return _encode_minmax(size, min(block or size, size), dtype, out, *inputs)
        case Decode(MinMax8(block), size, dtype, weight):
            return _decode_minmax(size, min(block or size, size), dtype, weight, out, *inputs)
        case Encode(ScaledSign(), size):
            return _encode_signs(size, out, *inputs)
        case Decode(ScaledSign(), size):
            return iter([_launch("cuda_unpack_signs", _grid(size), *inputs, out, size)])
        case Encode(TopK() as largest, size, dtype):
            return _encode_largest(size, largest.kept(size), dtype, out, *inputs)
        case Decode(TopK() as largest, size, dtype):
            k, width = largest.kept(size), place_size(size)
            spread = _launch(f"cuda_spread_{dtype}", _grid(k), *inputs, out, size, k, width)
            return iter([out, spread])
    raise AssertionError(f"{kernel} has no launches")


def room_to_encode(size: int) -> int:
    """Return the memory in which any compressor can work on ``size`` numbers [byte]."""
    return _STATE + _COUNTS + 8 * _LANES * _many(size, TILE)


def _launch(name: str, grid: tuple[int, int], *given: Any) -> Launch:
    numbers = (one.address if isinstance(one, Memory) else one for one in given)
    typed = tuple(np.uint64(one) if isinstance(one, int | np.integer) else one for one in numbers)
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
    table["zero"], table["divisor"] = kernel.zero, kernel.divisor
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
    if block > _CODED:
        yield room
        yield _launch(f"cuda_minmax_range_{dtype}", grid, x, room, size, block)
    yield _launch(f"cuda_minmax_encode_{dtype}", grid, x, room, out, size, block)


def _decode_minmax(
    size: int, block: int, dtype: str, weight: float | None, out: Memory, codes: Memory
) -> Steps:
    added = weight is not None, np.dtype(dtype).type(1 if weight is None else weight)
    grid = _tiles(size, block)
    yield _launch(f"cuda_minmax_decode_{dtype}", grid, codes, out, size, block, *added)


def _encode_signs(size: int, out: Memory, x: Memory, room: Memory) -> Steps:
    tiles = _many(size, TILE)
    yield _launch("cuda_pack_signs", (tiles, _LANES), x, out, room, size, TILE)
    yield _launch("cuda_scale_signs", (1, _LANES), x, out, room, size, tiles)


def _encode_largest(size: int, k: int, dtype: str, out: Memory, x: Memory, room: Memory) -> Steps:
    many, width = _many(size, _SELECTED), place_size(size)
    state, counts = room.part(0, _STATE), room.part(_STATE, _COUNTS)
    tiles = room.part(_STATE + _COUNTS, 16 * many)
    yield room
    for shift in _DIGITS[dtype]:
        yield _launch(f"cuda_histogram_{dtype}", _grid(size), x, size, shift, state, counts)
        yield _launch(f"cuda_pick_{dtype}", (1, THREADS), k, shift, state, counts)
    yield _launch(f"cuda_count_{dtype}", (many, THREADS), x, size, state, tiles)
    yield _launch(f"cuda_offsets_{dtype}", (1, THREADS), many, state, tiles)
    yield _launch(f"cuda_places_{dtype}", (many, _WARP), x, size, state, tiles, out, k, width)
