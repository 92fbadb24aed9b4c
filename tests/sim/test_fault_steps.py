"""Faults whose times are given in steps."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.errors import ArgumentError, PeerLostError
from dectool.sim import Steps


def count(comm, steps=10):
    """Return the number of members in each step that the rank takes, which lasts a second."""
    seen = {}
    for step in comm.steps(steps):
        comm.elapse(1.0)
        seen[step] = int(comm.allreduce(1, "sum"))
    return seen


def run(*faults, program=count, n=3, **settings):
    settings = {"missing": "self", "detection": 0.0, **settings}
    return dectool.run(program, n, faults=list(faults), **settings)


def events(result):
    return [tuple(event) for event in result.faults.events]


def test_a_rank_crashes_after_its_own_steps_however_slow_it_is():
    def program(comm):
        for _ in comm.steps(10):
            comm.elapse(1.0 + 2 * comm.rank)

    result = run(sim.Crash(1, Steps(4)), program=program, n=2)
    assert events(result) == [(1, "crash", 12.0)]


def test_a_restart_waits_for_the_steps_of_the_others():
    result = run(sim.Crash(1, Steps(3), restart_after=Steps(2)))
    assert events(result) == [(1, "crash", 3.0), (1, "restart", 5.0)]
    assert list(result.values[0].values()) == [3, 3, 3, 2, 2, 2, 3, 3, 3, 3]
    assert list(result.values[1]) == [6, 7, 8, 9]


def test_a_restart_in_seconds_counts_from_the_crash():
    result = run(sim.Crash(1, Steps(3), restart_after=1.5))
    assert events(result) == [(1, "crash", 3.0), (1, "restart", 4.5)]


def test_a_rank_that_crashes_after_the_step_of_its_restart_returns_at_once():
    def program(comm):
        for _ in comm.steps(10):
            comm.elapse(1.0 + 2 * comm.rank)

    result = run(sim.Crash(1, Steps(2), restart_after=Steps(1)), program=program, n=2)
    assert events(result) == [(1, "crash", 6.0), (1, "restart", 6.001)]


def test_a_restart_beyond_the_last_step_does_not_happen():
    with pytest.warns(RuntimeWarning, match="step 13 of Crash"):
        result = run(sim.Crash(1, Steps(8), restart_after=Steps(5)))
    assert result.faults.crashed == (1,)
    assert result.values[0][9] == 2


def test_timed_crashes_apply_again_after_a_return():
    late, during, after = sim.LateJoin(1, Steps(4)), sim.Crash(1, 1.5, 1.0), sim.Crash(1, 7.5)
    assert events(run(late, during, after)) == [(1, "join", 4.0), (1, "crash", 7.5)]


def test_a_partition_ends_at_a_step_of_the_majority():
    result = run(sim.Partition([2], Steps(2), Steps(5)))
    assert list(result.values[0].values()) == [3, 3, 2, 2, 2, 2, 3, 3, 3, 3]
    assert events(result) == [(2, "left out", 3.0), (2, "restart", 5.0)]


def test_a_slow_period_covers_exactly_the_steps_of_its_rank():
    result = run(sim.SlowPeriod(2, 3.0, Steps(2), Steps(6)))
    assert [tuple(one) for one in result.faults.slow] == [(2, 8.0, 4)]


@pytest.mark.parametrize("compute", [None, sim.Constant(0.5)])
def test_solve_loses_the_messages_of_exactly_these_steps(compute):
    history = dectool.solve(
        algorithms.DGD(0.1),
        problems.Averaging([[0.0], [1.0]]),
        topology=topology.complete(2),
        steps=20,
        backend="sim",
        compute=compute,
        faults=[sim.LinkDown(0, 1, Steps(5), Steps(12))],
        missing="self",
    )
    assert history.faults.messages_lost == 2 * 7


def test_solve_counts_steps_in_a_run_with_a_duration():
    history = dectool.solve(
        algorithms.ADPSGD(0.1),
        problems.Averaging([[0.0], [1.0], [2.0], [3.0]]),
        topology=topology.ring(4),
        duration=10.0,
        backend="sim",
        compute=sim.Constant(0.5),
        faults=[sim.Crash(1, Steps(6))],
        missing="self",
    )
    assert events(history) == [(1, "crash", 3.0)]


def test_ranks_that_pause_do_not_wait_for_a_step_that_they_cannot_reach():
    with pytest.raises(PeerLostError, match="min_workers=3"):
        run(sim.Crash(1, Steps(3), restart_after=Steps(2)), min_workers=3)


def test_a_step_that_is_never_reached_gives_a_warning():
    with pytest.warns(RuntimeWarning, match=r"step 11 of Crash.*the run ended after 10 steps"):
        run(sim.Crash(1, Steps(11)))


def test_a_fault_at_a_step_needs_a_program_with_steps():
    with pytest.raises(ArgumentError, match="neither a distributed optimizer nor comm"):
        run(sim.Crash(1, Steps(1)), program=lambda comm: comm.allreduce(np.ones(1)))


@pytest.mark.parametrize(
    "fault",
    [sim.Crash(1, Steps(10)), sim.LateJoin(1, Steps(10)), sim.LinkDown(0, 1, start=Steps(10))],
)
def test_solve_refuses_a_fault_beyond_its_last_step(fault):
    arguments = algorithms.DGD(lr=0.02), problems.Quadratic.random(4, 2, seed=0)
    options = {"faults": [fault], "missing": "self"}
    with pytest.raises(ArgumentError, match=r"can never happen.*steps=10.*check=False"):
        dectool.solve(*arguments, steps=10, **options)
    with pytest.warns(RuntimeWarning, match="was never reached"):
        dectool.solve(*arguments, steps=10, check=False, **options)
    assert dectool.solve(*arguments, steps=11, **options).status == "completed"


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Steps(0), "count"),
        (lambda: sim.LinkDown(0, 1, Steps(5), Steps(5)), r"start=Steps\(5\) must be below"),
        (lambda: sim.Crash(0, 1.5, Steps(5)), "give both in steps"),
    ],
)
def test_invalid_steps_are_refused(make, message):
    with pytest.raises(ArgumentError, match=message):
        make()
