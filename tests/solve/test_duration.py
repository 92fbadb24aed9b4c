"""Solves with a duration: times of records, and excluded arguments."""

from __future__ import annotations

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.errors import ArgumentError, ArgumentTypeError, LivelockError, UnsupportedOperation

N, RING = 8, topology.ring(8)
PAIR = {"problem": problems.Quadratic.random(2, 2), "topology": topology.ring(2)}
PROBLEM = problems.Quadratic(h=np.arange(1.0, 9.0)[:, None], b=np.arange(8.0)[:, None])


class Alone(algorithms.Algorithm):
    """Never communicates, changes x in place, and cannot be vectorized after its second step."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        lr = 0.01 if grad.step > 1 and comm.rank == 0 else 0.02
        s.x[:] -= lr * grad(s.x)
        return s


class Unstated(Alone):
    asynchronous = True


def solve(algorithm=None, **options):
    options = {"duration": 20.0, "backend": "sim", "compute": sim.Constant(1.0), **options}
    algorithm = algorithms.NewestModelAverage(lr=0.02) if algorithm is None else algorithm
    return dectool.solve(algorithm, **{"problem": PROBLEM, "topology": RING, **options})


class Free(Alone):
    waits = False


@pytest.mark.parametrize("backend", [None, "stacked"])
def test_ranks_that_never_wait_keep_their_own_pace_without_being_asynchronous(backend):
    options = {"duration": 3.5, "compute": sim.PerRank([0.5, 1.0]), "backend": backend}
    history = solve(Free(), **PAIR, **options)
    assert (history.about["backend"], history.last["gradients"]) == ("sim", 7 + 3)
    comparison = dectool.compare(
        [Free()],
        PAIR["problem"],
        topologies=[PAIR["topology"]],
        seeds=[0, 1],
        processes=1,
        **options,
    )
    assert [run.records["gradients"][-1] for run in comparison] == [7 + 3] * 2


def test_records_are_of_equal_times():
    history = solve(record_interval=4.0)
    assert history.records["time"].tolist() == [0.0, 4.0, 8.0, 12.0, 16.0, 20.0]
    assert history.records["step"].tolist() == [0, 4, 8, 12, 16, 20]
    assert history.status == "completed"
    assert history.about["duration"] == 20.0
    assert len(solve().records["time"]) == 101


def test_slow_ranks_do_not_hold_up_the_others():
    """Each rank takes as many steps as it has time for; a record is of what it has by then."""
    ranks = sim.PerRank([1.0] * 7 + [4.0])
    history = solve(algorithms.ADPSGD(lr=0.02), compute=ranks, record_interval=10.0)
    assert history.state["k"].tolist() == [20] * 7 + [5]
    assert history.last["step"] == history.last["communication_rounds"] == 145 / 8
    assert "18 steps" in repr(history)


@pytest.mark.filterwarnings("ignore:.*cannot do for all ranks at once")
@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize("algorithm", [algorithms.DGD(lr=0.02), Alone()])
def test_a_synchronous_run_has_the_records_of_its_steps(algorithm, backend):
    options = {"backend": backend, "compute": sim.PerRank([4.0] + [1.0] * 7)}
    timed = solve(algorithm, record_interval=3.0, stop={"change": 1e-9}, **options)
    counted = solve(algorithm, duration=None, steps=5, **options)
    assert timed.status == "completed"
    assert timed["time"].tolist() == [0, 3, 6, 9, 12, 15, 18, 20]
    assert timed["step"].tolist() == [0, 0, 1, 2, 3, 3, 4, 5]
    for name in ("distance", "bytes", "gradients", "communication_rounds"):
        assert timed[name].tolist() == counted[name][timed["step"]].tolist()
    np.testing.assert_array_equal(timed.x, counted.x)


def test_a_synchronous_run_on_processes_ends_at_one_step(cluster):
    method = algorithms.EXTRA(lr=0.02)
    timed = solve(method, backend=cluster, duration=0.2, compute=sim.Constant(0.02))
    assert timed.last["time"] == 0.2
    assert timed.step <= 10
    np.testing.assert_array_equal(timed.x, solve(method, duration=None, steps=timed.step).x)


def test_processes_are_charged_for_a_straggler_that_changes(cluster):
    class TakeTurns(Alone):
        def step(self, comm, s, grad):
            comm.elapse(0.1 if comm.rank == grad.step % N else 0.0)
            return s

    assert solve(TakeTurns(), backend=cluster, duration=0.35, compute=None).step <= 3


def test_a_record_shows_the_last_step_that_is_done():
    """With steps of 1 s, the record of 2.5 s shows step 2, and that of 3 s shows step 3."""
    for interval, done in ((2.5, 2), (3.0, 3)):
        once = solve(duration=interval, record_interval=interval)
        counted = solve(duration=None, steps=done)
        np.testing.assert_array_equal(once.x, counted.x)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("length", [0.1, 0.3, 1 / 3, 7e-6])
def test_a_step_is_in_the_record_of_its_end_whatever_its_length(length):
    """Sums of such lengths are not their multiples, to the last bit."""
    history, plain = (
        solve(compute=sim.Constant(one), duration=40 * one, record_interval=one)
        for one in (length, 1.0)
    )
    assert history["messages"].tolist() == plain["messages"].tolist()
    assert history["distance"].tolist() == plain["distance"].tolist()


@pytest.mark.slow
def test_it_approaches_the_optimum_in_time_not_in_steps():
    """Ranks of random pace: the gap shrinks with the seconds."""
    history = solve(
        algorithms.NewestModelAverage(lr=0.02), duration=200.0, compute=sim.Exponential(1.0)
    )
    gaps = history.records["gap"]
    assert gaps[-1] < 0.1 * gaps[10] < 0.1 * gaps[1]


@pytest.mark.slow
def test_stop_holds_for_records():
    limit = solve(duration=100.0).records["gap"][50]
    history = solve(duration=100.0, stop={"gap": float(limit)})
    assert history.status == "stopped"
    assert history.records["time"][-1] == 50.0


def test_dead_ranks_do_not_hold_up_the_others():
    history = solve(faults=[sim.Crash(3, at=7.5)], missing="self", record_interval=5.0)
    assert history.records["alive"].tolist() == [8, 8, 7, 7, 7]
    assert np.isnan(history.x[3]).all()
    assert np.isfinite(np.delete(history.x, 3, axis=0)).all()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "kind", "words"),
    [
        ({"duration": None}, ArgumentError, "steps=None and duration=None: specify exactly one"),
        ({"steps": 5}, ArgumentError, "steps=5 and duration=20.0: specify exactly one"),
        ({"duration": -1.0}, ArgumentError, "duration=-1.0 must be finite and above 0"),
        ({"duration": "long"}, ArgumentTypeError, "duration='long' must be a number"),
        ({"record_interval": 0.0}, ArgumentError, "record_interval=0.0 must be"),
        ({"record_interval": 21.0}, ArgumentError, "longer than duration=20.0"),
        ({"record_every": 2}, ArgumentError, "record_every=2 counts steps"),
        ({"duration": None, "steps": 5, "record_interval": 1.0}, ArgumentError, "record_every="),
        ({"algorithm": algorithms.DGD(lr=0.1), "compute": None}, LivelockError, "never elapses"),
        ({"algorithm": Unstated()}, ArgumentError, "Set waits = False"),
        ({"algorithm": Alone(), "compute": None, **PAIR}, LivelockError, "never elapses"),
        ({"backend": "stacked", "compute": None}, UnsupportedOperation, "use backend='sim'"),
        ({"compute": None}, LivelockError, "steps take no time, and duration= never elapses"),
    ],
)
def test_what_does_not_go_together_is_refused(options, kind, words):
    with pytest.raises(kind, match=words):
        solve(**options)


@pytest.mark.timed
@pytest.mark.processes
def test_real_seconds():
    history = dectool.solve(
        algorithms.NewestModelAverage(lr=0.02),
        problems.Quadratic(h=np.ones((2, 1)), b=np.ones((2, 1))),
        topology=topology.complete(2),
        backend="mpi",
        duration=1.0,
        record_interval=0.25,
        compute=sim.Constant(0.01),
        timeout=30.0,
    )
    np.testing.assert_allclose(history.records["time"], [0, 0.25, 0.5, 0.75, 1.0])
    assert history.records["gap"][-1] < history.records["gap"][0]
