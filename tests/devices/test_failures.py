"""Stalled and failed transfers, and waits for the whole device."""

from __future__ import annotations

import pickle
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest

import dectool
from dectool import optim
from dectool.backends._jobs._failure import error_of, failure_of
from dectool.backends.devices import _watchdog
from dectool.backends.mpi.job._processes import _ActiveRun
from dectool.errors import BackendError, DeadlockError
from tests.clusters import import_module
from tests.devices import programs

slow = pytest.mark.slow


def device_of(comm):
    return comm._operations.engine.devices.arrays.device


def await_error(watchdog):
    while True:
        watchdog.check()
        time.sleep(0.001)


@pytest.mark.timed
def test_the_oldest_transfer_has_a_deadline(monkeypatch):
    monkeypatch.setattr(_watchdog, "PAUSE", 0.001)
    aborted, events = threading.Event(), iter([False, True, True])
    device = SimpleNamespace(record=lambda stream: next(events), is_waiting=bool)
    watchdog = _watchdog.Watchdog(device, timeout=0.2)
    watchdog.connect(lambda: SimpleNamespace(failure=lambda: None, close=aborted.set))
    for what in ("the first", "the second", "the third"):
        with watchdog.calling(what, "stream"):
            pass
    with pytest.raises(DeadlockError, match="the second did not complete on the GPU within time"):
        await_error(watchdog)
    watchdog.close(settled=False)
    watchdog._thread.join()
    assert not aborted.is_set()  # that would release the unfilled buffers, also to other ranks


@pytest.mark.timed
@pytest.mark.parametrize("devices", ["nccl", "native"], indirect=True)
def test_the_timeout_covers_a_stalled_transfer(devices):
    def program(comm):
        x = comm.allreduce(np.ones(3))
        device_of(comm).fault = "stall"
        comm.allreduce(x)

    devices.run(import_module, n=2, args=(__name__,))  # not within the short timeout
    with pytest.raises(DeadlockError, match=r"allreduce.*on the GPU within timeout=3 s"):
        devices.run(program, n=2, timeout=3)


@slow
@pytest.mark.parametrize(
    ("failure", "block", "text"),
    [
        (None, 'watchdog.calling("allreduce")', "allreduce did not complete on the GPU"),
        ("lost", "open(os.devnull)", "lost the connection"),
    ],
)
def test_a_rank_whose_program_is_blocked_exits_without_an_abort(failure, block, text):
    code = f"""
import os, threading, types
from dectool.backends.devices import _watchdog
_watchdog.GRACE = 0.1
watchdog = _watchdog.Watchdog(None, timeout=0.1)
watchdog.connect(lambda: types.SimpleNamespace(failure=lambda: {failure!r}, close=os.abort))
with {block}:
    threading.Event().wait()
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=100)
    assert done.returncode == 1
    assert text in done.stderr
    assert "The program has not ended within 0.1 s, so the rank exits" in done.stderr


def test_the_end_of_a_run_aborts_all_connections_together(monkeypatch):
    monkeypatch.setattr(_watchdog, "PAUSE", 0.001)
    together = threading.Barrier(2, timeout=50)
    aborted = []
    watchdog = _watchdog.Watchdog(SimpleNamespace(record=str, is_waiting=lambda _: 1 / 0), 100)
    connection = SimpleNamespace(
        failure=lambda: None, close=lambda: aborted.append(together.wait())
    )
    for _ in range(2):
        watchdog.connect(lambda: connection)
    with watchdog.calling("allreduce", "stream"):
        pass
    with pytest.raises(BackendError, match=r"cannot query the transfers.*ZeroDivisionError"):
        await_error(watchdog)
    assert not aborted
    watchdog.close()
    assert sorted(aborted) == [0, 1]


def test_the_exit_of_a_rank_does_not_hide_the_error_that_it_has_reported():
    run = _ActiveRun(2, 100.0, None)
    run.handle_frame("error", 0, pickle.dumps(tuple(failure_of(DeadlockError("the transfer")))))
    run.handle_frame("ended", 0, b"1")
    assert type(error_of(run.failures, 2, {})) is DeadlockError


def test_an_error_of_the_gpu_during_a_blocked_call_is_no_deadlock():
    watchdog = _watchdog.Watchdog(SimpleNamespace(record=str, is_waiting=lambda _: 1 / 0), 0)
    with watchdog.calling("the first", "stream"):
        pass
    with watchdog.calling("the second"), pytest.raises(ZeroDivisionError):
        watchdog._find_fault()


@slow
def test_polling_does_not_take_a_failed_transfer_for_complete(devices):
    def program(comm):
        x = comm.allreduce(np.ones(3))
        device_of(comm).fault = "lose"
        request = comm.iallreduce(x)
        while not request.test():
            comm.elapse(1e-3)
        raise AssertionError("test() is true")

    with pytest.raises(BackendError, match="latest results are not valid"):
        devices.run(program, n=2, timeout=30)


@slow
def test_a_lost_connection_leaves_the_checkpoint_intact(devices, tmp_path):
    def program(comm):
        model, optimizer, _, step = programs.trainer(comm, "gpu", optim.ATC())
        step()
        optim.save(tmp_path, optimizer)
        before = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
        device_of(comm).fault = "lose"
        with pytest.raises(BackendError, match="lost the connection"):
            step()  # a GPU would return, and block whatever reads the weights
        with pytest.raises(BackendError, match=r"lost the connection.*remote process exited"):
            optim.save(tmp_path, optimizer)
        assert before == {file.name: file.read_bytes() for file in tmp_path.iterdir()}
        (tmp_path.parent / f"{tmp_path.name}-checked-{comm.rank}").touch()
        comm.allreduce(model[0].weight, "max")  # copies to the host

    with pytest.raises(BackendError, match="latest results are not valid"):
        devices.run(program, n=2, timeout=30)
    assert len(list(tmp_path.parent.glob(f"{tmp_path.name}-checked-*"))) == 2


@slow
@pytest.mark.parametrize("strategy", [optim.AWC(), optim.AllReduce(bucket_bytes=100)], ids=repr)
def test_uneven_batches_with_waits_for_the_whole_device(devices, strategy):
    def program(comm, where):
        model, optimizer, x, _ = programs.trainer(comm, where, strategy)
        with optimizer.join():
            for _ in range(3 + 2 * comm.rank):
                model(x).square().mean().backward()
                if where == "gpu":
                    device_of(comm).synchronize_all()
                optimizer.clip_grad_norm_(1.0)
                optimizer.step()
                optimizer.zero_grad()
        return programs.values(model)

    real = devices.run(program, n=2, args=("gpu",), timeout=30)
    assert np.array_equal(real.values, dectool.run(program, n=2, args=("cpu",)).values)


@slow
def test_no_step_follows_a_failed_transfer(devices, tmp_path):
    def program(comm):
        step = programs.trainer(comm, "gpu", optim.DiLoCo(3))[3]
        for k in range(8):
            if k == 5:  # the second outer step
                device_of(comm).fault = "lose"
            step()
            (tmp_path / str(k)).touch()

    with pytest.raises(BackendError, match="latest results are not valid"):
        devices.run(program, n=2, timeout=30)
    assert max(int(path.name) for path in tmp_path.iterdir()) <= 5
