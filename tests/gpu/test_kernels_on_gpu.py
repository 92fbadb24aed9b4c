"""The CUDA kernels on a GPU, with the bytes of their NumPy twins."""

from __future__ import annotations

import numpy as np
import pytest

from dectool import _kernels as kernels, compression
from dectool.backends.devices._device import WeightedSum
from tests.kernels.test_cuda_bodies import *  # noqa: F403 (all of its tests, with another device)
from tests.kernels.test_cuda_bodies import FLOATS, SPECIAL, check, check_codes, numbers

LARGE = 5_000_001


@pytest.mark.parametrize("name", ["minmax8", "minmax8:2048", "sign", "topk:0.01", "cast:float16"])
def test_codes_of_many_blocks_at_once(cuda, name):
    check_codes(cuda, compression.get(name), numbers(LARGE, "float32"))


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("name", ["minmax8:2048", "minmax8:5000", "topk:0.001", "topk:0.3"])
def test_many_blocks_with_special_numbers(cuda, name, dtype):
    check_codes(cuda, compression.get(name), numbers(LARGE // 4, dtype, first=SPECIAL), dtype)


@pytest.mark.parametrize("nonzero", [0.0, 0.005, 1.0])
def test_ties_in_many_blocks_at_once(cuda, nonzero):
    rng = np.random.default_rng(0)
    x = rng.integers(-3, 4, LARGE) * (rng.random(LARGE) < nonzero)
    check_codes(cuda, compression.TopK(0.01), x.astype(np.float32))


def test_a_sum_of_many_blocks_at_once(cuda):
    terms, weights = [numbers(LARGE, "float32", seed) for seed in range(3)], [0.2, 1 / 3, -0.7]
    check(
        cuda,
        WeightedSum(weights, "float32"),
        terms,
        kernels.weighted_sum(weights, terms, "float32"),
    )
