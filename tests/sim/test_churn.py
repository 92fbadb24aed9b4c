"""Synchronous methods under churn equal an independent event loop; windows open without a rank."""

import cProfile
import heapq
import pstats
from collections import defaultdict
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.algorithms import State
from dectool.errors import PeerLostError

LR, STEPS = 0.1, 24


@dataclass(frozen=True)
class Local(algorithms.Algorithm):
    """Gradient steps, with an average after every few."""

    every: int
    is_global: bool

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        x = s.x - LR * grad(s.x)
        if (grad.step + 1) % self.every:
            return State(x=x)
        return State(x=comm.allreduce(x) if self.is_global else comm.neighbor_allreduce(x))


class EventLoop:
    """The method on the losses (x - b)² / 2, with messages and failure detection in no time."""

    def __init__(self, W, b, seconds, every, gaps):
        self.W, self.b, self.seconds, self.every = W, b, seconds, every
        self.up, self.early, self.waiting = {}, set(), set()  # `up` has a number for each start
        self.x, self.step, self.first, self.sent = {}, {}, {}, {}
        self.begun = -1  # the highest step of a rank that was not early
        self.records = defaultdict(dict)
        self.events = [(start, "crash", rank, 0) for rank, start, _ in gaps if start]
        self.events += [(stop, "start", rank, 0) for rank, _, stop in gaps]
        heapq.heapify(self.events)
        for rank in {*range(len(b))} - {rank for rank, start, _ in gaps if not start}:
            self.start(rank, 0.0, 0)

    def start(self, rank, time, step):
        self.up[rank], self.x[rank], self.first[rank] = time, 0.0, step
        for k in range(step + 1, STEPS + 1):  # it repeats the steps that it took while it was early
            self.records[k].pop(rank, None)
        self.begin(rank, time, step)

    def begin(self, rank, time, step):
        self.step[rank] = step
        if step < STEPS:
            heapq.heappush(self.events, (time + self.seconds[rank], "done", rank, self.up[rank]))
        if rank not in self.early and step < STEPS:
            self.begun = max(self.begun, step)

    def finish(self, rank, time):
        self.records[self.step[rank] + 1][rank] = time, self.x[rank]
        self.begin(rank, time, self.step[rank] + 1)

    def settle(self, time):
        """Let every rank go on that can; return whether one has."""
        is_alone = all(j in self.early or self.step[j] == STEPS for j in self.up)
        if self.early and (is_alone or self.begun >= self.first[min(self.early)]):
            self.begun = max(self.begun, *(min(self.step[j], STEPS - 1) for j in self.early))
            self.early = set()
        for i in self.waiting - self.early:
            self.sent[i, self.step[i]] = self.x[i]
        for i in self.waiting - self.early:
            k, sources = self.step[i], np.flatnonzero(self.W[i])
            if all((j, k) in self.sent or j not in self.up or self.first[j] > k for j in sources):
                self.x[i] = sum(self.W[i, j] * self.sent.get((j, k), self.x[i]) for j in sources)
                self.waiting.remove(i)
                self.finish(i, time)
                return True
        return False

    def run(self):
        while self.events:
            time, kind, rank, life = heapq.heappop(self.events)
            if kind == "crash" and self.step[rank] < STEPS:
                del self.up[rank]
                self.early -= {rank}
                self.waiting -= {rank}
            elif kind == "start" and rank not in self.up:
                self.early.add(rank)
                self.start(rank, time, self.begun + 1)
            elif kind == "done" and self.up.get(rank) == life:
                self.x[rank] -= LR * (self.x[rank] - self.b[rank])
                if (self.step[rank] + 1) % self.every:
                    self.finish(rank, time)
                else:
                    self.waiting.add(rank)
            while self.settle(time):
                pass
        return [self.records[k] for k in range(1, STEPS + 1)]


def draw_gaps(rng, n):
    """Return (rank, start, stop) of the periods in which ranks other than 0 are down."""
    gaps = []
    for rank in range(1, n):
        start = 0.0 if rng.random() < 0.3 else rng.exponential(8.0)
        while start < 20.0:
            stop = start + rng.exponential(1.5)
            gaps.append((rank, start, stop))
            start = stop + rng.exponential(8.0)
    return gaps


