"""One operation in each step of ``solve``, which records only the first and the last step."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import networkx as nx
import numpy as np
import scipy.sparse as sp

import dectool
from benchmarks.survey._features import (
    Feature,
    Pair,
    choose_format,
    create_graph,
    draw,
    find_peak,
    find_rest,
    weigh,
)
from dectool import algorithms, compression, problems, sim, topology
from dectool.algorithms import Algorithm, State

Step = Callable[[Any, Any], Any]
"""The next iterate from a communicator and a rank's iterate, or from W and all iterates."""
RNG = np.random.default_rng(0)


@dataclass(frozen=True)
class Apply(Algorithm):
    function: Step

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=self.function(comm, s.x))


class AdaptiveWeights(Algorithm):
    """Weighs each neighbor by the inverse of a running mean of its squared distance."""

    def init(self, comm, x, grad):
        return State(x=x, far=np.ones(comm.topology.in_degree(comm.rank) + 1))

    def step(self, comm, s, grad):
        rows = np.vstack([s.x, comm.neighbor_allgather(s.x)])
        far = 0.9 * s.far + 0.1 * np.sum((rows - s.x) ** 2, axis=1)
        return State(x=(1 / far) @ rows / np.sum(1 / far), far=far)


def prepare(algorithm: Algorithm, n: int, d: int, steps: int) -> Callable[[], Any]:
    """Return a function that runs an algorithm on the irregular graph, and returns its iterates."""
    options = {"topology": topology.from_graph(create_graph(n)), "x0": draw(n, d)}
    return lambda: dectool.solve(algorithm, steps=steps, record_every=steps, **options).x


def repeat(ours: Step, rival: Step, tolerance: float | None, n: int, d: int, steps: int) -> Pair:
    W, start = choose_format(weigh(create_graph(n))), draw(n, d)

    def loop() -> Any:
        X = start
        for _ in range(steps):
            X = rival(W, X)
        np.linalg.norm(X - X.mean(axis=0))
        return X

    return Pair(prepare(Apply(ours), n, d, steps), loop, tolerance)


def pull(comm: Any, x: Any) -> Any:
    return 0.5 * (x + comm.allreduce(x))


def take_medians(W: Any, X: Any) -> Any:
    W = sp.csr_array(W)
    return np.array([np.median(X[near], axis=0) for near in np.split(W.indices, W.indptr[1:-1])])


def keep_largest(X: Any) -> Any:
    k = X.shape[1] // 10
    columns = np.argpartition(abs(X), -k, axis=1)[:, -k:]
    kept = np.zeros_like(X)
    np.put_along_axis(kept, columns, np.take_along_axis(X, columns, axis=1), axis=1)
    return kept


