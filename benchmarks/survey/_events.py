"""Runs in simulated time, and methods in which ranks act one at a time."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
import simpy

import dectool
from benchmarks.survey._features import Feature, Pair, create_graph, draw_quadratic, record
from dectool import algorithms, problems, sim, topology
from dectool.algorithms import Algorithm, State

D = 24
LR = 0.05
COMPUTE = 0.01
"""Mean time of a gradient [s]."""
LATENCY = 1e-4
RECORDS = 100


class Setting:
    """A quadratic on the irregular graph, as dectool and as a loop takes it."""

    def __init__(self, n: int) -> None:
        graph = create_graph(n)
        self.h, self.b = draw_quadratic(n, D)
        self.near = [list(graph[rank]) for rank in range(n)]
        problem = problems.Quadratic(self.h, self.b)
        self.optimum = problem.optimum
        self.solve = partial(dectool.solve, problem=problem, topology=topology.from_graph(graph))
        times = {"network": sim.AlphaBeta(LATENCY), "compute": sim.Exponential(COMPUTE)}
        self.solve_in_time = partial(self.solve, **times)


class Walk(Algorithm):
    """Gradient descent on a random walk, as a step of all ranks."""

    needs = algorithms.Needs("any")

    def init(self, comm, x, grad):
        return State(x=x, holder=0)

    def step(self, comm, s, grad):
        near = comm.topology.out_neighbors(s.holder)
        receiver = near[comm.rng("walk", shared=True).integers(len(near))]
        if comm.rank == s.holder:
            comm.send(s.x - LR * grad(s.x), receiver)
        return State(x=comm.recv(s.holder) if comm.rank == receiver else s.x, holder=receiver)


class WaitingWalk(Algorithm):
    """The same walk, in which a rank sleeps until the token arrives."""

    asynchronous = True
    waits = False

    def init(self, comm, x, grad):
        if comm.rank == 0:
            comm.send(x, comm.topology.out_neighbors(0)[0])
        return State(x=x)

    def step(self, comm, s, grad):
        _, x = comm.recv_any()
        x = x - LR * grad(x)
        near = comm.topology.out_neighbors(comm.rank)
        comm.send(x, near[comm.rng("walk").integers(len(near))])
        return State(x=x)


def timed_descent(backend: str, n: int, steps: int) -> Pair:
    setting = Setting(n)
    h, b, near = setting.h, setting.b, setting.near

    def model() -> None:
        env, rng = simpy.Environment(), np.random.default_rng(0)
        inboxes = {(i, j): simpy.Store(env) for i in range(n) for j in near[i]}

        def run_rank(i: int) -> Iterator[Any]:
            x = np.zeros(D)
            for _ in range(steps):
                yield env.timeout(rng.exponential(COMPUTE))
                for j in near[i]:
                    arrival = env.timeout(LATENCY, x)
                    arrival.callbacks.append(lambda event, to=inboxes[j, i]: to.put(event.value))
                total = (1 - 0.1 * len(near[i])) * x - LR * (h[i] * x - b[i])
                for j in near[i]:
                    total += 0.1 * (yield inboxes[i, j].get())
                x = total

        for i in range(n):
            env.process(run_rank(i))
        env.run()

    ours = partial(setting.solve_in_time, algorithms.DGD(LR), steps=steps, backend=backend)
    return Pair(ours, model)


def adpsgd(n: int, duration: float) -> Pair:
    setting = Setting(n)
    h, b, near = setting.h, setting.b, setting.near

    def loop() -> None:
        rng, X = np.random.default_rng(0), np.zeros((n, D))
        heap = sorted((rng.exponential(COMPUTE), i) for i in range(n))
        for until in np.linspace(0, duration, RECORDS + 1):
            while heap[0][0] <= until:
                now, i = heapq.heappop(heap)
                j = near[i][rng.integers(len(near[i]))]
                gradient = h[i] * X[i] - b[i]
                X[i] = X[j] = (X[i] + X[j]) / 2
                X[i] -= LR * gradient
                heapq.heappush(heap, (now + rng.exponential(COMPUTE), i))
            record(X, setting.optimum)

    return Pair(partial(setting.solve_in_time, algorithms.ADPSGD(LR), duration=duration), loop)


def gradient_push(n: int, duration: float) -> Pair:
    setting = Setting(n)
    h, b, near = setting.h, setting.b, setting.near

    def loop() -> None:
        rng, weights = np.random.default_rng(0), [1.0] * n
        X, sums = np.zeros((2, n, D))
        heap: list[Any] = sorted((rng.exponential(COMPUTE), i, 0.0, None) for i in range(n))
        for until in np.linspace(0, duration, RECORDS + 1):
            while heap[0][0] <= until:
                now, i, weight, share = heapq.heappop(heap)
                if share is not None:
                    sums[i] += share
                    weights[i] += weight
                    continue
                total = sums[i] - LR * (h[i] * X[i] - b[i])
                X[i] = total / weights[i]
                sums[i] = share = total / (len(near[i]) + 1)
                weights[i] /= len(near[i]) + 1
                for j in near[i]:
                    heapq.heappush(heap, (now + LATENCY, j, weights[i], share))
                heapq.heappush(heap, (now + rng.exponential(COMPUTE), i, 0.0, None))
            record(X, setting.optimum)

    method = algorithms.AsynchronousGradientPush(LR)
    return Pair(partial(setting.solve_in_time, method, duration=duration), loop)


def token(n: int, hops: int, *, waits: bool) -> Pair:
    setting = Setting(n)
    h, b, near = setting.h, setting.b, setting.near
    every = hops // RECORDS

    def loop() -> None:
        rng, X, i = np.random.default_rng(0), np.zeros((n, D)), 0
        for hop in range(hops):
            j = near[i][rng.integers(len(near[i]))]
            X[j] = X[i] - LR * (h[i] * X[i] - b[i])
            i = j
            if hop % every == 0:
                record(X, setting.optimum)

    if waits:
        ours = partial(setting.solve, WaitingWalk(), duration=hops, compute=sim.Constant(1.0))
    else:
        ours = partial(setting.solve, Walk(), steps=hops, record_every=every)
    return Pair(ours, loop)


def token_beside_pytorch(n: int, hops: int) -> Pair:
    """Once PyTorch is imported, each switch between ranks also copies its generator's state."""
    import_module("torch")
    return token(n, hops, waits=False)


STEPS = "{} ranks, {} steps"
TIMED = [(12, 300), (300, 15)]
HOPS = "{} ranks, {:,} hops"
one_at_a_time = partial(Feature, is_exempt=True)
in_seconds = partial(one_at_a_time, size="{} ranks, {} s", sizes=[(12, 2), (300, 0.1)])
FEATURES = [
    Feature('timed: DGD on "stacked"; SimPy', partial(timed_descent, "stacked"), STEPS, TIMED),
    Feature('timed: DGD on "sim"; SimPy', partial(timed_descent, "sim"), STEPS, TIMED),
    in_seconds("asynchronous: ADPSGD; a loop on a heap", adpsgd),
    in_seconds("asynchronous: gradient push; a loop on a heap", gradient_push),
    one_at_a_time(
        "token: in lockstep", partial(token, waits=False), HOPS, [(12, 1000), (300, 500)]
    ),
    one_at_a_time(
        "token: in lockstep, after import torch",
        token_beside_pytorch,
        HOPS,
        [(12, 1000), (300, 500)],
    ),
    one_at_a_time(
        "token: with recv_any", partial(token, waits=True), HOPS, [(12, 3000), (300, 3000)]
    ),
]
