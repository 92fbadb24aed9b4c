"""Programs with arrays of a GPU on each transport, against the simulator."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import dectool
from dectool import topology
from tests.devices import programs
from tests.devices.programs import CAPTURED, SOME
from tests.gpu.transports import NCCL, over


def on_ring(n):
    return {"topology": topology.ring(n), "ranks_per_node": min(2, n)}


def use_operations(comm, where):
    return programs.operations(comm, where), programs.windows(comm, where)


def check_operations(ranks, n, where):
    real = ranks.run(use_operations, where, deterministic=True, **on_ring(n))
    assert real.values == dectool.run(use_operations, args=["cpu"], **on_ring(n)).values


@over(*NCCL, "ipc", "staged")
@pytest.mark.parametrize("n", [2, 4])
def test_operations_have_the_bits_of_the_simulator(ranks, n):
    check_operations(ranks, n, "cuda")


@over("nccl", "ipc", "staged")
def test_operations_on_arrays_of_cupy(ranks):
    check_operations(ranks, 2, "cupy")


@over("staged")
@pytest.mark.parametrize("where", ["cuda", "cupy"])
def test_operations_of_a_single_rank(ranks, where):
    check_operations(ranks, 1, where)


@over(*NCCL)
@pytest.mark.parametrize("n", [2, 4])
def test_the_collectives_of_nccl(ranks, n):
    def program(comm, where):
        pair = comm.split(comm.rank % 2) if n > 2 else None
        return programs.collectives(comm, where) + (
            programs.collectives(pair, where) if pair else []
        )

    expected = dectool.run(program, n, args=["cpu"])
    programs.check_collectives(ranks.run(program, "cuda", n=n), expected)


def check_training(ranks, n, strategies, *, deterministic):
    """Train with all strategies in one run, since connecting the ranks takes seconds."""

    def program(comm, where):
        return [programs.measure_training(comm, where, strategy) for strategy in strategies]

    real = ranks.run(program, "cuda", deterministic=deterministic, **on_ring(n))
    expected = dectool.run(program, args=["cpu"], **on_ring(n))
    wrong = []
    for ours, theirs in zip(real.values, expected.values, strict=True):
        for case in zip(strategies, ours, theirs, strict=True):
            wrong += programs.compare_training(*case)
    assert not wrong, "\n".join(wrong)


@over(*NCCL)
@pytest.mark.parametrize(("n", "deterministic"), [(2, True), (4, False)])
def test_every_strategy(ranks, n, deterministic):
    check_training(ranks, n, programs.list_strategies(), deterministic=deterministic)


@pytest.mark.parametrize(
    ("ranks", "n"), [("ipc", 2), ("ipc", 4), ("staged", 2), ("staged", 1)], indirect=["ranks"]
)
@pytest.mark.xdist_group("one-gpu")
def test_training_without_nccl(ranks, n):
    check_training(ranks, n, SOME, deterministic=True)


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


@over(*NCCL)
@pytest.mark.parametrize("n", [1, 2, 4])
def test_a_cuda_graph_repeats_a_step(ranks, n):
    real = ranks.run(replayed, **on_ring(n))
    expected = dectool.run(
        lambda comm: [programs.train(comm, "cpu", s) for s in CAPTURED], **on_ring(n)
    )
    np.testing.assert_allclose(real.values, expected.values, rtol=2e-3, atol=2e-4)
