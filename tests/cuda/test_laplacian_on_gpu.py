"""A step with ``comm.laplacian`` on GPUs."""

import numpy as np
import pytest

import dectool
from dectool import problems, topology
from dectool.algorithms import Algorithm, State
from tests.cuda.test_networks import run_on_one_gpu

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


class PrimalDual(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x, p=0 * x)

    def step(self, comm, s, grad):
        pull = comm.laplacian(s.x)
        return State(x=s.x - 0.1 * (grad(s.x) + s.p + pull), p=s.p + 0.3 * pull)


def test_processes_and_simulated_ranks_have_the_iterates_of_the_cpu(gpus):
    def solve(**options):
        rng = np.random.default_rng(0)
        problem = problems.LeastSquares(rng.normal(size=(20, 3)), rng.normal(size=20), n=4)
        alone = topology.from_matrix(np.eye(4), require_connected=False)
        schedule = topology.periodic([topology.path(4), alone])
        return dectool.solve(PrimalDual(), problem, topology=schedule, steps=5, **options).x

    def simulate():
        return [solve(backend=backend, device="cuda") for backend in ("stacked", "sim")]

    for x in [solve(backend=gpus, device="cuda"), *run_on_one_gpu(gpus, simulate)]:
        np.testing.assert_allclose(x, solve(), atol=1e-13)
