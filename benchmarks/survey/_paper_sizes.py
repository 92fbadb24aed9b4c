"""Own algorithms at the sizes of papers, against the NumPy script of a paper.

The data have the shape of LIBSVM's a9a, in shards whose sizes follow Dirichlet(0.5). A script is
vectorized where that is easy, and evaluates the loss every 100 steps; ``solve`` gets the same
``record_every``, and its time includes its setup. Random pairs average 20 variables, and record
every step. The unusual sizes have ten times the samples, the ranks or the steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

import dectool
from benchmarks.survey._features import Feature, Group, Pair, find_peak
from dectool import problems, sim, topology
from dectool.algorithms import Algorithm, State

LR, L2, REFRESH, LOSS = 0.02, 1e-3, 0.01, 0.1


class Data:
    """Binary features and labels in unequal shards, with logistic regression written in NumPy."""

    def __init__(self, samples: int, n: int, d: int = 123) -> None:
        self.rng = rng = np.random.default_rng(0)
        self.A = (rng.random((samples, d)) < 0.11).astype(float)
        self.y = np.sign(self.A @ rng.normal(size=d) + rng.normal(size=samples))
        self.m = 1 + rng.multinomial(samples - n, rng.dirichlet(np.full(n, 0.5)))
        self.first = np.cumsum(self.m) - self.m
        self.n, self.d, self.ring = n, d, topology.ring(n)
        self.W = self.ring.to_dense() if n <= 100 else self.ring.W

    def create_problem(self) -> problems.Problem:
        parts = np.split(np.arange(len(self.y)), self.first[1:])
        return problems.LogisticRegression(self.A, self.y, partition=parts, l2=L2)

    def draw(self, size: int) -> Any:
        return self.first[:, None] + self.rng.integers(0, self.m[:, None], (self.n, size))

    def estimate(self, X: Any, rows: Any) -> Any:
        a, y = self.A[rows], self.y[rows]
        slopes = -y / (1 + np.exp(y * (a @ X[:, :, None])[:, :, 0])) / rows.shape[1]
        return (slopes[:, None] @ a)[:, 0] + L2 * X

    def full(self, x: Any, rank: int) -> Any:
        own = slice(self.first[rank], self.first[rank] + self.m[rank])
        a, y = self.A[own], self.y[own]
        return (-y / (1 + np.exp(y * (a @ x)))) @ a / len(y) + L2 * x

    def record(self, X: Any) -> tuple[Any, ...]:
        mean = X.mean(axis=0)
        z = self.y * (self.A @ mean)
        gradient = (self.y / (1 + np.exp(z))) @ self.A
        return np.logaddexp(0, -z).mean(), np.linalg.norm(gradient), np.linalg.norm(X - mean)


class Values(Data):
    """One vector per rank, whose mean is sought."""

    def create_problem(self) -> problems.Problem:
        return problems.Averaging(self.A[: self.n])

    def record(self, X: Any) -> tuple[Any, ...]:
        return (np.linalg.norm(X - X.mean(axis=0)),)


# -- the methods for one rank, as a user writes them -----------------------------------------------


@dataclass(frozen=True)
class DSGD(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x - LR * grad(s.x)))


@dataclass(frozen=True)
class LooplessSVRG(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x, w=x, full=grad.full(x))

    def step(self, comm, s, grad):
        w, full = s.w, s.full
        if comm.rng("coin").random() < REFRESH:
            w, full = s.x, grad.full(s.x)
        batch = grad.sample()
        v = grad(s.x, batch) - grad(w, batch) + full
        return State(x=comm.neighbor_allreduce(s.x - LR * v), w=w, full=full)


@dataclass(frozen=True)
class SAGA(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x, table=grad.per_sample(x), mean=grad.full(x))

    def step(self, comm, s, grad):
        batch = grad.sample(1)
        j, g = batch.indices[0], grad(s.x, batch)
        change = g - s.table[j]
        s.table[j] = g
        x = comm.neighbor_allreduce(s.x - LR * (change + s.mean))
        return State(x=x, table=s.table, mean=s.mean + change / len(s.table))


# -- the scripts; each yields the iterates of all ranks --------------------------------------------


def descend(data: Data, batch: int | None):
    X = np.zeros((data.n, data.d))
    while True:
        if batch is None:
            G = np.array([data.full(x, rank) for rank, x in enumerate(X)])
        else:
            G = data.estimate(X, data.draw(batch))
        yield (X := data.W @ (X - LR * G))


def descend_with_losses(data: Data, batch: int):
    X, clocks = np.zeros((data.n, data.d)), np.zeros(data.n)
    while True:
        Y = X - LR * data.estimate(X, data.draw(batch))
        ready = clocks + data.rng.exponential(1.0, data.n)
        X, clocks = Y / 3, ready
        for shift in (1, -1):
            lost = data.rng.random(data.n) < LOSS
            X += np.where(lost[:, None], Y, np.roll(Y, shift, axis=0)) / 3
            clocks = np.maximum(clocks, np.roll(ready, shift) + 0.01 + lost)
        yield X


def descend_in_pairs(data: Data, _: None):
    X = np.zeros((data.n, data.d))
    while True:
        X = X - LR * (X - data.A[: data.n])
        i = data.rng.integers(data.n)
        X[i] = X[i - 1] = (X[i] + X[i - 1]) / 2
        yield X


def descend_with_anchors(data: Data, batch: int):
    X, anchors = np.zeros((2, data.n, data.d))
    full = np.array([data.full(x, rank) for rank, x in enumerate(X)])
    while True:
        for i in np.flatnonzero(data.rng.random(data.n) < REFRESH):
            anchors[i], full[i] = X[i], data.full(X[i], i)
        rows = data.draw(batch)
        yield (
            X := data.W @ (X - LR * (data.estimate(X, rows) - data.estimate(anchors, rows) + full))
        )


def descend_with_table(data: Data, batch: int):
    X = np.zeros((data.n, data.d))
    table = -data.y[:, None] * data.A / 2
    mean = np.add.reduceat(table, data.first) / data.m[:, None]
    while True:
        rows = data.draw(batch)
        G = data.estimate(X, rows)
        change, table[rows[:, 0]] = G - table[rows[:, 0]], G
        X = data.W @ (X - LR * (change + mean))
        mean += change / data.m[:, None]
        yield X


class Case(NamedTuple):
    """A method with its script, its sizes, its goal, and its further arguments of ``solve``."""

    method: Algorithm
    script: Callable[..., Any]
    batch: int | None
    samples: int
    ranks: int
    steps: int
    goal: float | None = None
    options: Callable[[Data], dict[str, Any]] = lambda data: {}
    features: int = 123
    data: type[Data] = Data
    every: int = 100


def lose_messages(data: Data) -> dict[str, Any]:
    models = {"compute": sim.Exponential(1.0), "network": sim.AlphaBeta(0.01, 1e9)}
    return {"backend": "sim", "faults": [sim.MessageLoss(LOSS)], "missing": "self", **models}


def draw_pairs(data: Data) -> dict[str, Any]:
    return {"topology": topology.random_pair(data.ring)}


CASES = {
    "minibatches": Case(DSGD(), descend, 1, 32_561, 20, 2000, 1.5),
    "full gradients": Case(DSGD(), descend, None, 32_561, 100, 100, 1.2),
    "10% of the messages lost": Case(
        DSGD(), descend_with_losses, 8, 32_561, 50, 500, 5, lose_messages
    ),
    "own SAGA": Case(SAGA(), descend_with_table, 1, 32_561, 50, 300, 10),
    "own loopless SVRG": Case(LooplessSVRG(), descend_with_anchors, 4, 32_561, 50, 300, 10),
    "a random pair": Case(
        DSGD(), descend_in_pairs, None, 1000, 100, 1500, 10, draw_pairs, 20, Values, 1
    ),
    "10 variables": Case(DSGD(), descend, 1, 500, 10, 2000, features=10),
    "many ranks": Case(DSGD(), descend, 8, 32_561, 1024, 100),
}


def run_script(case: Case, data: Data) -> None:
    for k, X in zip(range(case.steps), case.script(data, case.batch), strict=False):
        if k % case.every == 0:
            data.record(X)
    data.record(X)


def run_solve(case: Case, data: Data, problem: problems.Problem) -> None:
    options = {"topology": data.ring, "batch_size": case.batch, **case.options(data)}
    dectool.solve(
        case.method, problem, steps=case.steps, record_every=case.every, optimum=False, **options
    )


def whole_run(case: Case, samples: int, ranks: int, steps: int) -> Pair:
    case = case._replace(steps=steps)
    data = case.data(samples, ranks, case.features)
    ours = partial(run_solve, case, data, data.create_problem())
    script = partial(run_script, case, data)
    ours()  # a long run has only one round, which must not pay for imports and first touches
    script()
    return Pair(ours, script)


def peak_memory(case: Case, samples: int, ranks: int, steps: int) -> Pair:
    """The peak of a short run that builds its problem, against the size of the data."""
    case = case._replace(steps=steps // 20)
    data = case.data(samples, ranks, case.features)

    def build_and_solve() -> None:
        problem = data.create_problem()
        _ = problem.L
        run_solve(case, data, problem)

    build_and_solve()  # imports modules
    return Pair(partial(find_peak, build_and_solve), lambda: data.A.nbytes / 1e6, is_timed=False)


def list_features() -> Iterator[Feature]:
    group = Group("runs at a paper's size")
    shape = "{:,} samples, {:,} ranks, {:,} steps"
    for name, case in CASES.items():
        time = partial(Feature, f"paper: {name}", partial(whole_run, case), shape, goal=case.goal)
        title = f"paper: memory, {name}; the data"
        memory = partial(Feature, title, partial(peak_memory, case), shape, is_exempt=True)
        usual = [(case.samples, case.ranks, case.steps)]
        yield time(usual, group=group)
        yield memory(usual)
        if case.goal is not None:
            larger = [
                (10 * case.samples, case.ranks, case.steps),
                (case.samples, 10 * case.ranks, case.steps),
                (case.samples, case.ranks, 10 * case.steps),
            ]
            yield time(larger, is_unusual=True)
            yield memory(larger, is_unusual=True)


FEATURES = [*list_features()]
