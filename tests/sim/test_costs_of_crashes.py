"""The costs of a run with crashes do not depend on which steps are recorded."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology

COSTS = ("step", "time", "bytes", "messages", "gradients", "communication_rounds")
FAULTS = {
    "crash": [sim.Crash(1, at=9.5)],
    "at a step": [sim.Crash(1, at=sim.Steps(13))],
    "restart": [sim.Crash(1, at=2.5, restart_after=2.0)],
    "restarts": [sim.Crash(1, at=1.5, restart_after=1.0), sim.Crash(1, at=6.5, restart_after=9.0)],
    "late join": [sim.LateJoin(2, at=3.5), sim.Crash(2, at=8.5)],
    "random": [sim.RandomCrashes(12.0, restart_after=1.5)],
}


def solve(faults, method=algorithms.DGD(lr=0.02), **options):  # noqa: B008 (it is immutable)
    options = {"compute": sim.Constant(1.0), "missing": "self", "faults": faults, **options}
    problem = problems.Quadratic.random(6, 3, seed=0)
    return dectool.solve(method, problem, topology=topology.ring(6), **options)


@pytest.mark.parametrize("backend", ["sim", pytest.param("sim-processes", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", FAULTS)
def test_sparse_records_have_the_costs_of_dense_ones(name, backend):
    dense = solve(FAULTS[name], steps=25)
    sparse = solve(FAULTS[name], steps=25, record_every=10, backend=backend)
    for column in COSTS:
        np.testing.assert_array_equal(sparse[column], dense[column][[0, 10, 20, 25]])


@pytest.mark.parametrize("name", FAULTS)
def test_sparse_times_have_the_costs_of_dense_ones(name):
    dense = solve(FAULTS[name], duration=20.0, record_interval=0.5)
    sparse = solve(FAULTS[name], duration=20.0, record_interval=10.0)
    for column in COSTS:
        np.testing.assert_array_equal(sparse[column], dense[column][::20])


@pytest.mark.parametrize("name", FAULTS)
def test_each_step_that_a_rank_finishes_counts_once(name):
    finished = solve(FAULTS[name], steps=25)["alive"][1:].sum()
    last = solve(FAULTS[name], steps=25, record_every=25).last
    assert (last["gradients"], last["communication_rounds"]) == (finished, 25)
