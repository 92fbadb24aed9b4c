"""Times the mean-square predictions on random graphs, and tests their standard errors.

Arguments select functions of ``theory`` by name. ``coverage`` instead compares 100 sampled results
with the exact ones.
"""

from __future__ import annotations

import itertools
import sys
import time
from dataclasses import dataclass
from typing import Any

import numpy as np

from dectool import algorithms, problems, theory, topology
from dectool.errors import ArgumentError

CALLS: dict[str, dict[str, Any]] = {
    "rate": {},
    "mean_square_error": {"steps": 500, "noise": 0.1},
    "steady_state": {"noise": 0.1},
    "largest_stable_lr": {},
}


@dataclass(frozen=True)
class Tracking(algorithms.Algorithm):
    """Gradient tracking with two exchanges, one after the other."""

    lr: float

    def init(self, comm: Any, x: Any, grad: Any) -> algorithms.State:
        """Start the tracker at the gradient."""
        gradient = grad(x)
        return algorithms.State(x=x, tracker=gradient, gradient=gradient)

    def step(self, comm: Any, s: Any, grad: Any) -> algorithms.State:
        """Adapt, then combine."""
        x = comm.neighbor_allreduce(s.x - self.lr * s.tracker)
        gradient = grad(x)
        tracker = comm.neighbor_allreduce(s.tracker + gradient - s.gradient)
        return algorithms.State(x=x, tracker=tracker, gradient=gradient)


@dataclass(frozen=True)
class Diffusion(algorithms.Algorithm):
    """Gradient descent with one exchange."""

    lr: float

    def init(self, comm: Any, x: Any, grad: Any) -> algorithms.State:
        """Start at x."""
        return algorithms.State(x=x)

    def step(self, comm: Any, s: Any, grad: Any) -> algorithms.State:
        """Adapt, then combine."""
        return algorithms.State(x=comm.neighbor_allreduce(s.x - self.lr * grad(s.x)))


def predict(name: str, *setting: Any) -> Any:
    """Return the result of a function of ``theory`` as a number."""
    result = getattr(theory, name)(*setting, **CALLS[name])
    return getattr(result, "variance", result)


def measure_times(names: list[str]) -> None:
    """Print the CPU time and the result of each call: from a list, a law and a sample."""
    settings = [
        (Tracking, 0.002, topology.random_pair(topology.ring(32)), 4),
        (Diffusion, 0.05, topology.failing_links(topology.torus(10, 10), 0.2), 2),
        (Tracking, 0.05, topology.failing_links(topology.ring(32), 0.3), 4),
    ]
    for (kind, lr, schedule, dim), name in itertools.product(settings, names):
        problem = problems.Quadratic.random(schedule.size, dim, seed=0)
        start = time.process_time()
        result = predict(name, kind(lr / problem.L_max), problem, schedule)
        seconds = time.process_time() - start
        print(f"{kind.__name__}, {schedule.name}, {name}: {seconds:.1f} s, {result}", flush=True)


def measure_coverage() -> None:
    """Print the errors of sampled results, for schedules whose law is hidden."""
    deviations = []
    refusals = 0
    for seed in itertools.count():
        # Every other state has more than 128 numbers.
        n, dim = [(8, 2), (48, 3), (16, 2), (72, 2)][len(deviations) % 4]
        known = [
            topology.failing_links(topology.ring(n), 0.5, seed=seed),
            topology.random_pair(topology.complete(n), seed=seed),
            topology.random_pair(topology.ring(n), seed=seed),
            topology.random_broadcast(topology.torus(4, n // 4), seed=seed),
            topology.random_matching(topology.complete(n), seed=seed),
        ][seed % 5]
        hidden = topology.Schedule(known.at, size=n, period=None, name=known.name)
        problem = problems.Quadratic.random(n, dim, seed=seed)
        name = [*CALLS][seed % 3]
        method: Any = Diffusion(0.05 / problem.L_max)
        if name == "rate" and seed % 4 < 2:  # its multiple eigenvalues have the largest bias
            method = algorithms.Gossip()
        try:
            sampled = predict(name, method, problem, hidden)
        except ArgumentError as error:
            refusals += 1
            print(f"refused: {error}")
            continue
        exact = predict(name, method, problem, known)
        deviations.append(abs(sampled - exact) / sampled.standard_error)
        print(f"{known.name}, {name}: {sampled}, off by {deviations[-1]:.1f}", flush=True)
        if len(deviations) == 100:
            break
    for states, part in (("small", deviations[::2]), ("large", deviations[1::2])):
        within = np.count_nonzero(np.less_equal(part, 3))
        print(
            f"{states}: {within} of 50 within three standard errors, median {np.median(part):.2f}"
        )
    print(f"{refusals} refusals")


if __name__ == "__main__":
    if sys.argv[1:] == ["coverage"]:
        measure_coverage()
    else:
        measure_times(sys.argv[1:] or [*CALLS])
