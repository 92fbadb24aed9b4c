"""``solve`` on the elastic backend: local data, an honest clock, and requeued jobs."""

import os
import signal
import time

import numpy as np
import pytest

import dectool
from dectool import algorithms, topology
from tests import on_processes as facts
from tests.problems.test_on_demand import create

pytestmark = pytest.mark.slow


def test_each_rank_loads_only_its_own_shard(elastic):
    options = {"steps": 60, "batch_size": 2, "stop": lambda record: record["step"] >= 9}
    method = algorithms.GTSAGA(lr=0.01)
    real = dectool.solve(method, create(facts.load_own), backend=elastic(), **options)
    facts.assert_as_simulated(real, dectool.solve(method, create(), **options))


def test_waits_for_stragglers_stay_in_the_recorded_time(elastic):
    facts.check_waits_are_recorded(elastic(), stop={"objective": -1.0})


def test_stop_lets_asynchronous_ranks_run_ahead(elastic, tmp_path):
    facts.check_ranks_run_ahead(elastic(), tmp_path, create())


def test_signals_save_the_step_that_the_ranks_have_reached(elastic, tmp_path):
    facts.check_signals_save(elastic(), tmp_path / "run.npz", create(facts.load_own), rank=2)


def test_a_run_that_cannot_save_at_a_signal_says_what_is_lost(elastic, tmp_path, capfd):
    def preempt(record):
        if record["step"] == 10:
            signal.raise_signal(signal.SIGTERM)

    file = tmp_path / "run.npz"
    options = {"steps": 2000, "record_every": 5, "checkpoint": file, "checkpoint_every": 5}
    options |= {"backend": elastic(), "missing": "self", "on_record": preempt}
    previous = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        with pytest.raises(dectool.errors.BackendError, match="stopped early"):
            dectool.solve(facts.Signaled(), create(), **options)
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert "repeats the steps since the last checkpoint" in "".join(capfd.readouterr())
    assert dectool.History.load(file).step >= 5


def lose_two_in_one_step(comm, directory):
    """Return the ranks of each step's operations; step 1 lasts until both lost ranks are back."""
    members = {}
    for step in comm.steps(4):
        if comm.restarts:
            (directory / str(comm.rank)).touch()
        elif step == 1 and comm.rank >= 2:
            os._exit(1)
        while step == 1 and len([*directory.iterdir()]) < 2:
            time.sleep(0.05)
        own = np.eye(4)[comm.rank]
        ranks = comm.neighbor_allreduce(own) * comm.allreduce(own)
        members[step] = np.flatnonzero(ranks).tolist()
    return members


def test_workers_that_restart_within_a_step_join_the_next_together(elastic, tmp_path):
    options = {"topology": topology.complete(4), "backend": elastic(), "missing": "self"}
    (directory := tmp_path / "back").mkdir()
    values = dectool.run(lose_two_in_one_step, args=(directory,), **options).values
    assert [values[0][step] for step in (1, 2, 3)] == [[0, 1], [0, 1, 2, 3], [0, 1, 2, 3]]
    assert [*values[2]] == [*values[3]] == [2, 3]


@pytest.mark.sample(1)
@pytest.mark.parametrize("interval", [0.05, 0.012])
def test_the_change_of_a_timed_run_refers_to_its_previous_record(elastic, interval):
    facts.check_change_of_timed_run(elastic(), create(), interval)
