"""CPU time of the README's gradient tracking, against a NumPy loop that records four metrics.

With 8 ranks and 2 variables, nearly all of it is the overhead of Python.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any

import numpy as np

import dectool
from benchmarks.random_graphs import Tracking
from dectool import problems, topology

LR = 0.03
STEPS = 400
ROUNDS = 9
RING = topology.ring(8)
PROBLEM = problems.Quadratic.random(8, 2, seed=1)


def run_loop() -> Any:
    """Return the final iterates of the loop."""
    W = RING.to_dense()
    b = -np.array([PROBLEM.grad(np.zeros(2), rank) for rank in range(8)])
    h = np.array([PROBLEM.grad(np.ones(2), rank) for rank in range(8)]) + b
    mean_h = h.mean(axis=0)
    mean_b = b.mean(axis=0)
    optimum = mean_b / mean_h
    x = np.zeros((8, 2))
    y = gradient = -b
    records = []
    for _ in range(STEPS):
        x = W @ (x - LR * y)
        previous = gradient
        gradient = h * x - b
        y = W @ (y + gradient - previous)
        mean = x.mean(axis=0)
        norms = map(np.linalg.norm, (x - optimum, x - mean, mean_h * mean - mean_b))
        records.append([*norms, (mean_h * mean / 2 - mean_b) @ mean])
    return x


def measure_seconds(call: Callable[[], Any]) -> float:
    """Return the CPU time of a call."""
    start = time.process_time()
    call()
    return time.process_time() - start


def main() -> None:
    """Print the median of paired ratios for both simulators."""
    for backend in ("stacked", "sim"):
        options: dict[str, Any] = {"topology": RING, "steps": STEPS, "progress": False}
        solve = partial(dectool.solve, Tracking(LR), PROBLEM, backend=backend, **options)
        np.testing.assert_allclose(solve().x, run_loop(), atol=1e-12)
        ratios = [measure_seconds(solve) / measure_seconds(run_loop) for _ in range(ROUNDS)]
        print(f"{backend}: {median(ratios):.1f} times the loop")


if __name__ == "__main__":
    main()
