"""The CUDA kernels as a device launches them, with the bytes of their NumPy twins.

Here their bodies run on the processor; ``tests/gpu`` runs the same tests on a GPU.
"""

from __future__ import annotations

import sys
from types import ModuleType

import numpy as np
import pytest

from dectool import _kernels as kernels
from dectool._kernels._casts import narrow, widen
from dectool.backends.devices._device import (
    Convert,
    Decode,
    Encode,
    KernelCall,
    KernelSequence,
    MemoryRegion,
    WeightedSum,
)
from dectool.backends.devices._generators import reserve_floats
from dectool.backends.devices._launches import room_to_encode
from dectool.backends.devices._packed_launches import pack_sequence
from dectool.communicator.arrays._arrays import Leaf
from dectool.compression import QSGD, Cast, MinMax8, ScaledSign, TopK

SPECIAL = [0.0, -0.0, np.inf, -np.inf, np.nan, 1e-40, -3e38, 65504.0, 65520.0, 2.0**-25]
FLOATS = ["float64", "float32", "float16", "bfloat16"]
EDGE = 64


@np.errstate(over="ignore")
def numbers(size, dtype, seed=0, first=()):
    x = np.random.default_rng(seed).normal(size=size) * 10.0 ** (np.arange(size) % 8 - 3)
    x[: len(first)] = first[:size]
    return x if dtype == "float64" else narrow(x.astype(np.float32), dtype)


def check(cuda, kernel, inputs, expected, dtype=None, before=None):
    """Run a kernel on arrays that are aligned, and an element further; nothing else may change."""
    stream = cuda.program("array")
    first = np.full(expected.nbytes, 7, np.uint8).view(expected.dtype) if before is None else before
    for shift in (0, 1):
        kept, places = [], []
        for x in (first, *inputs):
            start = EDGE + shift * x.itemsize
            host = np.pad(x.view(np.uint8), (start, EDGE), constant_values=9)
            kept.append((host, cuda.empty(host.shape, "uint8", "array"), start))
            cuda.copy(cuda.memory(kept[-1][1]), cuda.memory(host), stream)
            places.append(cuda.memory(kept[-1][1]).part(start, x.nbytes))
        cuda.launch(kernel, places[0], places[1:], stream)
        for host, there, start in kept:
            cuda.copy(cuda.memory(host), cuda.memory(there), stream)
            cuda.synchronize(cuda.record(stream))
            assert {*host[:start], *host[-EDGE:]} == {9}
        host, _, start = kept[0]
        found = host[start:-EDGE].view(expected.dtype)
        if dtype and isinstance(sys.modules["cupy"], ModuleType):  # a GPU has one NaN for all
            both = np.isnan(widen(found, dtype)) & np.isnan(widen(expected, dtype))
            found[both] = expected[both]
        assert found.tobytes() == expected.tobytes()


