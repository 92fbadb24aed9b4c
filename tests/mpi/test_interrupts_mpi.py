"""An interrupted solve on MPI keeps its records."""

import os
import signal
import time
from contextlib import suppress
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

import dectool
from dectool import algorithms, problems

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

PROBLEM = problems.Quadratic.random(2, 3, seed=0)
ENDLESS = 10**7


@dataclass(frozen=True)
class Pressing(algorithms.Algorithm):
    """Rank 1 interrupts the process ``caller`` in a step, or else raises the interrupt itself."""

    when: int = -1
    caller: int = 0
    seconds: float = 0.0

    def init(self, comm, x0, grad):
        return algorithms.State(x=x0)

    def step(self, comm, state, grad):
        time.sleep(self.seconds)
        if grad.step == self.when and comm.rank == 1:
            if not self.caller:
                raise KeyboardInterrupt
            os.kill(self.caller, signal.SIGINT)
        return state.replace(x=comm.neighbor_allreduce(state.x - 0.01 * grad(state.x)))


@pytest.fixture
def caller():
    """The ID of this process, which handles SIGINT as in a terminal, and must keep no new child."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    children = set(psutil.Process().children(recursive=True))
    yield os.getpid()
    signal.signal(signal.SIGINT, previous)
    assert set(psutil.Process().children(recursive=True)) <= children


def interrupt(algorithm, problem=PROBLEM, backend="mpi", steps=ENDLESS, **options):
    """Return the history of an interrupted solve, and a simulation of as many steps."""
    with pytest.raises(KeyboardInterrupt, match="The records up to step") as caught:
        dectool.solve(algorithm, problem, steps=steps, record_every=1, backend=backend, **options)
    history = caught.value.history
    assert history.status == "interrupted"
    whole = dectool.solve(Pressing(), problem, steps=history.step, record_every=1, backend="sim")
    for name in ("step", "objective", "change", "bytes"):
        np.testing.assert_allclose(history[name], whole[name], rtol=1e-12, err_msg=name)
    return history, whole


@pytest.mark.parametrize("options", [{}, {"stop": {"distance": 0.0}}], ids=["blocks", "live"])
def test_the_records_reach_the_step_in_which_a_rank_is_interrupted(options, cluster):
    history, whole = interrupt(Pressing(when=7), backend=cluster, **options)
    assert history.step == 7
    np.testing.assert_array_equal(history.x, whole.x)


def test_ranks_with_their_own_shards_pass_on_the_records_of_slow_steps(cluster):
    problem = problems.from_functions(
        lambda x, b: np.sum((x - b) ** 2) / 2,
        lambda rank: np.full(3, rank + 1.0),
        grad=lambda x, b: x - b,
        shape=3,
        n=2,
    )
    history, _ = interrupt(Pressing(when=3, seconds=0.51), problem, cluster)
    assert history.step == 3
    assert np.isnan(history.x).all()
    assert "interrupted" in repr(history)
    assert "interrupted" in history._repr_html_()


def test_a_cluster_keeps_a_block_that_is_not_full_and_runs_again(caller):
    with dectool.Cluster(2) as cluster:
        history, whole = interrupt(Pressing(5, caller, 0.02), backend=cluster)
        assert history.step >= 5
        np.testing.assert_array_equal(history.x, whole.x)
        assert dectool.solve(Pressing(), PROBLEM, steps=2, backend=cluster).step == 2


def test_the_iterates_are_those_of_the_last_record_despite_a_later_save(caller, tmp_path):
    options = {"steps": ENDLESS, "record_every": 1000, "checkpoint": tmp_path / "run.npz"}
    with pytest.raises(KeyboardInterrupt) as caught:
        dectool.solve(
            Pressing(5, caller, 0.02), PROBLEM, backend="mpi", checkpoint_every=1000, **options
        )
    assert dectool.History.load(options["checkpoint"]).step > 5
    assert caught.value.history.step == 0
    assert not caught.value.history.x.any()


@pytest.mark.parametrize("steps", [1000, ENDLESS], ids=["at the end", "in a pause"])
def test_an_interrupt_does_not_wait_for_the_slow_metrics_of_a_block(steps, caller):
    calls = []

    def slow(X):
        calls.append(None)
        if len(calls) == 4:
            os.kill(caller, signal.SIGINT)
        time.sleep(0.1)
        return 0.0

    history, _ = interrupt(Pressing(), steps=steps, metrics={"slow": slow})
    assert 3 <= history.step < 1000


@pytest.mark.parametrize("length", [{"steps": ENDLESS}, {"duration": 1e3, "record_interval": 0.02}])
def test_asynchronous_ranks_keep_their_records(length, caller):
    class Asynchronous(Pressing):
        asynchronous = True
        waits = False

    with pytest.raises(KeyboardInterrupt) as caught:
        dectool.solve(Asynchronous(10, caller, 0.02), PROBLEM, backend="mpi", **length)
    assert len(caught.value.history) >= 5


@pytest.mark.parametrize(("is_monitor", "expected"), [(True, 20), (False, 1)])
def test_only_slow_measuring_costs_records_after_a_stop(is_monitor, expected, monkeypatch):
    from dectool.backends._jobs._records import StepRecord
    from dectool.backends.mpi.messages import _records

    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    steps = []

    def collect(observation):
        steps.append(observation.step)
        clock.now += 5.0
        observer.monitor_time += 5.0 * is_monitor

    def give_up():
        raise InterruptedError

    observer = SimpleNamespace(collect=collect, monitor_time=0.0)
    monkeypatch.setattr(_records, "time", clock)
    monkeypatch.setattr(_records._stop, "is_requested", lambda: True)
    with suppress(InterruptedError):
        _records.deliver(observer, [[StepRecord(k, None, 0.0, 0, 0) for k in range(20)]], give_up)
    assert len(steps) == expected
