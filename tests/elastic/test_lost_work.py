"""The records of ``solve`` count what a worker has done between its last record and its crash."""

import os
import signal

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._solve.records._costs import Total


class Crashing(algorithms.Algorithm):
    """Takes one gradient in each step; rank 1 dies as it begins step 7."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, state, grad):
        if comm.rank == 1 and grad.step == 7 and not comm.restarts:
            os.kill(os.getpid(), signal.SIGKILL)
        return state.replace(x=comm.neighbor_allreduce(state.x - 0.01 * grad(state.x)))


@pytest.mark.slow
def test_the_costs_do_not_depend_on_the_records(elastic):
    problem = problems.Quadratic(h=np.ones((3, 2)), b=np.arange(6.0).reshape(3, 2))
    options = {"steps": 10, "topology": topology.complete(3), "missing": "self"}
    dense, sparse = (
        dectool.solve(
            Crashing(), problem, backend=elastic(max_restarts=0), record_every=every, **options
        )
        for every in (1, 5)
    )
    per_step = dense["gradients"][1] / 3
    assert dense.last["gradients"] == sparse.last["gradients"] == (10 + 7 + 10) * per_step
    assert sparse.last["messages"] >= 7 * 6 + 3 * 2
    assert (np.diff(dense["messages"]) > 0).all()


@pytest.mark.parametrize("fills_in", [False, True])
def test_a_restart_between_two_records_loses_no_count(fills_in):
    total = Total(2, fills_in=fills_in)
    total.update([2, 2], None)
    total.end(1, 5, is_back=True)
    assert total.update([9, 3], None) == 9 + 5 + 3
