"""CPU time of ``solve`` and ``compare``, against vectorized NumPy loops.

A *recording loop* computes the default metrics of ``solve`` at every step. A *bare loop* records
nothing. Each figure is the median ratio of paired rounds.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import islice
from typing import Any, NamedTuple

# Idle threads of BLAS spin, which counts as CPU time.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import numpy as np

import dectool
from benchmarks._own_methods import _matrix
from benchmarks._table import Row, compare, main
from benchmarks._usual_methods import METHODS, Diffusion, GradientPush, GradientTracking
from benchmarks.own_methods import timed
from dectool import problems, topology

LR = 0.05
L2 = 0.01
BATCH = 8
ROUNDS = 3
RNG = np.random.default_rng(0)


class Task(NamedTuple):
    """A problem, and in NumPy its local gradients, f with its gradient, and its features."""

    problem: Any
    grad: Callable[[Any], Any]
    objective: Callable[[Any], Any]
    features: Any = None


@cache
def create_quadratic(n: int, d: int) -> Task:
    h = RNG.uniform(0.5, 2.0, (n, d))
    b = RNG.normal(size=(n, d))
    mean_h = h.mean(axis=0)
    mean_b = b.mean(axis=0)

    def objective(x):
        slope = mean_h * x - mean_b
        return x @ (slope - mean_b) / 2, slope

    return Task(problems.Quadratic(h, b), lambda X: h * X - b, objective)


def logistic_loss(x, A):
    return np.mean(np.logaddexp(0, -(A @ x))) + L2 / 2 * (x @ x)


def logistic_gradient(x, A):
    return L2 * x - A.T @ (1 / (1 + np.exp(A @ x))) / len(A)


def logistic_gradients(X, A):
    weights = 1 / A.shape[1] / (1 + np.exp(A @ X[:, :, None]))
    return L2 * X - (weights.mT @ A)[:, 0]


@cache
def create_logistic(n: int, m: int, d: int) -> Task:
    features = RNG.normal(0, d**-0.5, (n * m, d))
    labels = np.sign(features.sum(axis=1) + RNG.normal(0, 0.5, n * m))
    pooled = features * labels[:, None]
    shards = pooled.reshape(n, m, d)

    def objective(x):
        margins = pooled @ x
        slope = L2 * x - (1 / (n * m) / (1 + np.exp(margins))) @ pooled
        return np.logaddexp(0, -margins).mean() + L2 / 2 * (x @ x), slope

    problem = problems.LogisticRegression(features, labels, n=n, l2=L2)
    return Task(problem, partial(logistic_gradients, A=shards), objective, shards)


def with_minibatches(task: Task) -> Task:
    n, m, d = task.features.shape
    pooled = task.features.reshape(-1, d)
    starts = m * np.arange(n)[:, None]

    def grad(X):
        return logistic_gradients(X, pooled.take(starts + RNG.integers(m, size=(n, BATCH)), 0))

    return task._replace(grad=grad)


def record(task: Task, iterates: Iterator[Any]) -> Any:
    """Return the default metrics of each iterate; the first column is the distance."""
    norm = np.linalg.norm
    optimum = task.problem.optimum
    least = task.problem.optimal_value
    rows = []
    last = 0.0
    for X in iterates:
        center = X.mean(axis=0)
        value, slope = task.objective(center)
        errors = norm(X - optimum, axis=1)
        rank = errors.argmax()
        spread = norm(errors), errors[rank], rank, norm(X - center), norm(X - last)
        rows.append((*spread, value, value - least, norm(slope)))
        last = X
    return np.array(rows)


def race(method: Any, task: Task, steps: int, *, is_study: bool = False, **options: Any) -> Any:
    """Return the time of dectool over that of the recording loop, and over the bare loop's."""
    problem = task.problem
    family = topology.one_peer_exponential if method is GradientPush else topology.ring
    schedule = topology.as_schedule(family(problem.size))
    matrices = [_matrix(schedule.at(k)) for k in range(schedule.period)]
    options |= {"topology": schedule, "steps": steps, "progress": False}
    rates = np.geomspace(0.01, 0.3, 8).tolist() if is_study else [LR]
    seeds = range(5 if is_study else 1)

    def run():
        if not is_study:
            return dectool.solve(method(LR), problem, **options)
        grid = {"sweep": {"lr": rates}, "seeds": seeds, "processes": 1}
        return dectool.compare([method(LR)], problem, **grid, **options).runs[-1]

    def loop(consume):
        start = np.zeros((problem.size, problem.dim))
        runs = (method.iterate(matrices, start, task.grad, lr) for lr in rates for _ in seeds)
        return [consume(islice(iterates, steps)) for iterates in runs][-1]

    run()  # imports, and the optimum
    ratios = []
    for _ in range(ROUNDS):
        ours, result = timed(run)
        recording, expected = timed(partial(loop, partial(record, task)))
        bare, _ = timed(partial(loop, partial(deque, maxlen=0)))
        ratios.append((ours / recording, ours / bare))
    is_random = "batch_size" in options or problem._variance
    distance = result.records["distance"][1:].mean()
    np.testing.assert_allclose(distance, expected[:, 0].mean(), 0.3 if is_random else 1e-9)
    return np.median(ratios, axis=0)


def list_cases() -> Iterator[tuple[str, float, Any]]:
    """Yield the name, the goal and the two ratios of each case."""
    sizes = {(10, 50, 10): (1000, 2.0), (32, 100, 100): (200, 1.0), (1024, 20, 20): (64, 1.1)}
    for (n, m, d), (steps, goal) in sizes.items():
        sampled = with_minibatches(create_logistic(n, m, d))
        exact = create_quadratic(n, d) if n == 10 else create_logistic(n, m, d)
        ratios = [race(Diffusion, sampled, steps, batch_size=BATCH)]
        ratios += [race(method, exact, steps) for method in METHODS[1:]]
        yield f"median of six methods, n={n}, d={d}", goal, np.median(ratios, axis=0)
        yield "    the slowest", 3.0, np.max(ratios, axis=0)
        if n < 100:
            ratio = race(
                Diffusion, sampled, 250 if n == 10 else 90, is_study=True, batch_size=BATCH
            )
            yield "    compare, 8 step sizes and 5 seeds", 0.5, ratio
    for n, steps in ((32, 400), (512, 60)):
        task = create_logistic(n, 20, 10)
        known = {"shape": 10, "grad": logistic_gradient, "optimum": task.problem.optimum}
        own = problems.from_functions(logistic_loss, list(task.features), **known)
        yield f"from_functions, n={n}", 5.0, race(Diffusion, task._replace(problem=own), steps)
        task = create_quadratic(n, 10)
        noisy = task._replace(
            problem=task.problem.with_noise(1.0),
            grad=lambda X, grad=task.grad: grad(X) + RNG.standard_normal(X.shape),
        )
        yield f"with_noise, n={n}", 10.0, race(Diffusion, noisy, steps)
    track = partial(race, GradientTracking, create_quadratic(32, 10), 500)
    yield "stop, threshold of the gap", 3.0, track(stop={"gap": -1.0})
    yield "stop, function", 3.0, track(stop=lambda record: record["gap"] < -1.0)
    yield "channel that returns its input", 10.0, track(channel=lambda x, source, dest, step: x)


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    rows = []
    for name, goal, (recording, bare) in list_cases():
        tell(name)
        rows.append(compare(f"{name} (bare loop: {bare:.3g})", float(recording), at_most=goal))
    return rows, ["One thread. The time of dectool includes its setup, but not the optimum."]


if __name__ == "__main__":
    main("solve and compare", measure, unit="times a recording loop")
