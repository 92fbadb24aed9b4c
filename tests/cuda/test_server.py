"""A server and its workers run on GPUs."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import AdviceWarning

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


@dataclass(frozen=True)
class Server(algorithms.Algorithm):
    asynchronous = True

    def init(self, comm, x, grad):
        return algorithms.State(x=x, version=0)

    def step(self, comm, s, grad):
        if comm.rank:
            comm.send((grad(s.x), np.array(s.version)), 0)
            x, version = comm.recv(0)
            assert type(x) is type(s.x)
            return algorithms.State(x=x, version=int(version))
        x = s.x
        for _ in range(1, comm.size):
            _, (g, version) = comm.recv_any()
            assert type(g) is type(x)
            assert int(version) == s.version
            x = x - 0.1 * g
        assert comm.recv_any(timeout=0) is None
        for worker in range(1, comm.size):
            comm.send((x, np.array(s.version + 1)), worker)
        return algorithms.State(x=x, version=s.version + 1)


def test_a_server_gives_the_models_of_the_cpu(gpus):
    problem = problems.Quadratic.random(4, 3)
    options = {"topology": topology.ring(4), "steps": 3}
    expected = dectool.solve(Server(), problem, **options)
    with pytest.warns(AdviceWarning, match="falls back to the CPU"):  # NCCL has no tags
        history = dectool.solve(Server(), problem, backend=gpus, device="cuda", **options)
    np.testing.assert_allclose(history.x, expected.x, rtol=1e-12)
