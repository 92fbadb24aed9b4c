"""Runs a function on every rank as if it were a script."""

import os
from unittest import mock

import pytest
import torch

import dectool
from dectool._runtime._init import torchrun_variables
from dectool.communicator import _ambient

SIZES = [1, 2, pytest.param(4, marks=pytest.mark.slow)]

torch.optim.SGD([torch.zeros(1)])  # imports the compiler once, and not in every forked rank


def as_script(comm, functions, env):
    variables = {**torchrun_variables(comm, reachable=False), **env}
    with (
        mock.patch.object(_ambient, "script", _ambient.ScriptRank(comm)),
        mock.patch.dict(os.environ, variables),
        mock.patch("dectool.compat.bagua.torch_api.communication.dist"),
    ):
        return [function() for function in functions]


def run(function, n, env=(), **options):
    """Return each rank's result; with a list of functions, call them in turn."""
    functions = function if isinstance(function, list) else [function]
    if not getattr(options.get("network"), "node_sizes", None):
        options.setdefault("ranks_per_node", n)  # as dectool run does
    values = dectool.run(
        as_script, n=n, backend="sim-processes", args=(functions, dict(env)), **options
    ).values
    return values if functions is function else [value for (value,) in values]


def vector(*values):
    return torch.tensor(values, dtype=torch.float64)


def same(actual, expected, atol=1e-12):
    actual = torch.as_tensor(actual).detach().double()
    expected = torch.as_tensor(expected, dtype=torch.float64).expand_as(actual)
    torch.testing.assert_close(actual, expected, rtol=0, atol=atol)


class Point(torch.nn.Module):
    """A model whose gradient is its input."""

    def __init__(self, *values, dtype=torch.float64):
        super().__init__()
        self.x = torch.nn.Parameter(torch.tensor(values, dtype=dtype))

    def forward(self, gradient):
        return (self.x * torch.as_tensor(gradient, dtype=self.x.dtype)).sum()


def step(model, optimizer, *gradients):
    optimizer.zero_grad()
    for gradient in gradients:
        model(gradient).backward()
    optimizer.step()