def keep_random(X: Any) -> Any:
    kept = np.zeros_like(X)
    for x, row in zip(X, kept, strict=True):
        columns = RNG.choice(len(x), len(x) // 10, replace=False)
        row[columns] = x[columns]
    return kept


def quantize(X: Any) -> Any:
    level = np.linalg.norm(X, axis=1, keepdims=True) / 4
    return np.sign(X) * level * np.floor(abs(X) / level + RNG.random(X.shape))


def compressed(compressor: Any, by_hand: Callable[[Any], Any]) -> Callable[..., Pair]:
    return partial(
        repeat,
        lambda comm, x: x + 0.01 * comm.neighbor_allreduce(comm.compress(x, compressor)),
        lambda W, X: X + 0.01 * (W @ by_hand(X)),
        None,
    )


def state_per_neighbor(n: int, d: int, steps: int) -> Pair:
    ranks, sources = weigh(create_graph(n)).nonzero()
    start, first = draw(n, d), np.searchsorted(ranks, np.arange(n))

    def loop() -> Any:
        X, far = start, np.ones(len(ranks))
        for _ in range(steps):
            rows = X[sources]
            far = 0.9 * far + 0.1 * ((rows - X[ranks]) ** 2).sum(axis=1)
            totals = np.add.reduceat(1 / far, first)
            X = np.add.reduceat(rows / far[:, None], first) / totals[:, None]
        return X

    return Pair(prepare(AdaptiveWeights(), n, d, steps), loop, 1e-9)


def message_loss(n: int, d: int, steps: int) -> Pair:
    start, ranks = draw(n, d), np.arange(n)[:, None]
    near = (ranks + np.array([-2, -1, 1, 2])) % n
    options = {"faults": [sim.MessageLoss(0.2)], "missing": "self", "record_every": steps}
    options["topology"] = topology.from_graph(nx.circulant_graph(n, [1, 2]))

    def loop() -> None:
        X = start
        for _ in range(steps):
            sources = np.where(RNG.random(near.shape) < 0.2, ranks, near)
            X = (X + X[sources].sum(axis=1)) / 5

    problem = problems.Averaging(start)
    return Pair(partial(dectool.solve, algorithms.Gossip(), problem, steps=steps, **options), loop)


def own_schedule(n: int, d: int, steps: int) -> Pair:
    problem = problems.Quadratic(np.ones((n, d)), draw(n, d))
    fixed = topology.random_regular(n, 4, seed=0)
    failing = topology.failing_links(fixed, 0.3)
    matrices = [failing.at(k).to_dense() for k in range(100)]

    def time_steps(graph: Any) -> float:
        """Return the time of the steps, without that of the run's setup [CPU-ms]."""
        marks: list[float] = []
        options = {"steps": 2 * steps, "record_every": steps, "topology": graph}
        options["on_record"] = lambda _: marks.append(time.process_time())
        dectool.solve(algorithms.DGD(0.05), problem, **options)
        return 1e3 * (marks[-1] - marks[-2])

    own = partial(topology.Schedule, lambda k: matrices[k % 100], size=n, period=None, name="own")
    return Pair(lambda: time_steps(own()), partial(time_steps, fixed), is_timed=False)


def laplacian(measure: Callable[[Callable[[], object]], float], n: int, d: int) -> Pair:
    graph, X = topology.from_graph(create_graph(n)), draw(n, d)

    def measure_operation(name: str) -> float:
        found = []

        def program(comm: Any) -> None:
            call = partial(getattr(comm, name), X)
            call()
            found.append(measure(call))

        dectool.run(program, topology=graph, backend="stacked")
        return found[0]

    sides = (partial(measure_operation, name) for name in ("laplacian", "neighbor_allreduce"))
    return Pair(*sides, is_timed=False)


def time_for_20_ms(call: Callable[[], object]) -> float:
    """Return the mean time of the calls that fit into 20 ms [CPU-ms]."""
    start, calls = time.process_time(), 0
    while (seconds := time.process_time() - start) < 0.02:
        call()
        calls += 1
    return 1e3 * seconds / calls


def copies(measure: Callable[[Callable[[], object]], float], n: int, d: int) -> Pair:
    prepare(Apply(pull), n, 2, 4)()
    run = prepare(Apply(pull), n, d, 4)
    return Pair(partial(measure, run), lambda: 8 * n * d / 1e6, is_timed=False)


def in_steps(
    name: str,
    create: Callable[..., Pair],
    sizes: list[tuple[int, int, int]],
    goal: float | None = None,
) -> Feature:
    return Feature(f"solve: {name}", create, "{} ranks x {:,}, {:,} steps", sizes, goal)


def same(ours: Step, rival: Step) -> Callable[..., Pair]:
    return partial(repeat, ours, rival, 1e-9)


SMALL = (12, 30, 1000)
LONG = [SMALL, (32, 100_000, 6)]
MANY = [SMALL, (600, 3000, 20)]
SHAPE = "{} ranks x {:,}"
STATES = [(200, 5000), (32, 200_000)]
ROWS = [(20, 300), (200, 1500)]
FEATURES = [
    in_steps("allreduce", same(pull, lambda W, X: 0.5 * (X + X.mean(axis=0))), MANY, goal=3),
    in_steps(
        "neighbor_allreduce",
        same(lambda comm, x: comm.neighbor_allreduce(x), lambda W, X: W @ X),
        LONG,
    ),
    in_steps(
        "broadcast",
        same(lambda comm, x: 0.5 * (x + comm.broadcast(x)), lambda W, X: 0.5 * (X + X[0])),
        LONG,
    ),
    in_steps(
        "pair_gossip",
        same(
            lambda comm, x: comm.pair_gossip(x, comm.rank ^ 1),
            lambda W, X: (X + X[np.arange(len(X)) ^ 1]) / 2,
        ),
        MANY,
    ),
    in_steps(
        "median of allgather",
        same(
            lambda comm, x: 0.5 * (x + np.median(comm.allgather(x), axis=0)),
            lambda W, X: 0.5 * (X + np.median(X, axis=0)),
        ),
        [SMALL, (100, 2000, 5)],
    ),
    in_steps(
        "median of neighbors",
        same(
            lambda comm, x: np.median(np.vstack([x, comm.neighbor_allgather(x)]), axis=0),
            take_medians,
        ),
        [(12, 30, 300), (400, 200, 10)],
    ),
    in_steps("TopK", compressed(compression.TopK(0.1), keep_largest), LONG),
    in_steps("RandomK", compressed(compression.RandomK(0.1), keep_random), LONG),
    in_steps("QSGD", compressed(compression.QSGD(4), quantize), LONG),
    in_steps(
        "noise that each rank draws",
        partial(
            repeat,
            lambda comm, x: comm.neighbor_allreduce(x + comm.rng("noise").normal(size=x.shape)),
            lambda W, X: W @ (X + RNG.normal(size=X.shape)),
            None,
        ),
        [SMALL, (200, 30, 200)],
        goal=5,
    ),
    in_steps("a state per neighbor", state_per_neighbor, [(20, 24, 500), (300, 24, 100)], goal=3),
    in_steps("MessageLoss", message_loss, [(20, 10, 2000), (200, 10, 600)], goal=3),
    in_steps(
        "an own Schedule; a fixed graph", own_schedule, [(20, 10, 300), (200, 10, 300)], goal=10
    ),
    Feature(
        "run: laplacian; neighbor_allreduce", partial(laplacian, time_for_20_ms), SHAPE, ROWS, 2
    ),
    Feature(
        "memory: laplacian; neighbor_allreduce", partial(laplacian, find_peak), SHAPE, ROWS, 1.2
    ),
    Feature("memory: peak of solve; the state", partial(copies, find_peak), SHAPE, STATES, 5),
    # The history's small objects and caches remain, so the goal of no copy has a margin.
    Feature("memory: left by solve; the state", partial(copies, find_rest), SHAPE, STATES, 0.1),
]