def check_against_the_loop(seed):
    rng = np.random.default_rng(seed)
    n, every, is_global = int(rng.integers(3, 9)), int(rng.choice([1, 1, 2, 4])), seed % 3 == 2
    graph = (
        topology.complete(n) if is_global else (topology.ring, topology.exponential)[seed % 2](n)
    )
    b, seconds, gaps = rng.normal(size=n), rng.uniform(0.3, 1.2, n), draw_gaps(rng, n)
    faults = [
        sim.Crash(rank, at=start, restart_after=stop - start) if start else sim.LateJoin(rank, stop)
        for rank, start, stop in gaps
    ]
    history = dectool.solve(
        Local(every, is_global),
        problems.Quadratic(h=np.ones((n, 1)), b=b[:, None]),
        topology=graph,
        steps=STEPS,
        backend="sim",
        compute=sim.PerRank(seconds),
        faults=faults,
        missing="self",
        detection=0.0,
        metrics={"sum": lambda X: np.nansum(X)},
    )
    records = EventLoop(graph.to_dense(), b, seconds, every, gaps).run()
    assert history["alive"][1:].tolist() == [*map(len, records)]
    times, iterates = zip(*(zip(*record.values(), strict=True) for record in records), strict=True)
    np.testing.assert_allclose(history["time"][1:], [*map(max, times)], rtol=1e-12)
    if not is_global:  # an all-reduce renormalizes, and may include a rank that has just crashed
        np.testing.assert_allclose(history["sum"][1:], [*map(sum, iterates)], atol=1e-12)


@pytest.mark.parametrize("seed", range(12))
def test_members_iterates_and_times_are_those_of_an_event_loop(seed):
    check_against_the_loop(seed)


@pytest.mark.slow
def test_many_schedules_of_faults():
    for seed in range(12, 400):
        check_against_the_loop(seed)


def test_a_rank_that_restarts_as_a_step_begins_joins_the_next():
    faults = [sim.Crash(rank, at=0.5, restart_after=1.5) for rank in (1, 2)]
    options = {"compute": sim.Constant(1.0), "faults": faults, "missing": "self", "detection": 0.0}
    problem = problems.Quadratic.random(4, 2)
    history = dectool.solve(algorithms.DGD(0.01), problem, steps=5, backend="sim", **options)
    assert history["alive"].tolist() == [4, 2, 2, 2, 4, 4]


# -- windows ---------------------------------------------------------------------------------------


def share_ranks(comm):
    """Return the newest values of the neighbors, which each rank puts into a window until t = 9."""
    comm.elapse(0.5 * comm.rank * (comm.rank == 3))
    window = comm.window(np.array([-1.0]), "ranks")
    while comm.now() < 9.0:
        window.put(np.array([float(comm.rank)]))
        comm.elapse(1.0)
    weights = dict.fromkeys(comm.topology.in_neighbors(comm.rank), 1.0)
    return window.update(self_weight=0.0, src_weights=weights)[0]


ABSENCES = {
    "late": [sim.LateJoin(1, at=3.0)],
    "late neighbors": [sim.LateJoin(1, at=3.0), sim.LateJoin(2, at=4.0)],
    "late before a slow neighbor": [sim.LateJoin(2, at=0.7)],
    "crash before the window": [sim.Crash(3, at=1.0, restart_after=2.0)],
    "crash while it sends": [sim.Crash(1, at=0.01, restart_after=2.0)],
    "crash while it waits": [sim.Crash(2, at=1.0, restart_after=0.2)],
    "late, and a restart": [sim.LateJoin(1, at=3.0), sim.Crash(0, at=2.0, restart_after=2.0)],
}


@pytest.mark.parametrize("name", ABSENCES)
def test_a_window_opens_without_a_neighbor_that_joins_later(name):
    options = {"network": sim.AlphaBeta(latency=0.05, bandwidth=1e4), "faults": ABSENCES[name]}
    result = dectool.run(
        share_ranks, topology=topology.ring(4), backend="sim", missing="self", **options
    )
    assert result.values == [4.0, 2.0, 4.0, 2.0]


def test_without_a_policy_an_absent_neighbor_is_an_error():
    with pytest.raises(PeerLostError, match=r"cannot open window.*LateJoin.*missing='self'"):
        dectool.run(share_ranks, topology=topology.ring(4), backend="sim", faults=ABSENCES["late"])


@pytest.mark.parametrize("method", [algorithms.DGD(0.1), algorithms.ADPSGD(0.1)], ids=repr)
def test_a_crash_takes_the_same_calls_on_more_ranks(method):
    def count_calls(n, crashes):
        faults = [sim.Crash(3 * k, at=1.2, restart_after=0.3) for k in range(crashes)]
        problem = problems.Quadratic(h=np.ones((n, 2)), b=np.ones((n, 2)))
        options = {"compute": sim.Constant(1.0), "faults": faults, "missing": "self"}
        profile = cProfile.Profile()
        profile.runcall(
            dectool.solve,
            method,
            problem,
            duration=3.5,
            record_interval=3.5,
            backend="sim",
            **options,
        )
        return pstats.Stats(profile).total_calls

    count_calls(150, 1)  # imports
    small, large = (count_calls(n, 6) - count_calls(n, 1) for n in (20, 150))
    assert abs(large - small) <= 0.2 * abs(small) + 500
