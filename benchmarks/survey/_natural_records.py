"""Small runs with a record in each step: an event trigger, and many short runs of a bandit."""

from dataclasses import dataclass

import numpy as np

import dectool
from dectool import topology
from dectool.algorithms import Algorithm, State

PATH = topology.path(6)
_ADJACENCY = (PATH.to_dense() > 0) - np.eye(6)
LAPLACIAN = np.diag(_ADJACENCY.sum(axis=1)) - _ADJACENCY
PLANT = np.eye(4) + 0.01 * np.eye(4, k=2)
GAIN = 0.01 * (np.eye(4, k=-2) + np.diag([0, 0, 1.5, 1.5]))
START = np.random.default_rng(0).normal(size=(6, 4))
TRIGGER_STEPS = 400

RING = topology.ring(10)
MEANS = np.linspace(0.2, 0.8, 5)
RUNS = 100
ROUNDS = 100


@dataclass(frozen=True)
class Trigger(Algorithm):
    """Each agent holds its last input until an event fires."""

    def init(self, comm, x, grad):
        return State(x=x, held=0 * x, fired=True)

    def step(self, comm, s, grad):
        q = (comm.neighbor_allgather(s.x) - s.x).sum(axis=0)
        fired = (s.held - q) @ (s.held - q) > 0.01 * q @ q
        held = np.where(fired, q, s.held)
        return State(x=PLANT @ s.x + GAIN @ held, held=held, fired=fired)


def solve_trigger():
    metrics = {"events": lambda X, state: np.mean(state["fired"])}
    return dectool.solve(Trigger(), topology=PATH, x0=START, steps=TRIGGER_STEPS, metrics=metrics).x


def loop_trigger():
    x = START
    held = 0 * x
    records = []
    for _ in range(TRIGGER_STEPS):
        q = -LAPLACIAN @ x
        fired = ((held - q) ** 2).sum(axis=1) > 0.01 * (q * q).sum(axis=1)
        held = np.where(fired[:, None], q, held)
        x = x @ PLANT.T + held @ GAIN.T
        records.append((np.mean(fired), np.linalg.norm(x - x.mean(axis=0))))
    return x


@dataclass(frozen=True)
class Thompson(Algorithm):
    """Thompson sampling; x has the successes of each arm, which the agents average."""

    def init(self, comm, x, grad):
        return State(x=x, failures=np.zeros(len(MEANS)), regret=0.0)

    def step(self, comm, s, grad):
        rng = comm.rng("bandit")
        arm = int(np.argmax(rng.beta(1 + s.x, 1 + s.failures)))
        if rng.random() < MEANS[arm]:
            s.x[arm] += comm.size
        else:
            s.failures[arm] += comm.size
        x, failures = comm.neighbor_allreduce((s.x, s.failures))
        return State(x=x, failures=failures, regret=s.regret + MEANS.max() - MEANS[arm])


def compare_bandits():
    """Return the mean regret of an agent at the end."""
    runs = dectool.compare(
        [Thompson()],
        topologies=[RING],
        x0=np.zeros(len(MEANS)),
        steps=ROUNDS,
        seeds=RUNS,
        metrics={"regret": lambda X, state: np.mean(state["regret"])},
        processes=1,
        progress=False,
    )
    return np.mean([run.records["regret"][-1] for run in runs])


def loop_bandits():
    W = RING.to_dense()
    agents = np.arange(RING.size)
    curves = np.empty((RUNS, ROUNDS))
    for seed in range(RUNS):
        rng = np.random.default_rng(seed)
        successes = np.zeros((RING.size, len(MEANS)))
        failures = np.zeros_like(successes)
        regret = np.zeros(RING.size)
        for k in range(ROUNDS):
            arms = rng.beta(1 + successes, 1 + failures).argmax(axis=1)
            wins = rng.random(RING.size) < MEANS[arms]
            successes[agents, arms] += RING.size * wins
            failures[agents, arms] += RING.size * ~wins
            successes = W @ successes
            failures = W @ failures
            regret += MEANS.max() - MEANS[arms]
            curves[seed, k] = regret.mean()
    return curves[:, -1].mean()
