"""A metric pays only for the fields that it reads, and for the generators that it can reach."""

import copy
import pickle
import random

import numpy as np
import pytest
from scipy import stats

import dectool
from dectool import problems, topology
from dectool._solve import _rng_positions
from dectool._solve.records import _lazy_state
from dectool._user_code._effects import may_draw
from dectool.algorithms import Algorithm, State

PROBLEM = problems.Quadratic.random(4, 2, seed=0)
DRAW = np.random.rand
FROZEN = stats.norm()


class Counting(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x, table=np.zeros_like(x), k=0)

    def step(self, comm, s, grad):
        s.table[:] += 1
        return s.replace(x=comm.neighbor_allreduce(s.x - 0.1 * grad(s.x)), k=s.k + 1)


def solve(**options):
    return dectool.solve(Counting(), PROBLEM, topology=topology.ring(4), steps=20, **options)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_only_the_fields_that_a_metric_reads_are_copied(backend, monkeypatch):
    copied = []
    monkeypatch.setattr(_lazy_state, "snapshot", lambda value: copied.append(value) or value)
    history = solve(metrics={"k": lambda X, state: state.k}, backend=backend)
    assert history["k"].tolist() == copied == list(range(21))


@pytest.mark.parametrize(
    "keep", [lambda state: state, copy.copy, dict, State.replace, State.items, pickle.dumps]
)
def test_a_metric_may_keep_its_state_and_read_it_later(keep):
    kept = []
    solve(metrics={"own": lambda X, state: kept.append(keep(state)) or 0})
    states = [dict(pickle.loads(value) if type(value) is bytes else value) for value in kept]
    assert [state["table"][0, 0] for state in states] == list(range(21))


def test_a_metric_changes_only_its_own_copy():
    def spoil(X, state):
        state["table"][:] = -1
        return 0

    history = solve(metrics={"spoil": spoil, "read": lambda X, state: state["table"].max()})
    assert history["read"].tolist() == list(range(21))


@pytest.mark.parametrize(
    "metric",
    [
        lambda X: np.random.rand(),  # noqa: NPY002
        lambda X: DRAW(),
        lambda X: random.gauss(),
        lambda X: stats.norm.rvs(),
        lambda X: FROZEN.rvs(),
        lambda X: getattr(np, "ran" + "dom").rand(),
        lambda X: __import__("random").gauss(),
    ],
)
def test_any_way_to_a_global_generator_keeps_the_guard(metric):
    assert may_draw(metric)


def test_mathematics_needs_no_guard(monkeypatch):
    calls = []
    read = _rng_positions.global_states
    monkeypatch.setattr(
        _rng_positions, "global_states", lambda *args: calls.append(0) or read(*args)
    )
    records = []
    metrics = {"f": lambda X, state: PROBLEM.objective(X[0]) + np.linalg.norm(state.table)}
    solve(metrics=metrics, on_record=records.append)
    assert len(records) == 21
    assert len(calls) <= 3  # at the start and at the end
