"""Timed runs on MPI whose ranks step at their own pace."""

import numpy as np
import pytest

import dectool
from benchmarks.simulation.asynchronous_mpi import CASES
from dectool.errors import DeadlockError
from tests import timed_processes as facts
from tests.on_processes import load_own
from tests.problems.test_on_demand import create

pytestmark = pytest.mark.slow

WAITS = facts.WAITS | {"recv_any": lambda comm, window: comm.recv_any()}


@pytest.mark.parametrize("name", WAITS)
def test_the_last_record_ends_a_rank_that_waits(cluster, name):
    facts.check_last_record_ends(cluster, WAITS[name])
    assert cluster.run(lambda comm: comm.allreduce(np.ones(1))[0], n=3).values == [1.0] * 3


def test_the_last_record_ends_the_queue_for_a_lock_on_another_node(cluster):
    facts.check_last_record_ends(cluster, facts.hold_lock, way="messages")


def test_the_last_record_ends_a_rank_in_init(cluster):
    facts.check_last_record_ends(cluster, WAITS["recv"], in_init=True)


@pytest.mark.parametrize("way", ["memory", "messages"])
def test_stop_sees_what_was_added_to_a_waiting_rank(cluster, way):
    facts.check_stop_sees_the_window(cluster, way)


def test_divergence_ends_waiting_ranks(cluster):
    facts.check_divergence_ends(cluster)


def test_a_computing_rank_has_the_costs_of_each_time(cluster):
    facts.check_costs_of_a_computing_rank(cluster)


@pytest.mark.parametrize("name", facts.DEADLOCKS)
def test_a_deadlock_has_the_history(cluster, name):
    facts.check_deadlock_has_history(cluster, **facts.DEADLOCKS[name])


def test_a_history_of_ranks_that_measure_their_own_shards_survives_a_deadlock(cluster):
    method = facts.Calls(lambda comm, window, grad: comm.recv_any())
    options = {"duration": 60.0, "record_interval": 0.1, "timeout": 2.0}
    with pytest.raises(DeadlockError) as caught:
        dectool.solve(method, create(load_own), backend=cluster, **options)
    assert np.isfinite(caught.value.history["objective"][10])


def test_waits_with_a_timeout_are_no_deadlock(cluster):
    method = facts.Calls(lambda comm, window, grad: comm.recv_any(timeout=facts.FOREVER))
    assert facts.solve(method, cluster, duration=0.8).status == "completed"


def test_an_error_reaches_the_caller_while_others_poll(cluster):
    def work(comm, window, grad):
        comm.elapse(0.15 / comm.rank)
        WAITS["polls a window"](comm, window)

    with pytest.raises(ZeroDivisionError):
        facts.solve(facts.Calls(work), cluster, duration=60.0)


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", CASES)
def test_the_classes_of_the_manual_train_with_stragglers(cluster, name):
    facts.check_trains(cluster, name)