def check_codes(cuda, compressor, x, dtype=None, rng=None):
    """Compress and decompress; return the codes and their numbers."""
    dtype, random = dtype or x.dtype.name, rng and rng.bit_generator.state
    payload = compressor.compress_buffer(x[None], Leaf("numpy", dtype, x.shape), (), rng)
    codes, values = payload.data[0], compressor.decompress_buffer(payload)[0]
    codes = codes.view(np.uint16) if isinstance(compressor, Cast) else codes
    room = np.full(room_to_encode(compressor, x.size, dtype) // 8, -1, np.int64)
    wide = [np.ones(x.size, np.float32)] if x.itemsize == 2 else []
    check(cuda, Encode(compressor, x.size, dtype, random), [x, room], codes)
    check(cuda, Decode(compressor, x.size, dtype), [codes, *wide], values, dtype)
    return codes, values


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("size", [1, 1000, 5003])
def test_weighted_sums(cuda, dtype, size, monkeypatch):
    monkeypatch.setattr("dectool.backends.devices._launches.MOST_BLOCKS", 3)
    terms = [numbers(size, dtype, seed, SPECIAL if seed == 1 else ()) for seed in range(5)]
    weights = [0.2, 1 / 3, -0.7, 1e-3, 0.5]
    with np.errstate(all="ignore"):
        expected = kernels.weighted_sum(weights, terms, dtype)
    check(cuda, WeightedSum(weights, dtype), terms, expected, dtype)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", FLOATS)
def test_products_quotients_and_plain_sums(cuda, dtype):
    x, y = (numbers(1001, dtype, seed, SPECIAL) for seed in range(2))
    with np.errstate(all="ignore"):
        check(cuda, WeightedSum([0.3], dtype, -0.0), [x], kernels.scale(x, 0.3, dtype), dtype)
        check(cuda, WeightedSum([1.0], dtype, -0.0, 3), [x], kernels.divide(x, 3, dtype), dtype)
        total = kernels.combine("sum", x, y, dtype)
        check(cuda, WeightedSum([1.0, 1.0], dtype, -0.0), [x, y], total, dtype)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(
    ("size", "block"),
    [(1, 1), (1000, 256), (777, 777), (100, 7), (5000, 2048), (40_001, None), (70_000, 33_001)],
)
def test_minmax_codes(cuda, dtype, size, block):
    x = numbers(size, dtype)
    if size > 256 and block:
        x[300] = np.nan  # a chunk that is not finite
    codes, values = check_codes(cuda, MinMax8(block), x)
    total = x + x.dtype.type(0.3) * values
    check(cuda, Decode(MinMax8(block), size, dtype, 0.3), [codes], total, dtype, before=x)


@pytest.mark.slow
def test_kept_launches_tell_the_weights_zero_and_minus_zero_apart(cuda):
    codes, values = check_codes(cuda, MinMax8(), np.array([1, 2], np.float32))
    x = np.full(2, -0.0, np.float32)
    for weight in (0.0, -0.0):
        check(cuda, Decode(MinMax8(), 2, "float32", weight), [codes], x + weight * values, before=x)


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [MinMax8(), ScaledSign(), TopK(3)], ids=str)
@pytest.mark.parametrize("x", [[2.5] * 5, [-1e-42, -3e-42, -7e-43], [3.4e38, -3.4e38], SPECIAL])
def test_extreme_numbers(cuda, compressor, x):
    check_codes(cuda, compressor, np.array(x, np.float32))


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 32, 33, 1000, 65_536 + 70])
def test_scaled_signs(cuda, size):
    check_codes(cuda, ScaledSign(), numbers(size, "float32"))


@pytest.mark.slow
def test_the_scale_of_signs_sums_more_tiles_than_it_loads_at_once(cuda, monkeypatch):
    monkeypatch.setattr("dectool.backends.devices._launches.TILE", 64)
    x = np.random.default_rng(0).integers(-99, 99, 64 * 70 + 5)  # whose sum is exact in any order
    check_codes(cuda, ScaledSign(), x.astype(np.float32))


@pytest.mark.parametrize("half", ["float16", "bfloat16"])
def test_casts(cuda, half):
    x = numbers(1010, "float32", first=SPECIAL)
    codes, values = check_codes(cuda, Cast(half), x)
    check(cuda, Convert("float32", half), [x], codes)
    check(cuda, Convert(half, "float32"), [codes], values)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(("size", "k"), [(1, 1), (100, 7), (9000, 90), (9000, 8999), (5000, 5000)])
def test_largest_magnitudes(cuda, dtype, size, k):
    check_codes(cuda, TopK(k), np.round(numbers(size, dtype), 1))  # with many ties


@pytest.mark.slow
def test_ties_across_more_tiles_than_threads(cuda, monkeypatch):
    monkeypatch.setattr("dectool.backends.devices._launches.THREADS", 32)
    x = np.random.default_rng(0).integers(-3, 4, 66_000).astype(np.float32)
    check_codes(cuda, TopK(0.4), x)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_largest_magnitudes_that_differ_only_in_their_last_digit(cuda, dtype):
    steps = np.random.default_rng(0).integers(-40, 40, 3001)
    check_codes(cuda, TopK(700), (1 + steps * np.finfo(dtype).eps).astype(dtype))


