"""A run that does not fit into memory names the argument to change."""

import gc
import tracemalloc

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._solve.arguments import _memory, _record_interval
from dectool.errors import ArgumentError

PROBLEM = problems.Quadratic.random(4, 50, seed=0)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_arrays_are_checked_as_they_grow_if_the_run_may_stop(backend, monkeypatch):
    def solve(last):
        def stop(record):
            return record["step"] >= last

        options = {"steps": 10**9, "metrics": {"path": lambda X: X}, "backend": backend}
        return dectool.solve(algorithms.NIDS(0.05), PROBLEM, stop=stop, **options)

    fitting = 100
    monkeypatch.setattr(_record_interval, "ALWAYS_FITS", 0)
    monkeypatch.setattr(_record_interval, "memory_limit", lambda: fitting * 4 * 4 * 50 * 8)
    assert solve(50)["path"].shape == (51, 4, 50)
    with pytest.raises(ArgumentError, match="pass record_every=") as caught:
        solve(500)
    assert 0.9 * fitting <= len(caught.value.history["path"]) <= fitting


def test_a_failed_allocation_names_the_sizes_and_is_not_stored(tmp_path):
    problem = problems.LeastSquares(np.eye(8), np.ones(8), n=4)
    options = {"batch_size": 10**15, "steps": 1, "processes": 1, "directory": tmp_path}
    with pytest.raises(MemoryError, match=f"n=4 ranks.*batch_size={10**15}.*a smaller") as caught:
        dectool.compare([algorithms.DGD(0.1)], problem, **options)
    assert isinstance(caught.value, ArgumentError)
    assert not any(tmp_path.rglob("result.json"))


class KeepsAll(algorithms.Algorithm):
    def init(self, comm, x, grad):
        return algorithms.State(x=x, rows=comm.allgather(x))

    def step(self, comm, s, grad):
        raise AssertionError("the run is refused before its first step")


@pytest.mark.parametrize(
    ("algorithm", "dim", "cause"),
    [(algorithms.Gossip(), 100_000, "x0 of 100 ranks"), (KeepsAll(), 2_000, "field 'rows'")],
)
def test_a_state_that_cannot_fit_is_refused_by_name(algorithm, dim, cause, monkeypatch):
    monkeypatch.setattr(_memory, "memory_limit", lambda: 10**8)
    with pytest.raises(ArgumentError, match=f"allgather.*fewer ranks.*{cause}.* would take"):
        dectool.solve(algorithm, topology=topology.ring(100), x0=np.zeros(dim), steps=2)


def test_a_run_holds_five_copies_of_its_state_and_leaves_none():
    class Pull(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return algorithms.State(x=x)

        def step(self, comm, s, grad):
            return algorithms.State(x=0.5 * s.x + comm.neighbor_allreduce(s.x))

    def run(x0):
        dectool.solve(Pull(), topology=topology.ring(32), x0=x0, steps=4, record_every=4)

    run(np.ones(5))
    x0 = np.ones(50_000)
    gc.disable()
    tracemalloc.start()
    try:
        run(x0)
        left, peak = np.array(tracemalloc.get_traced_memory()) / (32 * x0.nbytes)
    finally:
        tracemalloc.stop()
        gc.enable()
    assert left < 0.5
    assert peak < 5.5  # the state, its last record, and the three results of the step
