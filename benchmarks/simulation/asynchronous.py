"""CPU time and memory of timed asynchronous runs, against a heap of events and a SimPy model.

They and ``solve`` take the same steps and the same 101 records, which each run checks: the
distance, the consensus error, the change and the gradients. Ringmaster ASGD (Maranjyan, Tyurin and
Richtárik, 2025) has the size of its paper, with worker i taking i + |N(0, i)| seconds for a noisy
gradient. Each run has a process of its own, and its memory is the peak above that of a tiny run.
"""

from __future__ import annotations

import argparse
import heapq
import multiprocessing
import os
import resource
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

# Idle threads of BLAS spin, which counts as CPU time.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import numpy as np
import simpy

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import problems, sim, topology
from dectool.algorithms import Algorithm, State
from dectool.communicator import generator

LR, NOISE, MOST_DELAY, LATENCY = 0.05, 0.01, 32, 0.05
COLUMNS = ("distance", "consensus_error", "change", "gradients")


@dataclass(frozen=True)
class Ringmaster(Algorithm):
    """The server applies each gradient that is not too old, and answers with its model."""

    asynchronous = True
    waits = False

    def init(self, comm, x, grad):
        sent_at = np.zeros(comm.size, int) if comm.rank == 0 else None
        return State(x=x, k=0, sent_at=sent_at)

    def step(self, comm, s, grad):
        if comm.rank:
            noise = comm.rng("noise").normal(0, NOISE, len(s.x))
            comm.send(grad(s.x) + noise, 0)
            return s.replace(x=comm.recv(0))
        worker, g = comm.recv_any()
        if s.k - s.sent_at[worker] < MOST_DELAY:
            s = s.replace(x=s.x - LR * g, k=s.k + 1)
        s.sent_at[worker] = s.k
        comm.send(s.x, worker)
        return s


@dataclass(frozen=True)
class GradientPush(Algorithm):
    """Each rank adds up the shares that have arrived, descends, and shares the result."""

    asynchronous = True
    waits = False

    def init(self, comm, x, grad):
        comm.window(x, "x", push_sum=True)
        return State(x=x)

    def step(self, comm, s, grad):
        window = comm.windows["x"]
        g = grad(s.x)
        value = window.collect() - LR * g
        x = value / window.weight
        window.iaccumulate(value)
        return State(x=x)


class Setting:
    """A diagonal quadratic, and the seconds that each rank takes for a gradient."""

    def __init__(self, case: Case) -> None:
        n = case.ranks
        rng = np.random.default_rng(0)
        self.h = rng.uniform(0.1, 1.0, case.variables)
        self.b = rng.normal(size=case.variables)
        self.seconds = rng.uniform(1.0, 2.0, n)
        if case.method is Ringmaster:
            ranks = np.maximum(np.arange(n), 1)
            self.seconds = ranks + np.abs(rng.normal(0, np.sqrt(ranks)))
        self.times = np.linspace(0, case.duration, 101)

    def measure_distance(self, X: Any) -> float:
        return np.linalg.norm(X[0] - self.b / self.h)


def loop_ringmaster(setting: Setting, X: Any) -> Any:
    """Change the iterates X in place, and yield the number of gradients at each record."""
    heap = [(setting.seconds[i], i, 0) for i in range(1, len(X))]
    heapq.heapify(heap)
    streams = [generator(0, i, "noise") for i in range(len(X))]
    k = gradients = 0
    for until in setting.times:
        while heap[0][0] <= until:
            now, i, sent_at = heapq.heappop(heap)
            noise = streams[i].normal(0, NOISE, X.shape[1])
            g = setting.h * X[i] - setting.b + noise
            gradients += 1
            if k - sent_at < MOST_DELAY:
                X[0] -= LR * g
                k += 1
            X[i] = X[0]
            heapq.heappush(heap, (now + setting.seconds[i], i, k))
        yield gradients


