"""Stalled and aborted transfers, and waits for the whole device."""

from __future__ import annotations

import subprocess
import sys
import threading
from types import SimpleNamespace

import numpy as np
import pytest

import dectool
from dectool import optim
from dectool.backends.devices import _watchdog
from dectool.errors import BackendError, DeadlockError
from tests.clusters import import_module
from tests.devices import programs

slow = pytest.mark.slow


def device_of(comm):
    return comm._operations.engine.devices.arrays.device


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
    assert aborted.wait(50)  # while the program calls nothing
    with pytest.raises(DeadlockError, match="the second did not complete on the GPU within time"):
        watchdog.check()


@pytest.mark.nightly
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
def test_a_rank_exits_if_nccl_cannot_be_aborted():
    code = """
import threading, types
from dectool.backends.devices import _watchdog
_watchdog.GRACE = 0.1
watchdog = _watchdog.Watchdog(None, timeout=0.1)
watchdog.connect(lambda: types.SimpleNamespace(failure=lambda: None))
with watchdog.calling("neighbor_allreduce"):
    threading.Event().wait()
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=100)
    assert done.returncode == 1
    assert "did not complete on the GPU" in done.stderr
    assert "NCCL cannot be aborted, so the rank exits" in done.stderr


@pytest.mark.nightly
def test_a_rank_exits_if_its_program_does_not_notice_an_abort():
    code = """
import threading, types
from dectool.backends.devices import _watchdog
_watchdog.GRACE = 0.5
watchdog = _watchdog.Watchdog(None, timeout=100)
watchdog.connect(lambda: types.SimpleNamespace(failure=lambda: "lost", close=print))
threading.Event().wait()
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=100)
    assert done.returncode == 1
    assert "results are not valid. The program has not noticed" in done.stderr


def test_an_error_of_the_watchdog_aborts_all_connections_together(monkeypatch):
    monkeypatch.setattr(_watchdog, "PAUSE", 0.001)
    together = threading.Barrier(3, timeout=50)
    watchdog = _watchdog.Watchdog(SimpleNamespace(record=str, is_waiting=lambda _: 1 / 0), 100)
    for _ in range(2):
        watchdog.connect(lambda: SimpleNamespace(failure=lambda: None, close=together.wait))
    with watchdog.calling("allreduce", "stream"):
        pass
    together.wait()
    with pytest.raises(BackendError, match=r"cannot query the transfers.*ZeroDivisionError"):
        watchdog.check()


def test_an_error_of_the_gpu_during_a_blocked_call_is_no_deadlock():
    watchdog = _watchdog.Watchdog(SimpleNamespace(record=str, is_waiting=lambda _: 1 / 0), 0)
    with watchdog.calling("the first", "stream"):
        pass
    with watchdog.calling("the second"), pytest.raises(ZeroDivisionError):
        watchdog._find_fault()


@slow
def test_polling_does_not_take_an_aborted_transfer_for_complete(devices):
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
        step()  # as on a GPU, it returns, with weights that are not valid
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
def test_the_step_after_an_aborted_transfer_raises(devices, tmp_path):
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
