"""A metric gets one entry per rank for every field, also while the ranks agree."""

from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim
from dectool.algorithms import Algorithm, State

N = 4
PROBLEM = problems.Quadratic.random(N, 2, seed=0)
BACKENDS = [
    "stacked",
    "sim",
    pytest.param("sim-processes", marks=pytest.mark.slow),
    pytest.param("mpi", marks=pytest.mark.processes),
]
METRICS = {
    "sent": lambda X, state: np.sum(state["sent"]),
    "nested": lambda X, state: np.nansum(state["memory"]["weights"][1]),
    "warm": lambda X, state: state["phase"].count("warm"),
}


@dataclass(frozen=True)
class Triggered(Algorithm):
    """All ranks send in the first 15 steps, and the odd ones afterwards."""

    lr: float = 0.01

    def init(self, comm, x, grad):
        return State(x=x, sent=0, memory={"weights": (1.0, 0.5)}, phase="warm")

    def step(self, comm, s, grad):
        sends = 1 if grad.step < 15 else comm.rank % 2
        x = comm.neighbor_allreduce(s.x) - self.lr * grad(s.x)
        return s.replace(x=x, sent=s.sent + sends)


def check(history):
    assert history["sent"].tolist() == [*range(0, 61, N), 62, 64]
    assert (history["nested"] == N / 2).all()
    assert (history["warm"] == N).all()


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_sum_over_the_ranks_is_the_total(backend):
    history = dectool.solve(Triggered(), PROBLEM, steps=17, metrics=METRICS, backend=backend)
    check(history)
    assert history.state["memory"] == {"weights": (1.0, 0.5)}


def test_the_runs_of_a_comparison_get_their_own_ranks():
    methods = {"slow": Triggered(0.01), "fast": Triggered(0.02)}
    for run in dectool.compare(methods, PROBLEM, steps=17, metrics=METRICS, processes=1):
        check(run.records)


def test_a_metric_that_is_added_to_a_finished_run_gets_all_ranks():
    finished = dectool.solve(Triggered(), PROBLEM, steps=3)
    history = dectool.solve(Triggered(), PROBLEM, steps=3, metrics=METRICS, resume=finished)
    assert history.last["sent"] == 3 * N


def test_a_crashed_rank_is_blank_whether_or_not_the_others_agree():
    options = {"faults": [sim.Crash(0, at=sim.Steps(2))], "missing": "self", "metrics": METRICS}
    history = dectool.solve(Triggered(), PROBLEM, steps=16, **options)
    assert history["sent"][-3:].tolist() == [3 * 14, 3 * 15, 3 * 15 + 2]
    assert (history.last["nested"], history.last["warm"]) == (1.5, 3)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_the_counter_of_a_built_in_method_has_a_rank_axis(backend):
    metrics = {"ranks": lambda X, state: min(map(len, state.values()))}
    method = algorithms.ProxSkip(lr=0.01, p=0.5)
    history = dectool.solve(method, PROBLEM, steps=15, metrics=metrics, backend=backend)
    assert (history["ranks"] == N).all()
