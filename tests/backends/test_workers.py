"""Worker processes: what they pass on to the caller, and how they share memory."""

import os
import time
import warnings
from contextlib import closing
from functools import partial

import pytest

from dectool._training.processes._start import _check_memory
from dectool.backends._jobs import _workers
from dectool.backends._jobs._workers import WorkerPool, call_in_new_process
from dectool.errors import ArgumentError, BackendError

pytestmark = pytest.mark.slow


def run(jobs, count, **options):
    with closing(WorkerPool("the test", **options)) as workers:
        return {number: result() for number, result in workers.run(jobs, count)}


def wait_for(path):
    while not path.exists():
        time.sleep(0.01)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_output_warnings_and_errors_reach_the_caller(capsys, monkeypatch, method):
    def fail():
        print("été", end="")
        warnings.warn("careful", RuntimeWarning, stacklevel=1)
        raise KeyError("outer") from ValueError("inner")

    monkeypatch.setenv("DECTOOL_START_METHOD", method)
    with pytest.warns(RuntimeWarning, match="careful"), pytest.raises(KeyError) as caught:
        call_in_new_process(fail)
    assert repr(caught.value.__cause__) == "ValueError('inner')"
    assert capsys.readouterr().out == "été"


def test_an_error_that_cannot_be_unpickled_keeps_its_text():
    class TwoPartError(Exception):
        def __init__(self, first, second):
            super().__init__(f"{first} and {second}")

    def fail():
        raise TwoPartError("this", "that")

    with pytest.raises(BackendError, match="TwoPartError: this and that"):
        call_in_new_process(fail)


def test_a_worker_flushes_the_files_that_a_job_left_open(tmp_path):
    def log():
        time.kept = (tmp_path / "log").open("w")
        time.kept.write("last line")

    call_in_new_process(log)
    assert (tmp_path / "log").read_text() == "last line"


def test_a_death_is_noticed_although_a_daemon_has_the_connection(tmp_path):
    def die():
        if os.fork() == 0:
            os.setsid()
            (tmp_path / "detached").touch()
            wait_for(tmp_path / "noticed")
        wait_for(tmp_path / "detached")
        os._exit(3)

    try:
        with pytest.raises(BackendError, match="died with exit code 3"):
            call_in_new_process(die)
    finally:
        (tmp_path / "noticed").touch()


@pytest.mark.parametrize(("is_single_use", "processes"), [(False, 2), (True, 5)])
def test_workers_are_reused_unless_jobs_spoil_them(is_single_use, processes):
    assert len({*run([os.getpid] * 5, 2, is_single_use=is_single_use).values()}) == processes


def test_the_latest_job_is_postponed_when_memory_runs_short(tmp_path, monkeypatch, caplog):
    def first():
        wait_for(tmp_path / "freed")
        return os.environ["DECTOOL_CORES"]

    def second():
        if not (tmp_path / "freed").exists():
            try:
                (tmp_path / "taken").touch()
                time.sleep(600)
            finally:
                (tmp_path / "taken").rename(tmp_path / "freed")
        return os.environ["DECTOOL_CORES"]

    monkeypatch.setenv("DECTOOL_CORES", "4")
    monkeypatch.setattr(
        _workers, "available_bytes", lambda: 9 if (tmp_path / "taken").exists() else 100
    )
    assert run([first, second], 2) == {0: "2", 1: "4"}
    assert "memory is short, so the test continues with 1 at a time" in caplog.text


def test_ranks_that_do_not_fit_beside_another_run_are_tried_alone(monkeypatch):
    def simulate(ranks):
        _check_memory(ranks, 1, available=int(os.environ["DECTOOL_CORES"]))
        return ranks

    monkeypatch.setenv("DECTOOL_CORES", "2")
    assert run([partial(simulate, 2), partial(simulate, 1)], 2) == {0: 2, 1: 1}
    with pytest.raises(ArgumentError, match="n=3 does not fit in memory"):
        run([partial(simulate, 3), partial(simulate, 1)], 2)
