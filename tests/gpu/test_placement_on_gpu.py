"""By default, a simulation keeps its state on the GPU, and moves it to the CPU at any doubt."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, compression, topology
from tests.devices import placement, solves


@pytest.mark.parametrize("name", solves.CASES)
def test_every_kind_of_problem_stays(name):
    assert "offload" not in solves.check_case(name, "stacked").about


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("first", [0, 11])
def test_the_spot_check_repairs_a_step(first, dtype):
    placement.check_spot_check(first, dtype)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("n", "dim"), [(1000, 20), (64, 10_000), (8, 1_000_000)])
def test_the_spot_check_lets_rounding_pass(n, dim, seed):
    placement.check_rounding_passes(n, dim, seed)


def test_generated_steps_equal_those_with_offload():
    placement.check_generated(range(100))


def test_a_run_with_little_memory_ends_alike():
    placement.check_little_memory()


class CompressedGossip(algorithms.Algorithm):
    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        return s.replace(x=comm.neighbor_allreduce(s.x, compressor=compression.MinMax8()))


def test_the_kernels_compress_more_ranks_than_one_launch_takes():
    x0 = np.random.default_rng(0).normal(size=(70_000, 8))
    options = {"topology": topology.ring(len(x0)), "x0": x0, "steps": 2, "check": False}
    found = dectool.solve(CompressedGossip(), None, device="cuda", offload=False, **options)
    expected = dectool.solve(CompressedGossip(), None, **options)
    np.testing.assert_allclose(found.x, expected.x, rtol=0, atol=1e-9)
