"""CPU time of a step with ``grad.hvp`` in ``solve``, against a plain loop with the same iterates.

The step is that of a Neumann series: an average of v, minus the Hessian at a fixed x times v. The
loop for logistic regression is in matrix form. That for the MLP takes two backward passes for each
rank, on one thread. Both are timed in turn, and ``solve`` includes its setup and two records.

    python -m benchmarks.simulation.derivatives_hvp
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

import dectool
from benchmarks._harness.tables import Row, compare, interleaved, main
from dectool import problems, topology
from dectool.algorithms import Algorithm, State

RANKS = 8
LR = 0.01
L2 = 0.01
RING = topology.ring(RANKS)


@dataclass(frozen=True)
class Neumann(Algorithm):
    """Iterates on v, at a fixed x."""

    def init(self, comm: Any, x: Any, grad: Any) -> State:
        """Start with v = x."""
        return State(x=x, v=x)

    def step(self, comm: Any, s: Any, grad: Any) -> State:
        """Take one product."""
        return State(x=s.x, v=comm.neighbor_allreduce(s.v) - LR * grad.hvp(s.x, s.v))


def create_logistic(features: int) -> tuple[problems.Problem, Any, Callable[[Any], Any]]:
    """Return a problem with 100 samples per rank, a point, and the products of all ranks there."""
    rng = np.random.default_rng(0)
    A = rng.normal(size=(RANKS, 100, features))
    y = rng.choice([-1.0, 1.0], RANKS * 100)
    X = rng.normal(size=(RANKS, features)) / features**0.5

    def multiply(V: Any) -> Any:
        p = 1 / (1 + np.exp(-(A @ X[..., None])))
        return (A.mT @ (p * (1 - p) / 100 * (A @ V[..., None])))[..., 0] + L2 * V

    return problems.LogisticRegression(A.reshape(-1, features), y, n=RANKS, l2=L2), X, multiply


def create_mlp(width: int) -> tuple[problems.Problem, Any, Callable[[Any], Any]]:
    """Return the same for one hidden layer, and 50 digits per rank."""
    torch.manual_seed(0)
    nn = torch.nn
    model = nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))
    digits = problems.digits().take(50 * RANKS)
    inputs = torch.tensor(digits.X, dtype=torch.float32).split(50)
    labels = torch.tensor(digits.y, dtype=torch.int64).split(50)
    parameters = [*model.parameters()]
    sizes = [p.numel() for p in parameters]

    def multiply_one(rank: int, v: torch.Tensor) -> torch.Tensor:
        loss = nn.functional.cross_entropy(model(inputs[rank]), labels[rank])
        first = torch.autograd.grad(loss, parameters, create_graph=True)
        parts = [part.view_as(p) for part, p in zip(v.split(sizes), parameters, strict=True)]
        return torch.cat([part.ravel() for part in torch.autograd.grad(first, parameters, parts)])

    def multiply(V: Any) -> Any:
        return torch.stack(
            [*map(multiply_one, range(RANKS), torch.from_numpy(V), strict=True)]
        ).numpy()

    problem = problems.Network(model, digits, n=RANKS, partition="contiguous")
    return problem, np.tile(problem.initial(0), (RANKS, 1)), multiply


def run_loop(X: Any, multiply: Callable[[Any], Any], steps: int) -> Any:
    """Return the last v of all ranks."""
    W = RING.to_dense().astype(X.dtype)
    V = X
    for _ in range(steps):
        V = W @ V - LR * multiply(V)
    return V


def measure(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Return the time per step [µs] of each case."""
    torch.set_num_threads(1)
    rows = []
    for case, (problem, X, multiply), steps in (
        ("logistic, 100 features", create_logistic(100), 2000),
        ("logistic, 500 features", create_logistic(500), 500),
        ("MLP 64-32-10", create_mlp(32), 100),
        ("MLP 64-512-10", create_mlp(512), 40),
    ):
        report(case)
        options: dict[str, Any] = {"steps": steps, "record_every": steps, "optimum": False}
        solve = partial(dectool.solve, Neumann(), problem, topology=RING, x0=X, **options)
        loop = partial(run_loop, X, multiply, steps)
        np.testing.assert_allclose(solve().state["v"], loop(), atol=1e-5)
        times = interleaved({"ours": solve, "loop": loop}, repetitions=7, timer=time.process_time)
        ours, rival = (1e6 * times[name] / steps for name in ("ours", "loop"))
        rows.append(compare(case, ours, rival, ratio_at_most=2))
    return rows, []


if __name__ == "__main__":
    main("A step with a Hessian-vector product", measure, unit="µs")
