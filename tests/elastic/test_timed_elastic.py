"""Timed runs on the elastic backend whose ranks step at their own pace."""

import os
import signal

import numpy as np
import pytest

from tests import timed_processes as facts

pytestmark = pytest.mark.slow


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", facts.WAITS)
def test_the_last_record_ends_a_rank_that_waits(elastic, name):
    facts.check_last_record_ends(elastic(), facts.WAITS[name])


def test_stop_sees_what_was_added_to_a_waiting_rank(elastic):
    facts.check_stop_sees_the_window(elastic())


def test_a_computing_rank_has_the_costs_of_each_time(elastic):
    facts.check_costs_of_a_computing_rank(elastic())


@pytest.mark.parametrize("name", facts.DEADLOCKS)
def test_a_deadlock_has_the_history(elastic, name):
    facts.check_deadlock_has_history(elastic(), **facts.DEADLOCKS[name])


def test_times_and_costs_grow_after_a_restart(elastic):
    def work(comm, window, grad):
        grad(window.value)
        comm.elapse(0.02)
        if comm.rank == 2:
            window.add(np.full(2, -1.0 * comm.restarts), [0])
            if grad.step == 15 and not comm.restarts:
                os.kill(os.getpid(), signal.SIGKILL)

    options = {"metrics": {"own": lambda X: X[0, 0]}, "stop": {"own": -9.0}, "missing": "self"}
    history = facts.solve(facts.Calls(work), elastic(), duration=30.0, **options)
    assert history.status == "stopped"  # by what the restarted rank has added
    assert (history["alive"].min(), history.last["alive"]) == (2, 3)
    np.testing.assert_allclose(np.diff(history["time"]), 0.1)
    for name in ("step", "gradients", "messages", "bytes"):
        assert (np.diff(history[name]) >= 0).all(), name
