"""The runs of ``compare`` have the results in a user's ``functools.cache``, wherever they run."""

import importlib
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor

import numpy as np
import pytest

import dectool
from dectool import topology

MODULE = """
import functools, threading, numpy as np
from dectool.algorithms import Algorithm, State
LEVEL = 1.0
@functools.cache
def target(): return np.full(2, LEVEL)
@functools.cache
def lock(): return threading.Lock()
class Jump(Algorithm):
    def init(self, comm, x, grad): return State(x=x)
    def step(self, comm, s, grad):
        lock()
        return State(x=0 * s.x + target())
"""

pytestmark = pytest.mark.filterwarnings("error")


@pytest.fixture(params=["module", "notebook"])
def scope(request, tmp_path, monkeypatch):
    """The variables of the user's code."""
    monkeypatch.chdir(tmp_path)
    if request.param == "notebook":
        variables = {"__name__": "__main__"}
        exec(MODULE, variables)
        yield variables
        return
    (tmp_path / "cached_target.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    yield vars(importlib.import_module("cached_target"))
    del sys.modules["cached_target"]


def compare(scope, **options):
    """Return the distinct results of two runs."""
    runs = dectool.compare(
        [scope["Jump"]()],
        topologies=[topology.ring(3), topology.path(3)],
        x0=np.zeros(2),
        steps=1,
        metrics={"entry": lambda X: X[0, 0]},
        **options,
    )
    return {run.records["entry"][-1] for run in runs}


def list_stored(folder):
    return {path.stat().st_mtime_ns for path in folder.rglob("result.json")}


@pytest.mark.slow
def test_workers_get_an_edited_result_beside_one_that_cannot_be_sent(scope):
    scope["lock"]()
    scope["target"]()[:] = 5
    assert compare(scope, processes=2) == {5}


@pytest.mark.slow
def test_an_executor_keeps_a_result_only_as_long_as_the_caller(scope):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        scope["target"]()[:] = 5
        assert compare(scope, executor=executor) == {5}
        scope["target"].cache_clear()
        assert compare(scope, executor=executor) == {1}


def test_a_stored_run_is_repeated_if_and_only_if_a_result_changes(scope, tmp_path):
    options = {"processes": 1, "directory": "results"}
    assert compare(scope, **options) == {1}
    stored = list_stored(tmp_path)
    assert compare(scope, **options) == {1}  # the first runs have filled the cache
    scope["target"].cache_clear()
    assert compare(scope, **options) == {1}
    assert list_stored(tmp_path) == stored

    for value in 5, 7:
        scope["target"]()[:] = value
        assert compare(scope, **options) == {value}
    stored = list_stored(tmp_path)
    assert compare(scope, **options) == {7}
    assert list_stored(tmp_path) == stored

    scope["target"].cache_clear()
    assert compare(scope, **options) == {1}


def test_a_run_on_an_outdated_result_is_not_reused_without_it(scope):
    options = {"processes": 1, "directory": "results"}
    assert compare(scope, **options) == {1}
    scope["LEVEL"] = 2.0
    assert compare(scope, **options) == {1}  # as in a loop
    scope["target"].cache_clear()
    assert compare(scope, **options) == {2}


def test_a_run_on_a_result_without_a_hash_is_not_reused(scope, monkeypatch):
    def fail(value):
        raise TypeError("no hash")

    monkeypatch.setattr("dectool._studies._given_results.list_sampled_parts", fail)
    for value in 5, 7:
        scope["target"]()[:] = value
        assert compare(scope, processes=1, directory="results") == {value}
