"""CPU time and memory of ``solve`` on ``topology.imperfect``, against a sparse matrix-form loop.

DGD minimizes a quadratic of 10 variables on a torus. Each message draws its delay, and the newest
one that has arrived counts. The loop keeps one ring buffer of past iterates, draws for many steps
at once, and mixes with one sparse product; it is checked against ``solve`` on the same draws.
Neither side records before the last step, and the time of ``solve`` includes its setup.
"""

from __future__ import annotations

import time
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice, product
from typing import Any

import numpy as np
from scipy import sparse

import dectool
from benchmarks._harness.tables import Row, compare, interleaved, main
from dectool import algorithms, problems, topology

LR = 0.02
DIM = 10
STEPS = 2000
BLOCK = 25
"""The number of steps for which the loop draws at once."""
LOSS = 0.1
ACTIVE = 0.7
GOAL = 2.0
DGD = algorithms.DGD(LR)


@dataclass(frozen=True)
class OwnDGD(algorithms.Algorithm):
    """DGD as a user writes it."""

    lr: float

    def init(self, comm: Any, x: Any, grad: Any) -> algorithms.State:
        """Start from x."""
        return algorithms.State(x=x)

    def step(self, comm: Any, s: Any, grad: Any) -> algorithms.State:
        """Average, and descend."""
        return algorithms.State(x=comm.neighbor_allreduce(s.x) - self.lr * grad(s.x))


class Case:
    """A graph, a problem and a network, with both ways to run DGD on them."""

    def __init__(self, graph: topology.Topology, longest: int, *, is_lossy: bool = False) -> None:
        self.graph = graph
        self.length = longest + 1
        self.is_lossy = is_lossy
        self.h, self.b = np.random.default_rng(0).uniform(1, 2, (2, graph.size, DIM))
        self.problem = problems.Quadratic(h=self.h, b=self.b)
        entries = graph.W.tocoo()
        is_link = entries.row != entries.col
        self.receivers = entries.row[is_link]
        self.senders = entries.col[is_link].astype(np.intp)
        self.weights = entries.data[is_link]

    def solve(self, method: algorithms.Algorithm, steps: int = STEPS, **tables: Any) -> Any:
        """Return the final iterates of ``solve``, on random links or on those of some tables."""
        chances = {"loss": LOSS, "active": ACTIVE} if self.is_lossy else {}
        model = tables or {"delay": range(self.length), **chances}
        network = topology.imperfect(self.graph, receive="newest", **model)
        options: dict[str, Any] = {"steps": steps, "record_every": steps, "progress": False}
        history = dectool.solve(method, self.problem, topology=network, **options)
        assert history.about["execution"] != "per rank"
        return history.x

    def draw(self) -> Iterator[tuple[Any, Any, Any]]:
        """Yield the delays, the losses and the idle ranks of one block of steps after another."""
        rng = np.random.default_rng(0)
        shape = BLOCK, len(self.senders)
        while True:
            delays = rng.integers(self.length, size=shape)
            if self.is_lossy:
                yield delays, rng.random(shape) < LOSS, rng.random((BLOCK, len(self.h))) > ACTIVE
            else:
                yield delays, None, None

    def loop(self, steps: int = STEPS) -> Any:
        """Return the final iterates of the loop."""
        n, count, length, senders = len(self.h), len(self.senders), self.length, self.senders
        edges = np.arange(count)
        mix = sparse.csr_array((self.weights, (self.receivers, edges)), shape=(n, count))
        keep = self.graph.W.diagonal()[:, None] - LR * self.h
        shift = LR * self.b
        x = np.zeros((n, DIM))
        past = np.zeros((length, n, DIM))
        rows = past.reshape(-1, DIM)
        due = np.zeros((length + 1, count), np.intp)  # sending steps; the last row has the lost
        newest = np.zeros(count, np.intp)
        held = x[senders]
        for first, (delays, lost, idle) in zip(range(0, steps, BLOCK), self.draw(), strict=False):
            places = (np.arange(first, first + BLOCK)[:, None] + delays) % length
            if self.is_lossy:
                places[lost | idle[:, senders]] = length
            for k, landing in enumerate(places * count + edges, first):
                past[k % length] = x
                due.put(landing, k)
                sent = due[k % length]
                if self.is_lossy:  # the newest message can be older than the buffer
                    (fresh,) = (sent > newest).nonzero()
                    held[fresh] = rows.take(sent[fresh] % length * n + senders[fresh], 0)
                np.maximum(newest, sent, out=newest)
                if not self.is_lossy:
                    held = rows.take(newest % length * n + senders, 0)
                new = mix @ held + keep * x + shift
                x = np.where(idle[k - first, :, None], x, new) if self.is_lossy else new
        return x

    def check(self) -> None:
        """Assert that ``solve`` has the loop's iterates if it replays the loop's draws."""
        delays, lost, idle = zip(*islice(self.draw(), 4), strict=True)
        links = [*zip(self.receivers, self.senders, strict=True)]
        tables: dict[str, Any] = {"delay": dict(zip(links, np.vstack(delays).T, strict=True))}
        if self.is_lossy:
            tables["loss"] = dict(zip(links, np.vstack(lost).T, strict=True))
            tables["active"] = ~np.vstack(idle)
        found = self.solve(DGD, 4 * BLOCK, **tables)
        np.testing.assert_allclose(found, self.loop(4 * BLOCK), rtol=0, atol=1e-12)


def measure_peak(case: Case) -> float:
    """Return the peak memory of 100 steps [MB]."""
    case.solve(DGD, 2)
    tracemalloc.start()
    case.solve(DGD, 100)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak / 1e6


def measure_times(name: str, case: Case, steps: int, rounds: int) -> Iterator[Row]:
    """Yield the CPU time per step of the built-in and the own step [µs]."""
    candidates = {
        "built-in": partial(case.solve, DGD, steps),
        "own step": partial(case.solve, OwnDGD(LR), steps),
        "loop": partial(case.loop, steps),
    }
    seconds = interleaved(candidates, repetitions=rounds, timer=time.process_time)
    loop = seconds.pop("loop") / steps * 1e6
    for kind, ours in seconds.items():
        yield compare(f"{name}, {kind}", ours / steps * 1e6, loop, ratio_at_most=GOAL)


def measure(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Return the rows of all cases."""
    rows: list[Row] = []
    for shape, longest, is_lossy in product([(4, 5), (10, 20)], [5, 60], [False, True]):
        case = Case(topology.torus(*shape), longest, is_lossy=is_lossy)
        name = f"{case.graph.size} ranks, delays to {longest}{', lossy' * is_lossy}"
        report(name)
        case.check()
        rows += measure_times(name, case, STEPS, 5)
    report("10,000 ranks")
    large = Case(topology.torus(100, 100), 5, is_lossy=True)
    rows += measure_times("10,000 ranks, delays to 5, lossy", large, 100, 3)
    rows.append(compare("10,000 ranks [MB]", measure_peak(large)))
    for longest in (5, 60):
        star, ring = (measure_peak(Case(f(200), longest)) for f in (topology.star, topology.ring))
        name = f"star of 200, delays to {longest} [MB]; ring"
        rows.append(compare(name, star, ring, ratio_at_most=GOAL))
    return rows, [f"lossy: loss={LOSS}, active={ACTIVE}"]


if __name__ == "__main__":
    main("DGD on an imperfect network", measure, unit="CPU microseconds per step")