def loop_push(setting: Setting, X: Any) -> Any:
    """The same on a ring; an event with a share is an arrival, and any other ends a step."""
    n = len(X)
    values = X.copy()
    weights = [1.0] * n
    # Opening the window takes one latency.
    heap = [(LATENCY + setting.seconds[i], i, 0.0, None) for i in range(n)]
    heapq.heapify(heap)
    gradients = 0
    for until in setting.times:
        while heap[0][0] <= until:
            now, i, weight, share = heapq.heappop(heap)
            if share is not None:
                values[i] += share
                weights[i] += weight
                continue
            value = values[i] - LR * (setting.h * X[i] - setting.b)
            gradients += 1
            X[i] = value / weights[i]
            values[i] = share = value / 3
            weights[i] /= 3
            for j in (i - 1) % n, (i + 1) % n:
                heapq.heappush(heap, (now + LATENCY, j, weights[i], share))
            heapq.heappush(heap, (now + setting.seconds[i], i, 0.0, None))
        yield gradients


def simulate_ringmaster(setting: Setting, X: Any) -> Any:
    """The same as `loop_ringmaster`, with a SimPy process and a mailbox for each rank."""
    env = simpy.Environment()
    mailboxes = [simpy.Store(env) for _ in X]
    gradients = [0] * len(X)

    def serve() -> Any:
        k = 0
        sent_at = [0] * len(X)
        while True:
            i, g = yield mailboxes[0].get()
            if k - sent_at[i] < MOST_DELAY:
                X[0] -= LR * g
                k += 1
            sent_at[i] = k
            mailboxes[i].put(X[0].copy())

    def work(i: int) -> Any:
        stream = generator(0, i, "noise")
        while True:
            noise = stream.normal(0, NOISE, X.shape[1])
            yield env.timeout(setting.seconds[i])
            gradients[i] += 1
            mailboxes[0].put((i, setting.h * X[i] - setting.b + noise))
            X[i] = yield mailboxes[i].get()

    return _run_processes(env, [serve(), *map(work, range(1, len(X)))], setting, gradients)


def simulate_push(setting: Setting, X: Any) -> Any:
    """The same as `loop_push`, with a further process for each message."""
    n = len(X)
    env = simpy.Environment()
    mailboxes = [simpy.Store(env) for _ in X]
    gradients = [0] * n

    def deliver(j: int, share: Any) -> Any:
        yield env.timeout(LATENCY)
        mailboxes[j].put(share)

    def work(i: int) -> Any:
        share = X[i].copy(), 1.0
        yield env.timeout(LATENCY)
        while True:
            yield env.timeout(setting.seconds[i])
            gradients[i] += 1
            value, weight = share
            while mailboxes[i].items:
                received = yield mailboxes[i].get()
                value = value + received[0]
                weight += received[1]
            value = value - LR * (setting.h * X[i] - setting.b)
            X[i] = value / weight
            share = value / 3, weight / 3
            for j in (i - 1) % n, (i + 1) % n:
                env.process(deliver(j, share))

    return _run_processes(env, map(work, range(n)), setting, gradients)


def _run_processes(env: Any, processes: Any, setting: Setting, gradients: list[int]) -> Any:
    for process in processes:
        env.process(process)
    yield 0
    for until in setting.times[1:]:
        env.run(until)
        yield sum(gradients)


class Case(NamedTuple):
    method: type[Algorithm]
    ranks: int
    variables: int
    duration: float
    goal: float | None
    goal_over_simpy: float | None = None


CASES = {
    "gradient push, 100 ranks": Case(GradientPush, 100, 100, 150.0, None, 5),
    "Ringmaster, 100 workers": Case(Ringmaster, 101, 100, 1500.0, None, 7),
    "Ringmaster, 1,000 workers": Case(Ringmaster, 1001, 1729, 1000.0, 10),
    "Ringmaster, 6,174 workers": Case(Ringmaster, 6175, 1729, 1000.0, 10),
}


def run_loop(case: Case) -> Any:
    return _record(case, loop_ringmaster if case.method is Ringmaster else loop_push)


def run_simpy(case: Case) -> Any:
    return _record(case, simulate_ringmaster if case.method is Ringmaster else simulate_push)


