"""Exact methods reach the optimum with SGD only, and say so."""

import warnings

import pytest
import torch

import dectool
from dectool import algorithms, optim


def train(comm, strategy, kind, options):
    """Rank 0 holds x^2 / 2, and rank 1 holds 9 (x - 1)^2 / 2; their sum is least at 0.9."""
    x = torch.nn.Parameter(torch.full((1,), 0.5))
    optimizer = optim.DistributedOptimizer(kind([x], **options), comm, strategy)
    for _ in range(60):
        ((1 + 8 * comm.rank) * (x - comm.rank) ** 2 / 2).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return x.item()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [optim.GradientTracking(), algorithms.EXTRA(lr=1.0)])
def test_an_adaptive_optimizer_is_warned_of_because_it_misses_the_optimum(strategy):
    with pytest.warns(RuntimeWarning, match="exact only with SGD: Adam rescales"):
        adam = dectool.run(train, n=2, args=(strategy, torch.optim.Adam, {"lr": 0.03}))
    with warnings.catch_warnings(action="error"):
        options = {"lr": 0.03, "momentum": 0.3}
        sgd = dectool.run(train, n=2, args=(strategy, torch.optim.SGD, options))
        optim.AWC().check(torch.optim.Adam([torch.zeros(1)]))
    assert sgd.values == pytest.approx([0.9, 0.9], abs=1e-3)
    assert adam.values == pytest.approx([0.5, 0.5], abs=0.1)
