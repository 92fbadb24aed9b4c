"""CPU time of ``compare`` for many seeds, against a NumPy loop that has an axis of trials.

The loops simulate the same processes with other random numbers, which they draw in bulk, and record
nothing. ``compare`` runs with its default records, and with only the last one.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

import dectool
from benchmarks._harness.tables import Row, compare, interleaved, main
from dectool import algorithms, problems, topology

TRIALS = 300
STEPS = 200
N = 20
SAMPLES = 500
BATCH = 100
LR = 5e-4
LOSS = 0.3
GOAL = 3.0
RING = topology.ring(N)
W = RING.to_dense()
A = np.random.default_rng(0).random((N, SAMPLES, 2))
Y = A.sum(axis=2)
START = np.random.default_rng(1).normal(size=(N, 10))


class Langevin(algorithms.Algorithm):
    """Decentralized Langevin dynamics on minibatches."""

    def init(self, comm: Any, x: Any, grad: Any) -> algorithms.State:
        """Start from x."""
        return algorithms.State(x=x)

    def step(self, comm: Any, s: Any, grad: Any) -> algorithms.State:
        """Average, descend, and add noise."""
        g = grad(s.x, comm.rng("batch").integers(SAMPLES, size=BATCH))
        noise = comm.rng("noise").normal(0.0, np.sqrt(2 * LR), size=2)
        return algorithms.State(x=comm.neighbor_allreduce(s.x) - LR * g + noise)


def sample_chains(rng: np.random.Generator) -> None:
    """Run the chains of :class:`Langevin`."""
    X = np.zeros((TRIALS, N, 2))
    for _ in range(STEPS):
        chosen = rng.integers(SAMPLES, size=(TRIALS, N, BATCH)) + SAMPLES * np.arange(N)[:, None]
        a = A.reshape(-1, 2).take(chosen, 0)
        residuals = (a @ X[..., None])[..., 0] - Y.take(chosen)
        G = (residuals[..., None, :] @ a)[..., 0, :] / BATCH
        X = W @ X - LR * G + rng.normal(0.0, np.sqrt(2 * LR), X.shape)


def gossip_with_losses(rng: np.random.Generator) -> None:
    """Average the newest values that have arrived from both neighbors."""
    X = np.tile(START, (TRIALS, 1, 1))
    neighbors = (np.arange(N) + np.array([[-1], [1]])) % N
    held = X[:, neighbors]
    for _ in range(STEPS):
        held = np.where(rng.random((TRIALS, 2, N, 1)) < LOSS, held, X[:, neighbors])
        X = (X + held[:, 0] + held[:, 1]) / 3


def gossip_in_pairs(rng: np.random.Generator) -> None:
    """Average one pair of each trial."""
    X = np.tile(START, (TRIALS, 1, 1))
    trials = np.arange(TRIALS)
    for first in rng.integers(N, size=(STEPS, TRIALS)):
        second = (first + 1) % N
        X[trials, first] = X[trials, second] = (X[trials, first] + X[trials, second]) / 2


def measure(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Return the rows of all experiments."""
    regression = problems.from_functions(
        lambda x, a, y: np.mean((a @ x - y) ** 2) / 2,
        [*zip(A, Y, strict=True)],
        shape=(2,),
        grad=lambda x, a, y: (a @ x - y) @ a / len(y),
    )
    run = partial(dectool.compare, seeds=TRIALS, steps=STEPS, processes=1, progress=False)
    gossip = partial(run, [algorithms.Gossip()], x0=START)
    lossy = topology.imperfect(RING, receive="newest", loss=LOSS)
    experiments = {
        "Langevin chains": (partial(run, [Langevin()], regression), sample_chains),
        "lossy links": (partial(gossip, topologies=[lossy]), gossip_with_losses),
        "random pairs": (partial(gossip, topologies=[topology.random_pair(RING)]), gossip_in_pairs),
    }
    rows = []
    for name, (ours, loop) in experiments.items():
        report(name)
        candidates: dict[str, Callable[[], Any]] = {
            "every record": partial(ours, record_every=1),
            "last record": partial(ours, record_every=STEPS),
            "loop": partial(loop, np.random.default_rng(0)),
        }
        seconds = interleaved(candidates, repetitions=1, timer=time.process_time)
        theirs = seconds.pop("loop")
        rows += [
            compare(f"{name}, {kind}", own, theirs, ratio_at_most=GOAL)
            for kind, own in seconds.items()
        ]
    return rows, [f"{TRIALS} trials of {STEPS} steps on a ring of {N}"]


if __name__ == "__main__":
    main("Many trials", measure, unit="CPU seconds")
