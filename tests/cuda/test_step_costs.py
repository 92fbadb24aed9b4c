"""The launches and waits of a step of ResNet-50, and what a simulated GPU charges for them."""

from __future__ import annotations

import pytest
import torch

import dectool
from benchmarks.cuda_stub.host_time import WAYS, Model, measure, start_ranks
from dectool import optim
from dectool.optim._engine._launch_counts import COUNTERS

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


LAUNCHES = {
    "hook, minmax8": 258,
    "AllReduce": 18,
    "AllReduce, cast:bfloat16": 45,
    "AllReduce, minmax8": 70,
    "AllReduce, sign": 64,
    "AllReduce, qsgd:4": 73,
    "AllReduce, topk:0.01": 121,
    "QAdam": 242,
    "OneBitAdam": 328,
    "PowerSGD": 201,
    "LocalSGD, a round": 17,
    "DiLoCo, minmax8, a round": 279,
}


@pytest.fixture(scope="module")
def ranks(stub_env):
    with start_ranks(4, stub_env) as cluster:
        yield cluster


def count_as_planned(comm, strategy):
    model = Model("meta")
    adamw = torch.optim.AdamW(model.parameters())
    optimizer = optim.DistributedOptimizer(adamw, comm, strategy, model, sync="backward")
    return optimizer._stepper.count_launches()


def check_plan(strategy, n, costs):
    """PyTorch splits an operator on many tensors into several launches, which plans do not know."""
    planned = dectool.run(count_as_planned, n=n, args=[strategy]).values[0]
    tolerance = (
        0.06 if isinstance(strategy, (optim.QAdam, optim.OneBitAdam, optim.SparseLoCo)) else 0.005
    )
    assert planned.total == pytest.approx(costs.launches, rel=tolerance)
    assert planned.waits == costs.waits


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", LAUNCHES)
def test_launches_depend_on_neither_ranks_nor_transport(ranks, name):
    for n, transport in ((2, "CuPy"), (4, "PyTorch")):
        costs = measure(ranks, WAYS[name], n, transport, rounds=1)
        assert (costs.launches, costs.waits) == (LAUNCHES[name], 0)
    if type(WAYS[name]) in COUNTERS:
        check_plan(WAYS[name], n, costs)


@pytest.mark.parametrize(
    ("name", "counts"), [("SparseLoCo, a round", (4138, 0)), ("SGP", (205, 17))]
)
def test_other_strategies_with_known_counts(ranks, name, counts):
    costs = measure(ranks, WAYS[name], 2, "CuPy", rounds=1)
    assert (costs.launches, costs.waits) == counts
    check_plan(WAYS[name], 2, costs)


@pytest.mark.parametrize(("n", "neighbors"), [(2, 1), (4, 2)])
def test_compressed_gossip_sends_the_model_as_one_bucket(ranks, n, neighbors):
    costs = measure(ranks, WAYS["ATC, minmax8"], n, "CuPy", rounds=1)
    assert costs[:3] == (10 + 3 * neighbors, 0, 2 * neighbors)


def test_a_window_strategy_is_charged_its_wait(ranks):
    strategy = optim.WindowAverage("minmax8")
    planned = dectool.run(count_as_planned, n=2, args=[strategy]).values[0]
    assert planned.waits == measure(ranks, strategy, 2, "PyTorch", rounds=1).waits == 1
