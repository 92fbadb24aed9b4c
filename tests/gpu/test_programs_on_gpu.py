"""Programs with arrays of a GPU on 1, 2 and 4 processes, against the simulator."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, optim, topology
from dectool.backends.devices._arrays import Arrays
from tests.devices import programs

CAPTURED = [optim.AllReduce(), optim.AllReduce(bucket_bytes=100), optim.AWC(), optim.ATC("minmax8")]


@pytest.fixture(scope="module", params=["1 auto", "2 auto", "4 auto", "2 staged"])
def both(request):
    """Return a function that runs a program on GPUs, and another in the simulator."""
    n, transport = request.param.split()
    how = {"topology": topology.ring(int(n)), "ranks_per_node": min(2, int(n))}
    with dectool.Cluster(n=int(n), backend="mpi", env={"DECTOOL_TRANSPORT": transport}) as cluster:
        yield lambda program, where, *args: (
            cluster.run(program, args=(where, *args), timeout=90, deterministic=True, **how).values,
            dectool.run(program, args=("cpu", *args), **how).values,
        )


@pytest.mark.parametrize("where", ["cuda", "cupy"])
@pytest.mark.parametrize("program", [programs.operations, programs.windows])
def test_the_bits_are_those_of_the_simulator(both, program, where):
    real, expected = both(program, where)
    assert real == expected


@pytest.mark.parametrize(
    "strategy", [*CAPTURED, optim.DiLoCo(3), algorithms.EXTRA(lr=1.0)], ids=repr
)
def test_training(both, strategy):
    np.testing.assert_allclose(*both(programs.train, "cuda", strategy), rtol=2e-3, atol=2e-4)


def test_the_collectives_of_nccl():
    n = min(4, torch.cuda.device_count())
    real = dectool.run(programs.collectives, n=n, backend="mpi", args=("cuda",), timeout=90)
    programs.check_collectives(real, dectool.run(programs.collectives, n=n, args=("cpu",)))


def replayed(comm):
    """Return models after eight steps, five of which a CUDA graph takes."""
    found = []
    for strategy in CAPTURED:
        stream, graph = torch.cuda.Stream(), torch.cuda.CUDAGraph()
        with torch.cuda.stream(stream):
            model, _, _, step = programs.trainer(comm, "cuda", strategy)
            for _ in range(3):
                step()
        with torch.cuda.graph(graph, stream=stream):
            step()
        for _ in range(5):
            graph.replay()
        found.append(programs.values(model))
    return found


def test_a_cuda_graph_repeats_a_step():
    n = min(2, torch.cuda.device_count())
    real = dectool.run(replayed, n=n, backend="mpi", timeout=90)
    expected = dectool.run(lambda comm: [programs.train(comm, "cpu", s) for s in CAPTURED], n=n)
    np.testing.assert_allclose(real.values, expected.values, rtol=2e-3, atol=2e-4)


def test_nccl_sends_to_its_own_rank(cuda):
    """All of NCCL that one GPU can show."""
    arrays, x = Arrays(cuda), torch.arange(1000.0, device="cuda")
    y, connection = torch.zeros_like(x), cuda.connect(SimpleNamespace(rank=0), [0])
    with arrays.streams.on_side_stream("torch") as branch, connection.group():
        connection.send(cuda.memory(x), 0, branch.stream)
        connection.receive(cuda.memory(y), 0, branch.stream)
    branch.join()
    assert torch.equal(x, y)
    assert connection.failure() is None
    connection.close()
