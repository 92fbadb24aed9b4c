"""Times the mean-square predictions for a user's gradient tracking on 32 ranks with 4 variables.

The graphs are random pairs of a ring, which are listed, and a ring whose links each fail with
probability 0.3, which is sampled. Arguments select functions of ``theory`` by name.
"""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass
from typing import Any

import numpy as np

from dectool import algorithms, problems, theory, topology

RANKS = 32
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


def draw_links(k: int) -> topology.Topology:
    """Return the links of the ring that work in step k, each with the weight 1/3."""
    identity = np.eye(RANKS)
    links = (identity - np.roll(identity, 1, axis=0))[np.random.default_rng(k).random(RANKS) > 0.3]
    return topology.Topology(identity - links.T @ links / 3, require_connected=False)


def main() -> None:
    """Print the CPU time and the result of each call."""
    problem = problems.Quadratic.random(RANKS, 4, seed=0)
    failing = topology.Schedule(draw_links, size=RANKS, period=None, name="failing links")
    for schedule, lr in ((topology.random_pair(topology.ring(RANKS)), 0.002), (failing, 0.05)):
        method = Tracking(lr / problem.L_max)
        for name in sys.argv[1:] or CALLS:
            start = time.process_time()
            result = getattr(theory, name)(method, problem, schedule, **CALLS[name])
            seconds = time.process_time() - start
            print(f"{schedule.name}, {name}: {seconds:.1f} s,", getattr(result, "variance", result))


if __name__ == "__main__":
    main()
