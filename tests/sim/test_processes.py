"""The backend "sim-processes" gives the results, times and bytes of "sim"."""

import mmap
import multiprocessing
import os
import sys
from concurrent.futures import ProcessPoolExecutor

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, optim, sim, topology
from dectool._training.processes import _start
from dectool.errors import ArgumentError, BackendError, DeadlockError
from dectool.testing import CHECKS, BackendRunner
from tests.selection import abbreviate

TIMED = {"network": sim.AlphaBeta(1e-3, 1e5), "compute": sim.Exponential(0.01), "seed": 3}


def outcome(backend, program, options):
    result = dectool.run(program, backend=backend, **TIMED, **options)
    return result.values, result.times, result.bytes, result.messages


@pytest.fixture(scope="module")
def both():
    """Runs a program on both backends; ranks are forked from a process that has never trained."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        yield lambda program, **options: (
            outcome("sim", program, options),
            pool.submit(outcome, "sim-processes", program, options).result(),
        )


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.name)
def test_conformance(check, monkeypatch):
    for name, module in list(sys.modules.items()):
        if name.startswith("dectool.testing.") and hasattr(module, "SIZES"):
            monkeypatch.setattr(module, "SIZES", (3,))  # each of hundreds of runs forks its ranks
    check(BackendRunner("sim-processes"))


def train(comm, strategy):
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Linear(4, 1))
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model, sync="backward")
    for _ in comm.steps(8):
        model(torch.randn(2, 3)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model[0].weight.tolist()


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        optim.AllReduce(compressor="minmax8"),
        optim.ATC(overlap=True),
        optim.AWC(),
        optim.EagerDiLoCo(2),
        optim.PerNode(optim.DiLoCo(2)),
        optim.ADPSGD(),
        optim.OverlapSGP(),
        optim.AsynchronousLocalSGD(2),
        optim.DecoupledDiLoCo(2, quorum=2),
        algorithms.AsynchronousModelAverage(1.0, compressor="minmax8"),
    ],
    ids=abbreviate,
)
def test_strategies(both, strategy):
    inside, apart = both(train, topology=topology.ring(4), ranks_per_node=2, args=[strategy])
    assert inside == apart


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("strategy", [optim.AWC(), optim.WindowAverage()], ids=abbreviate)
@pytest.mark.parametrize("restart", [None, 0.02])
def test_crashes(both, strategy, restart):
    faults = [sim.Crash(1, at=0.06, restart_after=restart)]
    options = {"faults": faults, "missing": "renormalize", "detection": 0.005}
    inside, apart = both(train, topology=topology.ring(4), args=[strategy], **options)
    assert inside == apart


@pytest.mark.slow
def test_pytorchs_refusal_of_a_fork_says_what_to_do():
    def program(comm):  # as backward() does once the parent has started autograd's threads
        raise RuntimeError("See https://github.com/pytorch/pytorch/wiki/Autograd-and-Fork")

    with pytest.raises(BackendError, match="start it from a new process"):
        dectool.run(program, 2, backend="sim-processes")


@pytest.mark.slow
def test_each_rank_has_its_own_process():
    pids = dectool.run(lambda comm: os.getpid(), 3, backend="sim-processes").values
    assert len({*pids, os.getpid()}) == 4


@pytest.mark.slow
def test_a_deadlock_names_the_line():
    def program(comm):
        return comm.recv(1 - comm.rank)

    with pytest.raises(DeadlockError, match=r"in program: return comm.recv\(1 - comm.rank\)"):
        dectool.run(program, 2, backend="sim-processes")


@pytest.mark.slow
def test_a_process_that_dies_is_reported():
    with pytest.raises(BackendError, match="rank 0 died with exit code 7"):
        dectool.run(lambda comm: os._exit(7), 2, backend="sim-processes")


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/proc/self/statm"), reason="memory is read from /proc")
def test_ranks_that_do_not_fit_in_memory_are_refused(monkeypatch):
    def program(comm):
        # New pages, since malloc may reuse free ones that the fork has inherited from pytest.
        held = np.frombuffer(mmap.mmap(-1, 80_000_000, flags=mmap.MAP_PRIVATE))
        held[:] = 1
        for _ in range(1000):
            held += comm.now()

    monkeypatch.setattr(_start, "available_bytes", lambda: 200e6)
    with pytest.raises(ArgumentError, match=r"n=100 does not fit in memory"):
        dectool.run(program, 100, backend="sim-processes")
    with pytest.raises(ArgumentError, match=r"n=4 does not fit in memory.*at most 2 ranks"):
        dectool.run(program, 4, backend="sim-processes")
