"""Training on several hosts, where models travel while gradients are computed."""

from __future__ import annotations

import copy
import hashlib
import os
from typing import Any

import numpy as np
import pytest
import torch

import dectool
from dectool import optim, topology
from dectool.errors import UnsupportedOperation
from tests.devices import programs
from tests.optim import test_pipeline
from tests.selection import abbreviate

pytestmark = pytest.mark.slow

GRAPH = topology.one_peer_exponential(4)


def train(comm: Any, strategy: Any, change: str, given: bool) -> Any:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(9, 70), torch.nn.Tanh(), torch.nn.Linear(70, 1))
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model=model if given else None)
    early = 0
    for step in range(6):
        x = torch.from_numpy(comm.rng("batch", step).standard_normal((8, 9))).float()
        loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
        early += optimizer._lifecycle.overlap._request is not None
        loss.backward()
        if change == "decay" or (change == "late" and step == 3):
            for parameter in model.parameters():
                parameter.data.mul_(0.99)
        optimizer.step()
        optimizer.zero_grad()
        if change == "between":
            with torch.no_grad():
                model[0].weight.clamp_(-0.2, 0.2)
        if step == 2:
            with optimizer.averaged():
                model(x)
        copy.deepcopy(model)(x)
    return optimizer._replica.vector.copy(), early


@pytest.mark.sample
@pytest.mark.parametrize("strategy", [optim.AWC(), optim.AWC("minmax8")], ids=["AWC", "8 bits"])
@pytest.mark.parametrize(
    ("change", "given", "early"),
    [
        ("nothing", True, 5),  # all but the first step, which finds out whether it is possible
        ("nothing", False, 0),  # with the first gradient
        ("between", True, 5),
        ("decay", True, 0),
    ],
)
def test_the_bits_are_those_of_the_simulator(
    cluster: dectool.Cluster, strategy: Any, change: str, given: bool, early: int
) -> None:
    graph = GRAPH if strategy.compressor is None else topology.ring(4)
    args = (strategy, change, given)
    real = cluster.run(train, topology=graph, args=args)
    expected = dectool.run(train, topology=graph, args=args, ranks_per_node=2)
    for (ours, sent_early), (theirs, _) in zip(real.values, expected.values, strict=True):
        assert ours.tobytes() == theirs.tobytes()
        assert sent_early == early
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes)


@pytest.mark.parametrize(
    "strategy",
    [optim.AllReduce(bucket_bytes=1 << 19), optim.AWC()],
    ids=["AllReduce", "AWC"],
)
def test_a_large_model_matches_the_simulator(cluster: dectool.Cluster, strategy: Any) -> None:
    def program(comm: Any) -> Any:
        torch.manual_seed(0)
        model = torch.nn.Linear(400, 400)
        sgd = torch.optim.SGD(model.parameters(), lr=0.05)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model=model)
        for step in range(2):
            x = torch.from_numpy(comm.rng("batch", step).standard_normal((1, 400))).float()
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return hashlib.sha256(optimizer._replica.vector.tobytes()).hexdigest()

    real = cluster.run(program, topology=GRAPH).values
    expected = dectool.run(program, topology=GRAPH, ranks_per_node=2).values
    assert list(real) == list(expected)


def test_a_forward_pass_after_the_last_step_is_allowed(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> float:
        model = torch.nn.Linear(9, 1)
        sgd = torch.optim.SGD(model.parameters(), lr=0.05)
        optimizer = optim.DistributedOptimizer(sgd, comm, optim.AWC(), model=model)
        for _ in range(3):
            model(torch.ones(2, 9)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return model(torch.ones(2, 9)).square().mean().item() if comm.rank == 1 else 0.0

    assert cluster.run(program, topology=GRAPH).values[1] > 0.0


def test_gradients_leave_with_the_backward_pass(cluster: dectool.Cluster) -> None:
    strategy = optim.AllReduce(bucket_bytes=1000)  # the first weight, and the rest

    def program(comm: Any, *args: Any) -> Any:
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(9, 70), torch.nn.Tanh(), torch.nn.Linear(70, 1))
        sgd = torch.optim.SGD(model.parameters(), lr=0.05)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model=model)
        sent = []
        for step in range(3):
            x = torch.from_numpy(comm.rng("batch", step).standard_normal((8, 9))).float()
            model(x).square().mean().backward()
            mean = optimizer._replica.pipeline.buckets._mean
            sent.append(0 if mean is None else len(mean.in_flight))
            optimizer.step()
            optimizer.zero_grad()
        return optimizer._replica.vector.copy(), sent

    real, expected = cluster.run(program), dectool.run(program, n=4, ranks_per_node=2)
    for (ours, early), (theirs, late) in zip(real.values, expected.values, strict=True):
        assert ours.tobytes() == theirs.tobytes()
        assert early == [2] * 3
        assert late == [0] * 3
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes)


@pytest.mark.sample(4)
@pytest.mark.parametrize("strategy", test_pipeline.COMBINED, ids=abbreviate)
def test_buckets_on_a_thread_match_the_simulator(cluster: dectool.Cluster, strategy: Any) -> None:
    how = {"topology": GRAPH, "ranks_per_node": 2, "args": (strategy,)}
    real = cluster.run(test_pipeline.train, **how)
    expected = dectool.run(test_pipeline.train, **how)
    assert np.array_equal(real.values, expected.values)
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes)


def test_skipped_steps_and_loads_with_buckets_in_flight(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> Any:
        model, strategy = test_pipeline.layers(3, 16), optim.AllReduce("auto", "sign", 1024)
        sgd, scaler = torch.optim.SGD(model.parameters(), lr=0.05), torch.amp.GradScaler("cpu")
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model, sync="backward")
        for step in range(7):
            if step == 4:
                model.load_state_dict(test_pipeline.layers(3, 16).state_dict())
            model[0].requires_grad_(step != 5)
            loss = model(torch.full((1, 16), comm.rank + 1.0)).square().mean()
            scaler.scale(loss * (np.inf if (step, comm.rank) == (1, 2) else 1.0)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        return optimizer._replica.vector.copy()

    expected = dectool.run(program, n=4, ranks_per_node=2).values
    assert np.isfinite(expected).all()
    assert np.array_equal(cluster.run(program, ranks_per_node=2).values, expected)


def test_a_change_after_the_forward_pass_is_no_surprise(cluster: dectool.Cluster) -> None:
    with pytest.raises(UnsupportedOperation, match="changed before step 3, after a forward pass"):
        cluster.run(train, topology=GRAPH, args=(optim.AWC(), "late", True))


def test_devices_that_the_ranks_of_each_host_share(cluster: dectool.Cluster) -> None:
    """All three transports at once, beside the threads of messages and of windows."""

    def choose(comm: Any, device: str) -> None:
        os.environ["DECTOOL_DEVICE"] = device

    def program(comm: Any) -> Any:
        if comm.backend == "mpi":  # the cluster has started without devices
            comm._operations.engine.devices._everywhere = True
        strategies = optim.AWC("minmax8"), optim.AllReduce(bucket_bytes=100)
        models = [programs.train(comm, "cpu", strategy).tobytes() for strategy in strategies]
        return models, programs.windows(comm, "cpu")

    cluster.run(choose, args=("checking:1",))
    try:
        real = cluster.run(program, topology=topology.complete(4))
    finally:
        cluster.run(choose, args=("cuda",))
    assert real.values == dectool.run(program, topology=topology.complete(4)).values
    assert [real.transports[0, rank] for rank in (1, 2, 3)] == ["ipc", "nccl", "staged"]
