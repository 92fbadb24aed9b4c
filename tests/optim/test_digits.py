"""Training of a small network on digits, with similar and with different data on the ranks."""

import functools

import pytest
import torch

import dectool
from dectool import algorithms, optim, topology
from dectool.problems.partition import ByClass
from examples import train

pytest.importorskip("mlxtend", reason="needs the extra data")
pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

RANKS, STEPS, BATCH, LR = 8, 400, 32, 0.05
RING = topology.ring(RANKS)


def perceptron():
    """What takes a fifth of the time of the example's network."""
    layers = torch.nn.Linear(784, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10)
    return torch.nn.Sequential(torch.nn.Flatten(), *layers)


@functools.cache
def accuracy(strategy, partition="shuffled", graph=RING):
    """Return how well the consensus model reads digits that nobody learned from."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(train, "Net", perceptron)
        given = {"strategy": strategy, "partition": partition, "steps": STEPS, "lr": LR}
        result = dectool.run(lambda comm: train.program(comm, **given), topology=graph)
    return result.values[0].accuracy


@functools.cache
def accuracy_alone():
    """Return the same of one process that learns from as many samples in each step."""
    torch.manual_seed(0)
    learn, test = train.digits()
    model = perceptron()
    sgd = torch.optim.SGD(model.parameters(), lr=LR)

    def program(comm):
        return optim.loader(learn, comm, batch_size=RANKS * BATCH)

    (batches,) = dectool.run(program, n=1).values
    step = 0
    while step < STEPS:
        for x, y in batches:
            sgd.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            sgd.step()
            step += 1
    return train.accuracy(model, test)


@pytest.mark.sample(1)
@pytest.mark.parametrize("strategy", [optim.AllReduce(), optim.ATC(), optim.AWC()])
def test_with_alike_data_strategies_end_where_one_process_does(strategy):
    assert abs(accuracy(strategy) - accuracy_alone()) < 0.015


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("strategy", "graph"),
    [
        (algorithms.EXTRA(lr=1.0), RING),
        (algorithms.D2(lr=1.0), RING.lazy()),
        (algorithms.ATCGradientTracking(lr=1.0), RING),
    ],
)
def test_with_two_classes_each_exact_methods_end_where_mean_gradients_do(strategy, graph):
    central = accuracy(optim.AllReduce(), ByClass(2))
    assert abs(accuracy(strategy, ByClass(2), graph) - central) < 0.02


def test_with_two_classes_each_plain_averages_do_not():
    assert accuracy(optim.AWC(), ByClass(2)) < accuracy(optim.AllReduce(), ByClass(2)) - 0.02
