"""Arrays that take the bulk path have the simulator's bits, in training and after a failure."""

from __future__ import annotations

import os
import signal
import zlib

import numpy as np
import pytest

import dectool
from dectool import compression, optim, topology
from dectool.backends.bulk import _collective
from dectool.errors import ContractError
from tests.backends.listeners import count_received_frames

pytestmark = pytest.mark.slow

SIZE = 700_001
"""Elements; float32 blocks of two ranks then end within their second frame."""


def digest(x):
    return [digest(one) for one in x.values()] if isinstance(x, dict) else zlib.crc32(x.tobytes())


def count_frames(comm):
    return (
        count_received_frames(comm._operations.mailbox.links.streams)
        if comm.backend == "elastic"
        else 1
    )


def operate(comm):
    def draw(dtype, size=SIZE):
        return (10 * comm.rng("values").normal(size=size)).astype(dtype)

    x, found = draw("float32"), []
    before = x.tobytes()
    for algorithm in ("auto", "ring", "rabenseifner", "recursive_doubling", "tree"):
        found += [comm.allreduce(x, "mean", algorithm), comm.iallreduce(x, "max", algorithm).wait()]
    found += [comm.allreduce(draw(one), "sum") for one in ("float16", "complex64", "int64")]
    found += [
        comm.broadcast(x, 1),
        comm.allgather(x[::5]),
        comm.alltoall(x[:600_000].reshape(comm.size, -1)),
    ]
    found += [comm.allreduce({"a": x, "b": draw("float64", 3), "c": draw("float16", 0)})]
    for name in ("cast:bfloat16", "minmax8"):
        found.append(comm.allreduce(x, compressor=compression.get(name)))
        found.append(comm.neighbor_allreduce(x, compressor=compression.get(name)))
    found += [comm.neighbor_allreduce(x), comm.ineighbor_allreduce(x).wait()]
    if comm.missing == "error":  # groups, whose ranks start two operations in opposite orders
        groups = [comm.split(0), comm.split(comm.rank % 2)][:: 1 if comm.rank % 2 else -1]
        requests = [one.iallreduce(x) for one in groups][:: 1 if comm.rank % 2 else -1]
        found += [one.wait() for one in requests]
    assert x.tobytes() == before
    assert count_frames(comm)
    return [*map(digest, found)]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("n", "per_node", "missing"), [(2, 1, "self"), (3, 1, "error"), (4, 2, "self")]
)
def test_operations_have_the_bits_of_the_simulator(elastic, n, per_node, missing):
    options = {"topology": topology.ring(n), "ranks_per_node": per_node, "missing": missing}
    real, simulated = (dectool.run(operate, backend=one, **options) for one in (elastic(), "sim"))
    assert real.values == simulated.values
    assert missing == "self" or (real.messages, real.bytes) == (simulated.messages, simulated.bytes)


def train(comm):
    import torch

    found, adopted = [], []
    strategies = [
        optim.AllReduce(bucket_bytes=1 << 20),
        optim.AllReduce(bucket_bytes=None),
        optim.AllReduce(compressor="cast:float16", error_feedback=False),
    ]
    for strategy, set_to_none in zip(strategies, (True, False, True), strict=True):
        generator = torch.Generator().manual_seed(0)
        shapes = (1100, 512), (512, 64), (3,), (200, 200), (64, 512)  # the first spans two buckets
        weights = [torch.nn.Parameter(torch.randn(one, generator=generator)) for one in shapes]
        sgd = torch.optim.SGD(weights, lr=0.01, momentum=0.5)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, sync="backward")
        generator.manual_seed(comm.rank)
        for step in range(4):
            if step == 2:  # the program reads one gradient through a view
                weights[1].grad = (flat := torch.zeros(512 * 64)).view(512, 64)
            used = [one for k, one in enumerate(weights) if k != 3 or comm.rank == step]
            sum((one * torch.rand(one.shape, generator=generator)).sum() for one in used).backward()
            found += [one.grad is not None and digest(one.grad.numpy()) for one in weights]
            found += [digest(flat.numpy())] if step == 2 else []
            adopted.append(weights[0].grad.untyped_storage().nbytes() > weights[0].nbytes)
            optimizer.step()
            optimizer.zero_grad(set_to_none)
        found += [digest(one.detach().numpy()) for one in weights]
    return found, all(adopted)


@pytest.mark.parametrize("missing", ["error", "self"])
def test_means_become_the_gradients_with_the_bits_of_the_simulator(elastic, missing):
    options = {"n": 2, "ranks_per_node": 1, "missing": missing}
    simulated = dectool.run(train, **options).values
    assert dectool.run(train, backend=elastic(), **options).values == [
        (found, True) for found, _ in simulated
    ]


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_survivors_repeat_a_mean_that_a_worker_leaves_between_two_frames(elastic, fault):
    def program(comm):
        if comm.rank == 1:
            take = _collective._SegmentSink.take

            def take_and_fail(self, start, stop, data):
                take(self, start, stop, data)
                os.kill(os.getpid(), fault)

            _collective._SegmentSink.take = take_and_fail
        x = np.full(3_000_000, 10.0**comm.rank, np.float32)
        return np.unique(comm.allreduce(x)).tolist(), np.unique(x).tolist()

    timeouts = {"gossip_timeout": 1.0, "collective_timeout": 2.0} if fault == signal.SIGSTOP else {}
    result = dectool.run(program, 3, backend=elastic(max_restarts=0, **timeouts), missing="self")
    assert result.values == [([50.5], [1.0]), None, ([50.5], [100.0])]


def test_different_arrays_and_overflows_raise_in_the_program(elastic):
    def program(comm):
        with pytest.raises(ContractError, match="passed different arrays"):
            comm.allreduce(np.ones(SIZE + comm.rank))
        with np.errstate(over="raise"), pytest.raises(FloatingPointError):
            comm.allreduce(np.full(SIZE, 1e308), "sum")
        return comm.allreduce(np.ones(SIZE)).sum()

    assert dectool.run(program, 2, backend=elastic()).values == [SIZE] * 2


def test_an_overflow_that_one_rank_catches_leaves_the_others_their_result(elastic):
    def program(comm):
        results = []
        for size in (1000, 40_000, SIZE):  # in messages, with small segments, and streamed
            x = np.resize([1e308, 2.0], size)
            try:
                with np.errstate(over="ignore" if comm.rank else "raise"):
                    results.append(np.unique(comm.allreduce(x, algorithm="ring")).tolist())
            except FloatingPointError:
                results.append("overflow")
        return results

    values = dectool.run(program, 3, backend=elastic()).values
    assert values[0] == ["overflow"] * 3
    assert values[1] == values[2] == [[2.0, np.inf]] * 3