@pytest.mark.slow
def test_kept_zeros_are_never_those_that_fill_the_last_group(cuda):
    x = np.zeros(67, np.float32)
    x[[3, 66]] = 1e-42, -2.0
    for k in (3, 66, 67):
        check_codes(cuda, TopK(k), x)


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [MinMax8(), MinMax8(2048), ScaledSign(), TopK(0.1)], ids=str)
def test_a_batch_of_vectors_of_different_sizes(cuda, compressor):
    """One launch serves all vectors, with the grid of the longest; most are not aligned."""
    vectors = [numbers(size, "float32", size) for size in (3, 17_001, 700, 4096)]
    leaves = [Leaf("numpy", "float32", x.shape) for x in vectors]
    codes = [
        compressor.compress_buffer(x[None], leaf, (), None).data[0]
        for x, leaf in zip(vectors, leaves, strict=True)
    ]
    calls, starts = [], np.zeros(3, int)
    for x, payload in zip(vectors, codes, strict=True):
        sizes = payload.nbytes, x.nbytes, room_to_encode(compressor, x.size, "float32")
        regions = tuple(map(MemoryRegion, starts.tolist(), sizes, range(3), strict=True))
        calls.append(KernelCall(Encode(compressor, x.size, "float32"), regions))
        starts += sizes
    batch = KernelSequence([calls])
    room, table = np.full(starts[2] // 8, -1), pack_sequence(batch).table.view(np.int64)
    check(cuda, batch, [np.concatenate(vectors), room, table], np.concatenate(codes))


@pytest.mark.slow
@pytest.mark.parametrize("half", ["float16", "bfloat16"])
@pytest.mark.parametrize(
    "compressor",
    [MinMax8(100), ScaledSign(), TopK(7), Cast("float16"), Cast("bfloat16"), QSGD(1, block=64)],
    ids=str,
)
def test_half_precision(cuda, compressor, half):
    for first in ([65504.0] * 9, SPECIAL):  # decoded, the first exceed the range of float16
        x = numbers(333, half, first=first)
        check_codes(cuda, compressor, x, half, np.random.default_rng(0))


@pytest.mark.slow
@pytest.mark.parametrize("drawn", [0, 1])
@pytest.mark.parametrize(
    ("compressor", "size"),
    [
        (QSGD(4), 1),
        (QSGD(1), 1003),
        (QSGD(3, "max", 7), 100),
        (QSGD(127, block=130), 1000),
        (QSGD(1000, block=2000), 333),
        (QSGD(32767, "max"), 65_536 + 70),
        (QSGD(4, block=65_536 + 130), 70_001),
    ],
    ids=str,
)
def test_levels_draw_the_numbers_of_numpy(cuda, compressor, size, drawn):
    rng = np.random.default_rng(size)
    rng.random(drawn, np.float32)  # which leaves half of a draw
    rng.random(3)
    check_codes(cuda, compressor, numbers(size, "float32"), rng=rng)


@pytest.mark.parametrize("norm", ["l2", "max"])
def test_levels_of_extreme_numbers(cuda, norm):
    x = np.array([0.0, -0.0, 3e38, -3e38, 1e-42, 0.0, np.inf, 1.0, 2.0, np.nan], np.float32)
    check_codes(cuda, QSGD(4, norm, 2), x, rng=np.random.default_rng(0))


def test_the_host_skips_the_numbers_that_the_device_draws():
    drawing, skipping = np.random.default_rng(0), np.random.default_rng(0)
    for count in (1, 2, 3, 1000, 7, 0, 1001, 4, 5, 5):
        drawing.random(count, np.float32)
        reserve_floats(skipping, count)
        assert drawing.random() == skipping.random()
        assert drawing.random(2, np.float32).tolist() == skipping.random(2, np.float32).tolist()