def _record(case: Case, loop: Callable[[Setting, Any], Any]) -> Any:
    setting = Setting(case)
    X = np.zeros((case.ranks, case.variables))
    before = np.full_like(X, np.nan)
    records = []
    for gradients in loop(setting, X):
        change = np.linalg.norm(np.subtract(X, before, out=before))
        spread = np.linalg.norm(np.subtract(X, X.mean(axis=0), out=before))
        before[:] = X
        records.append((setting.measure_distance(X), spread, change, gradients))
    return np.array(records)


def run_solve(case: Case) -> Any:
    setting = Setting(case)
    h, b = setting.h, setting.b
    problem = problems.from_functions(
        lambda x, rank: x @ (h * x / 2 - b),
        n=case.ranks,
        shape=len(h),
        grad=lambda x, rank: h * x - b,
    )
    history = dectool.solve(
        case.method(),
        problem,
        topology=topology.ring(case.ranks),
        duration=case.duration,
        compute=sim.PerRank(setting.seconds),
        network=None if case.method is Ringmaster else sim.AlphaBeta(LATENCY),
        metrics={"distance": setting.measure_distance},
    )
    return np.transpose([history[name] for name in COLUMNS])


def count_calls(run: Callable[[], Any]) -> tuple[int, Any]:
    """Return the number of calls of Python functions in a run, and its result."""
    calls = 0

    def note(frame: object, event: str, argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    sys.setprofile(note)
    try:
        result = run()
    finally:
        sys.setprofile(None)
    return calls, result


def count_calls_per_gradient(case: Case) -> float:
    """Return the calls of each further gradient, which excludes the setup and the records."""
    short, long = (case._replace(ranks=10, duration=seconds) for seconds in (500.0, 1000.0))
    run_solve(short)
    few, first = count_calls(lambda: run_solve(short))
    many, second = count_calls(lambda: run_solve(long))
    return (many - few) / (second[-1, -1] - first[-1, -1])


class Cost(NamedTuple):
    seconds: float
    megabytes: float
    records: Any


def measure_run(run: Callable[[Case], Any], case: Case) -> Cost:
    run(case._replace(ranks=4, duration=10.0))
    idle = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    start = time.process_time()
    records = run(case)
    seconds = time.process_time() - start
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return Cost(seconds, max(peak - idle, 1) * 1024 / 1e6, records)


def measure_case(name: str, case: Case, rounds: int) -> list[Row]:
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        pairs = [
            [pool.apply(measure_run, (run, case)) for run in (run_solve, run_simpy, run_loop)]
            for _ in range(rounds)
        ]
    pairs.sort(key=lambda pair: pair[0].seconds / pair[1].seconds)
    ours, model, loop = pairs[rounds // 2]
    np.testing.assert_allclose(ours.records, loop.records, rtol=1e-9, atol=1e-9)
    np.testing.assert_allclose(ours.records, model.records, rtol=1e-9, atol=1e-9)
    print(f"{name}: {ours.seconds:.2f} s, SimPy {model.seconds:.2f} s", flush=True)
    return [
        compare(
            f"{name}: CPU-s; SimPy", ours.seconds, model.seconds, ratio_at_most=case.goal_over_simpy
        ),
        compare("    CPU-s; loop", ours.seconds, loop.seconds, ratio_at_most=case.goal),
        compare("    peak MB; loop", ours.megabytes, loop.megabytes, ratio_at_most=3),
    ]


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    options = PARSER.parse_args()
    rounds = options.rounds
    rows = []
    for name, case in [*CASES.items()][: options.cases]:
        tell(name)
        rows += measure_case(name, case, rounds)
        longer = case._replace(duration=10 * case.duration)
        rows += measure_case("  ten times as long", longer, rounds)
    for case in [*CASES.values()][:2]:  # last, so that the forks above inherit no freed memory
        calls = count_calls_per_gradient(case)
        rows.append(compare(f"{case.method.__name__}: calls per gradient", calls, at_most=230))
    return rows, ["Each row is the round with the median ratio of CPU times."]


PARSER = argparse.ArgumentParser(description=__doc__)
PARSER.add_argument("--rounds", type=int, default=3, help="paired runs of each case")
PARSER.add_argument("--cases", type=int, help="run only so many, the smallest first")

if __name__ == "__main__":
    main("Asynchronous runs", measure, unit="the unit of each row", parser=PARSER)
