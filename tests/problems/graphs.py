"""Checks that passes as CUDA graphs train as ordinary ones; on a GPU, or with a stand-in."""

import functools
import math
import time
from contextlib import contextmanager
from dataclasses import dataclass
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn

import dectool
from dectool import algorithms, problems, topology
from dectool.problems.torch import _capture
from tests.problems.models import BATCH, INPUTS, LABELS, create_model

SETTINGS = {"temperature": 1.0, "calls": 0}
STEPS = 5


class Branches(nn.Module):
    def forward(self, x):
        return x.tanh() if x[0, 0, 0] > 0 else x


class CountsCalls(nn.Module):
    """Its output changes only long after the checks of the constructor."""

    calls = 0

    def forward(self, x):
        self.calls += self.training
        return 0.5 * x if self.calls > 10 else x


class CountsInGlobal(nn.Module):
    def forward(self, x):
        SETTINGS["calls"] += self.training and x.is_cuda
        return 0.5 * x if SETTINGS["calls"] > 10 else x


class DrawsFromNumPy(nn.Module):
    def forward(self, x):
        return 0.5 * x if self.training and np.random.random() < 0.2 else x  # noqa: NPY002


class HasTemperature(nn.Module):
    def forward(self, x):
        return x / SETTINGS["temperature"]


class Iterates(nn.Module):
    def __init__(self):
        super().__init__()
        self.factors = iter([1.0] * 12 + [0.5] * 100)

    def forward(self, x):
        return next(self.factors) * x if self.training else x


class ReadsClock(nn.Module):
    def forward(self, x):
        return x if time.time() > 0 else -x


@functools.cache
def load_settings():
    return {"temperature": 1.0}


class ReadsCache(nn.Module):
    def forward(self, x):
        return x / load_settings()["temperature"]


class ReadsTable(nn.Module):
    table = np.ones(1 << 17)

    def forward(self, x):
        return x / float(self.table[12345])


class Prints(nn.Module):
    def forward(self, x):
        print(end=" ")
        return x


DECLINED = {
    Branches: "the capture has failed",
    CountsCalls: "a pass changes an attribute or a variable",
    CountsInGlobal: "a pass changes an attribute or a variable",
    DrawsFromNumPy: "a pass draws random numbers on the host",
    HasTemperature: "any more, since a value that the model or the loss reads has changed",
    Iterates: "can read an object of type list_iterator",
    ReadsClock: "can read the module time",
    ReadsCache: "can read the results that a function has cached",
    ReadsTable: "can read a large NumPy array",
    Prints: "a pass prints",
}
"""Layers whose passes a graph cannot repeat, with the reason that the history gives."""


@dataclass(frozen=True)
class Annealing(algorithms.Algorithm):
    """Diffusion, which raises the temperature from the fourth step on."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        SETTINGS["temperature"] = max(1.0, grad.step - 1.0)
        return algorithms.State(x=comm.neighbor_allreduce(s.x - 0.2 * grad(s.x)))


@contextmanager
def without_graphs():
    with patch.object(_capture, "can_capture", lambda place: False):
        yield


def create_problem(*layers, n=3, extra=None, dtype=torch.float64, **options):
    """Return a problem with some of ``models.LAYERS``, and optionally a further layer."""
    model = create_model(*layers)
    if extra is not None:
        model.insert(1, extra())
    return problems.Network(model.to(dtype), (INPUTS, LABELS), n=n, **options)


def solve(problem, algorithm=None, **options):
    SETTINGS.update(temperature=1.0, calls=0)
    options = {"steps": STEPS, "record_every": 100, "device": "cuda", **options}
    graph = topology.ring(problem.size)
    algorithm = algorithm or algorithms.ATC(lr=0.2)
    return dectool.solve(algorithm, problem, topology=graph, batch_size=BATCH, **options)


def compare_with_ordinary(problem, algorithm=None, tolerance=1e-12, **options):
    """Check a run against one with ordinary passes, and return which passes it took."""
    found = solve(problem, algorithm, **options)
    with without_graphs():
        expected = solve(problem, algorithm, **options)
    assert "graphs" not in expected.about["passes"]
    np.testing.assert_allclose(found.x, expected.x, rtol=0, atol=tolerance)
    np.testing.assert_allclose(found["objective"], expected["objective"], rtol=0, atol=tolerance)
    return found.about["passes"]


def check_declined(layer):
    problem = create_problem("batch norm", extra=layer)
    algorithm = Annealing() if layer is HasTemperature else None
    passes = compare_with_ordinary(problem, algorithm)
    assert passes.startswith("one for each rank, not as CUDA graphs")
    assert DECLINED[layer] in passes


def check_temperature_under_vmap():
    passes = compare_with_ordinary(create_problem(extra=HasTemperature), Annealing())
    assert passes.startswith("vmap, not as CUDA graphs any more")


@dataclass(frozen=True)
class Reweighting(Annealing):
    """Diffusion, which changes the weight of a class in the fourth step."""

    loss: nn.Module

    def step(self, comm, s, grad):
        self.loss.weight = torch.tensor([1.0, 2.0, 5.0 if grad.step > 2 else 3.0]).double()
        return algorithms.State(x=comm.neighbor_allreduce(s.x - 0.2 * grad(s.x)))


def check_changed_loss():
    """The GPU has a copy of a loss with tensors, which must follow the original."""
    histories = []
    for device in ("cuda", None):
        loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]).double())
        problem = create_problem("batch norm", loss=loss)
        histories.append(solve(problem, Reweighting(loss), device=device))
    np.testing.assert_allclose(histories[0].x, histories[1].x, atol=1e-12)


class HidesTemperature(nn.Module):
    """Reads an attribute of a library, which no search for the user's values follows."""

    def forward(self, x):
        return x / getattr(math, "temperature", 1.0)


def check_hidden_change():
    """A run raises instead of returning the steps that a stale graph has computed."""

    def anneal(X):
        math.temperature += 1.0
        return 0.0

    problem = create_problem("batch norm", extra=HidesTemperature)
    stale = pytest.raises(dectool.errors.ArgumentError, match="changed unnoticed")
    with patch.object(math, "temperature", 1.0, create=True), stale:
        solve(problem, steps=10, record_every=5, metrics={"anneal": anneal}, backend="sim")


def compute_smoothed_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0].mul_(2.0)), batch[1], label_smoothing=0.1)


CAPTURED = {
    "vmap": (lambda: create_problem("tied", "frozen"), "vmap, as CUDA graphs"),
    "batch norm": (
        lambda: create_problem("batch norm"),
        "one for each rank, as CUDA graphs on 3 streams",
    ),
    "more ranks than streams": (
        lambda: create_problem("batch norm", n=11),
        "one for each rank, as CUDA graphs on 8 streams",
    ),
    "compute_loss": (
        lambda: create_problem("frozen", compute_loss=compute_smoothed_loss),
        "one for each rank, as CUDA graphs on 3 streams",
    ),
}
"""Problems whose passes become graphs, with what the history says."""


def check_captured(name, **options):
    create, passes = CAPTURED[name]
    assert compare_with_ordinary(create(), **options) == passes
