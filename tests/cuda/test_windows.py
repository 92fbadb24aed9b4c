"""What window strategies cost on the stub: waits of all threads, and bytes through the host."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest
import torch

from dectool import algorithms, optim, topology
from dectool.backends.devices._arrays import SLOT, SLOTS
from dectool.communicator.arrays._devices import brief_work
from dectool.compat.bagua.torch_api.algorithms.async_model_average import AsyncModelAverageAlgorithm
from tests.cuda.checks import checked, read_counters
from tests.devices import programs
from tests.mpi.window_ways import by_way

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

STEPS = 3
WIDTH = 400
COMPRESSIBLE = [
    optim.WindowAverage(),
    optim.OverlapSGP(),
    optim.ADPSGD(),
    optim.AsynchronousLocalSGD(1),
    optim.DecoupledDiLoCo(1, quorum=1),
    algorithms.AsynchronousModelAverage(1.0),
]
STRATEGIES = [
    *COMPRESSIBLE,
    *(dataclasses.replace(one, compressor="minmax8") for one in COMPRESSIBLE),
    AsyncModelAverageAlgorithm(sync_interval_ms=0).strategy(None),
    algorithms.NewestModelAverage(1.0),
]
PATHS = {
    "torch": ("gpus", "messages"),
    "cupy": ("cupy_gpus", "messages"),
    "ipc": ("cupy_gpus", "memory"),
}


def run(request, path, n, program, *args):
    fixture, way = PATHS[path]
    cluster = request.getfixturevalue(fixture)
    graph = topology.ring(n)
    args = (on_path, way, program, *args)
    return cluster.run(checked, topology=graph, args=args, timeout=120).values


def on_path(comm, where, way, program, *args):
    comm.allreduce(torch.ones(1, device=where))  # finds shared GPUs before `way` hides the node
    return by_way(program, way)(comm, where, *args)


def count_host_models(comm, where, strategy):
    """Return the models that pass through the host in the third step."""
    model, optimizer, _, step = programs.trainer(comm, where, strategy, width=WIDTH)
    copied = []
    for _ in range(STEPS):
        step()
        optimizer._lifecycle.fence()
        copied.append(read_counters().host_bytes)
        comm.barrier()
    return (copied[-1] - copied[-2]) / programs.values(model).nbytes


def count_waits(comm, where, strategy):
    """Return the most waits in one step, among steps that include whole averages."""
    *_, step = programs.trainer(comm, where, strategy)
    step()
    waits = []
    while comm.allreduce(float(np.count_nonzero(waits)), "min") < STEPS:
        before = read_counters().waits
        step()
        comm.barrier()
        waits.append(read_counters().waits - before)
    return max(waits)


@pytest.mark.sample
@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("strategy", STRATEGIES, ids=repr)
def test_a_step_waits_once(request, strategy, path, n):
    assert run(request, path, n, count_waits, strategy) == [1] * n


@pytest.mark.parametrize("path", ["torch", "cupy"])
def test_only_the_payload_passes_through_the_host(request, path):
    models = run(request, path, 2, count_host_models, optim.WindowAverage("minmax8"))
    assert models == pytest.approx([0.5, 0.5], abs=0.02)


def move_a_large_value(comm, where):
    x = torch.arange(SLOTS * SLOT // 4 + 5, dtype=torch.float32)
    peer = 1 - comm.rank
    mine = (x + comm.rank).to(where)
    with comm.window(mine, "large") as window:
        before = read_counters().waits
        with brief_work():
            window.put()
            read = window._read_into(mine, peer)
            window.fence()
            written = window.slot(peer)
        waits = read_counters().waits - before
    return waits, torch.equal(read.cpu(), x + peer), torch.equal(written.cpu(), x + peer)


@pytest.mark.parametrize("path", PATHS)
def test_values_larger_than_the_pinned_memory(request, path):
    assert run(request, path, 2, move_a_large_value) == [(1, True, True)] * 2


def write_after_a_collective(comm, where):
    x = comm.allreduce(torch.ones(4, device=where))
    with comm.window(x, "x") as window, brief_work():
        window.set(x)
        x = comm.allreduce(x)
        before = read_counters().waits
        window.set(x)
        window.set(x)
        return read_counters().waits - before


def test_no_cell_is_held_behind_a_collective(request):
    """A neighbor that reads the cell before it joins the collective would deadlock."""
    assert run(request, "torch", 2, write_after_a_collective) == [1, 1]


def average_once(comm, where):
    algorithm = algorithms.AsynchronousModelAverage(1.0, period=10**9)
    s = algorithm.init(comm, (torch.arange(9.0) + comm.rank).to(where), torch.zeros_like)
    while s.under_way:
        s = algorithm.step(comm, s, torch.zeros_like)
    return s.x.tolist()


@pytest.mark.parametrize("path", PATHS)
def test_the_asynchronous_average_is_the_mean(request, path):
    assert run(request, path, 4, average_once) == [[k + 1.5 for k in range(9)]] * 4


def save_and_resume(comm, where, strategy, folder):
    """Return the model one step after a checkpoint, and after that is loaded again."""
    model, optimizer, _, step = programs.trainer(comm, where, strategy)
    for _ in range(strategy.period):  # the last step starts the second average on all ranks
        optimizer._lifecycle.fence()
        step()
    found = []
    for action in (optim.save, optim.load):
        action(folder, optimizer)
        step()
        found.append(programs.values(model).tobytes())
    return found


@pytest.mark.sample(1)
@pytest.mark.parametrize("path", PATHS)
def test_an_average_in_flight_resumes(request, tmp_path, path):
    strategy = algorithms.AsynchronousModelAverage(1.0, period=2)
    for continued, resumed in run(request, path, 2, save_and_resume, strategy, str(tmp_path)):
        assert continued == resumed
