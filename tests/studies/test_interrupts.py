"""An interrupted study keeps its finished runs, and a notebook gets a name for such work."""

from types import SimpleNamespace

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._solve.records import _interrupt

PROBLEM = problems.Quadratic.random(4, 2, seed=0)
TUNE = {algorithms.EXTRA: {"lr": [0.01, 0.02]}}


def experiment(method, seed, lr):
    if (lr, seed) == (0.02, 1):
        raise KeyboardInterrupt
    return dectool.solve(method(lr), PROBLEM, steps=5, seed=seed)


@pytest.fixture
def variables(monkeypatch):
    """The namespace of a notebook."""
    namespace = {}
    shell = SimpleNamespace(user_ns=namespace, push=namespace.update)
    monkeypatch.setattr(_interrupt, "shell", lambda: shell)
    return namespace


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_study_keeps_its_finished_runs(is_stored, tmp_path):
    directory = tmp_path if is_stored else None
    with pytest.raises(KeyboardInterrupt, match="3 finished runs are in this exc") as caught:
        dectool.study(experiment, TUNE, seeds=2, processes=1, directory=directory)
    kept = caught.value.comparison
    assert [(run.settings["lr"], run.seed) for run in kept] == [(0.01, 0), (0.01, 1), (0.02, 0)]
    np.testing.assert_array_equal(kept.runs[2].x, experiment(algorithms.EXTRA, 0, 0.02).x)
    assert "EXTRA" in str(kept)


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_comparison_keeps_the_runs_of_an_unfinished_share(processes, capfd):
    def metric(X):
        if np.abs(X).max() > 1e3:
            raise KeyboardInterrupt
        return 0.0

    options = {"topologies": [topology.ring(4)], "steps": 3, "metrics": {"own": metric}}
    sweep = {"lr": [0.01, 1e5, 0.02, 2e5]}  # each worker is interrupted in its second run
    with pytest.raises(KeyboardInterrupt) as caught:
        dectool.compare([algorithms.DGD(0.1)], PROBLEM, sweep=sweep, processes=processes, **options)
    kept = caught.value.comparison
    assert [run.settings["lr"] for run in kept] in ([0.01], [0.02], [0.01, 0.02])
    assert kept.about["steps"] == 3
    assert "Traceback" not in capfd.readouterr().err


def test_each_interrupt_gets_a_name_that_is_not_in_use(variables):
    variables["interrupted_comparison"] = "mine"
    expected = dict(variables)
    for name in ("interrupted_comparison_2", "interrupted_comparison_3"):
        with pytest.raises(KeyboardInterrupt, match=f"in the variable {name}") as caught:
            dectool.study(experiment, TUNE, seeds=2, processes=1)
        expected[name] = caught.value.comparison
    assert variables == expected


def test_a_deadlock_gets_a_name_unless_a_study_handles_it(variables):
    class Stuck(algorithms.Algorithm):
        def init(self, comm, x0, grad):
            return algorithms.State(x=x0)

        def step(self, comm, state, grad):
            comm.recv((comm.rank + 1) % comm.size)

    options = {"steps": 2, "backend": "sim"}
    dectool.compare([Stuck()], PROBLEM, topologies=[topology.ring(4)], processes=1, **options)
    assert not variables
    with pytest.raises(dectool.DeadlockError, match="in the variable interrupted_history"):
        dectool.solve(Stuck(), PROBLEM, **options)
    assert variables["interrupted_history"].step == 0
