"""What every program on the stub must satisfy."""

from __future__ import annotations

import ctypes
import math
import time
from types import SimpleNamespace

import pytest
import torch

from dectool.backends.devices._watchdog import Watchdog
from dectool.errors import BackendError

ILLEGAL_ADDRESS = 700


def own_gpu(comm) -> str:
    """Return this rank's GPU on a single node; ranks share them if there are too few."""
    return f"cuda:{comm.rank % torch.cuda.device_count()}"


def read_counters():
    from tests.cuda.stub import kernels

    return kernels.read_counters()


def count_earlier_races(comm) -> int:
    """Return the races so far, after waiting for the work that planted faults have left behind."""
    torch.cuda.synchronize(own_gpu(comm))
    return read_counters().races


def count_races(comm, program) -> int:
    """Run a program on an idle GPU, and return the number of its races."""
    before = count_earlier_races(comm)
    program(comm)
    return read_counters().races - before


def checked(comm, program, *args):
    """Return ``program(comm, gpu, *args)``; it must not race, or open another rank's GPU."""
    results = []
    races = count_races(comm, lambda comm: results.append(program(comm, own_gpu(comm), *args)))
    counters = read_counters()
    own = torch.device(own_gpu(comm)).index
    assert (races, counters.contexts, counters.skipped_kernels) == (0, [own], 0)
    return results[0]


def get_device(comm, where):
    """Return dectool's device, after it has seen a tensor."""
    device = comm._operations.engine.devices.arrays.device
    assert device.owns(torch.empty(1, device=where))
    return device


def check_that_an_error_is_not_pending_work(comm, where):
    """After an illegal address, queries and the watchdog must report that, and not wait."""
    stub, device = ctypes.CDLL("libcuda.so.1"), get_device(comm, where)
    stream, watchdog = device.stream(), Watchdog(device, timeout=math.inf)
    event = device.record(stream)
    stub.stub_fail(ILLEGAL_ADDRESS)
    try:
        for query in (device.is_done, device.is_waiting, device.poll):
            with pytest.raises(RuntimeError, match="illegal memory access"):
                query(event)
        watchdog.connect(lambda: SimpleNamespace(failure=lambda: None, close=lambda: None))
        with watchdog.calling("an all-reduce", stream):
            pass
        while watchdog._error is None:
            time.sleep(0.01)
        with pytest.raises(BackendError, match="illegal memory access"):
            watchdog.check()
    finally:
        watchdog.close()
        stub.stub_fail(0)


def natively(comm, where, program, *args):
    """Run a program with NCCL's own collectives, which are the default outside of these tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DECTOOL_DETERMINISTIC", "0")
        return program(comm, where, *args)
