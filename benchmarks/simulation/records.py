"""``solve`` on two MPI processes with a record of every step, against a script on mpi4py.

Both run gradient tracking. The script records the objective, the norm of its gradient and the
consensus error, in the precision of the iterates. In each round, both take a long and a short run
in the same processes, and the difference leaves out the start and the end. A ratio is the median
over the rounds.

    python -m benchmarks.simulation.records [large | large-stop | a9a-stop]
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import numpy as np

import dectool
from dectool import algorithms, problems, topology

RANKS, ROUNDS, LR, L2 = 2, 3, 0.1, 1e-3
LARGE = 10_000_000
SAMPLES, FEATURES = 32_560, 123

Local = Callable[[Any], Any]


@dataclass(frozen=True)
class Tracking(algorithms.Algorithm):
    def init(self, comm: Any, x: Any, grad: Any) -> Any:
        g = grad(x)
        return algorithms.State(x=x, y=g, g=g)

    def step(self, comm: Any, s: Any, grad: Any) -> Any:
        x = comm.neighbor_allreduce(s.x - LR * s.y)
        g = grad(x)
        return algorithms.State(x=x, y=comm.neighbor_allreduce(s.y + g - s.g), g=g)


def draw_target(rank: int) -> Any:
    return np.random.default_rng(rank).standard_normal(LARGE, np.float32)


def draw_samples(rank: int) -> tuple[Any, Any]:
    rng = np.random.default_rng(rank)
    A = (rng.random((SAMPLES // RANKS, FEATURES)) < 0.11).astype(float)
    return A, rng.choice([-1.0, 1.0], len(A))


def define_averaging(rank: int) -> tuple[Any, Local, Local]:
    """Return a rank's start, its gradient, and its value with its gradient."""
    target = draw_target(rank)

    def evaluate(x: Any) -> Any:
        away = x - target
        return 0.5 * (away @ away), away

    return np.zeros_like(target), lambda x: x - target, evaluate


def define_logistic(rank: int) -> tuple[Any, Local, Local]:
    """Return a rank's start, its gradient, and its value with its gradient."""
    A, labels = draw_samples(rank)

    def differentiate(x: Any, margins: Any) -> Any:
        return (-labels / (1.0 + np.exp(margins))) @ A / len(A) + L2 * x

    def evaluate(x: Any) -> Any:
        margins = labels * (A @ x)
        value = np.logaddexp(0.0, -margins).mean() + 0.5 * L2 * (x @ x)
        return value, differentiate(x, margins)

    return np.zeros(FEATURES), lambda x: differentiate(x, labels * (A @ x)), evaluate


def time_by_hand(comm: Any, define: Callable[[int], Any], steps: int) -> float:
    """Return the time of gradient tracking on mpi4py, with its records [s]."""
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    x, grad, evaluate = define(comm.rank)
    received = np.empty_like(x)
    records = []

    def mix(vector: Any) -> Any:
        world.Sendrecv(vector, 1 - comm.rank, recvbuf=received, source=1 - comm.rank)
        return 0.5 * (vector + received)

    def average(vector: Any) -> Any:
        world.Allreduce(vector, received)
        return received / RANKS

    def record(x: Any) -> None:
        mean = average(x)
        value, gradient = evaluate(mean)
        away = x - mean
        total, squares = world.allreduce(np.array([value, away @ away]))
        records.append((total / RANKS, np.linalg.norm(average(gradient)), np.sqrt(squares)))

    comm.barrier()
    began = time.perf_counter()
    y = g = grad(x)
    record(x)
    for _ in range(steps):
        x = mix(x - LR * y)
        before, g = g, grad(x)
        y = mix(y + g - before)
        record(x)
    return time.perf_counter() - began


class Case(NamedTuple):
    """A problem for both programs, and the steps of its short and its long run."""

    problem: problems.Problem
    x0: Any
    define: Callable[[int], Any]
    lengths: tuple[int, int]


def create_large() -> Case:
    problem = problems.Averaging([draw_target(rank) for rank in range(RANKS)])
    return Case(problem, np.zeros(LARGE, np.float32), define_averaging, (1, 7))


def create_a9a() -> Case:
    A, labels = map(np.concatenate, zip(*map(draw_samples, range(RANKS)), strict=True))
    problem = problems.LogisticRegression(A, labels, n=RANKS, l2=L2)
    return Case(problem, np.zeros(FEATURES), define_logistic, (20, 320))


def compare(cluster: dectool.Cluster, case: Case, label: str, goal: float, **options: Any) -> None:
    """Print the time of a step with its record, for both programs."""
    solve = partial(dectool.solve, Tracking(), case.problem, topology=topology.ring(RANKS))

    def time_solve(steps: int) -> float:
        began = time.perf_counter()
        solve(steps=steps, x0=case.x0, backend=cluster, record_every=1, **options)
        return time.perf_counter() - began

    def time_script(steps: int) -> float:
        return float(max(cluster.run(time_by_hand, args=(case.define, steps)).values))

    def time_step(time_run: Callable[[int], float]) -> float:
        short, long = case.lengths
        return (time_run(long) - time_run(short)) / (long - short)

    time_solve(1)
    rounds = [(time_step(time_solve), time_step(time_script)) for _ in range(ROUNDS)]
    seconds, baseline = map(median, zip(*rounds, strict=True))
    ratio = median(ours / plain for ours, plain in rounds)
    print(f"{label:16}{1e3 * seconds:11.1f}{1e3 * baseline:13.1f}{ratio:7.2f}{goal:6}", flush=True)


UNREACHED = {"grad_norm": 1e-30}
ROWS = {
    "large": (create_large, None, 2.0),
    "large-stop": (create_large, UNREACHED, 2.0),
    "a9a-stop": (create_a9a, UNREACHED, 1.5),
}
"""By name, the case, its ``stop`` and the goal for its ratio."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("only", nargs="?", choices=ROWS)
    only = parser.parse_args().only
    print("step and record  solve [ms]  mpi4py [ms]  ratio  goal")
    with dectool.Cluster(RANKS) as cluster:
        for name in [only] if only else ROWS:
            create, stop, goal = ROWS[name]
            compare(cluster, create(), name, goal, stop=stop)


if __name__ == "__main__":
    main()
