"""With ``offload=False``, the simulated ranks of a solve stay on one GPU."""

from __future__ import annotations

from unittest.mock import patch

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, compression, problems
from dectool.backends.devices import _row_codec
from dectool.backends.devices._device import Decode
from examples.solve_on_gpus import Tracking
from tests.cuda import step_costs
from tests.cuda.checks import checked
from tests.devices import offloading, placement, solves

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


def run_on_one_gpu(gpus, program):
    return gpus.run(checked, n=1, args=(lambda comm, where: program(),), timeout=120).values[0]


def test_a_network_has_the_history_of_the_cpu(gpus):
    run_on_one_gpu(gpus, lambda: solves.check_case("network", "stacked", offload=False))


def test_the_kernels_compress_all_ranks_at_once(gpus):
    run_on_one_gpu(gpus, lambda: [*map(offloading.check_compressor, offloading.KERNELS)])


def test_the_kernels_compress_the_ranks_in_several_launches(gpus):
    def compress_in_pairs():
        with patch.multiple(_row_codec, _MOST_CALLS=2, _plan=_row_codec._plan.__wrapped__):
            return [*map(offloading.check_compressor, offloading.KERNELS)]

    run_on_one_gpu(gpus, compress_in_pairs)


def test_no_launch_has_more_ranks_than_a_grid_of_cuda_has_rows():
    kernel = Decode(compression.MinMax8(), 8, "float32")
    sequence = _row_codec._plan.__wrapped__(kernel, 70_000, (32, 32), (16, 16))
    assert [*map(len, sequence.batches)] == [65_535, 4465]


def test_generated_steps_equal_the_cpus_also_after_a_resume(gpus):
    run_on_one_gpu(gpus, lambda: offloading.check_generated(range(30)))


@pytest.mark.parametrize(
    "method", [Tracking(0.1), offloading.Choco(0.1), offloading.LocalSGD(0.1)], ids=type
)
def test_a_step_neither_copies_nor_waits_and_its_launches_do_not_grow(gpus, method):
    def measure(n):
        problem = problems.Averaging(np.random.default_rng(0).normal(size=(n, 300)))
        with step_costs.meter_steps() as costs:
            dectool.solve(method, problem, steps=6, record_every=6, **offloading.ON_GPU)
        return costs

    few, many = run_on_one_gpu(gpus, lambda: [measure(4), measure(32)])
    assert many["launches"] == few["launches"] > 0
    assert many["waits"] == many["host bytes"] == 0


def test_a_run_with_little_memory_ends_alike(gpus):
    run_on_one_gpu(gpus, placement.check_little_memory)


def test_a_record_waits_once_and_its_launches_do_not_grow(gpus):
    def measure(n, features):
        A = np.random.default_rng(0).normal(size=(2 * n, features))
        problem = problems.LogisticRegression(A, A[:, 0] > 0, n=n, l2=0.1)
        costs = []
        for every in (4, 4, 2):
            before = step_costs.read_costs()
            frees = torch.cuda.memory_stats().get("num_device_free", 0)
            options = {"steps": 4, "record_every": every, "optimum": False, "device": "cuda"}
            dectool.solve(algorithms.ATC(0.1), problem, **options)
            launches, waits, *_ = step_costs.read_costs() - before
            costs.append([launches, waits + frees - torch.cuda.memory_stats()["num_device_free"]])
        return np.subtract(costs[2], costs[1]).tolist()

    small, large = run_on_one_gpu(gpus, lambda: [measure(4, 20), measure(1024, 1100)])
    assert small == large
    assert small[1] == 1
