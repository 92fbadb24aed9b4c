"""Predictions on an imperfect network equal those of its augmented matrix, and its runs."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError, TopologyError

N = 5
RING = topology.ring(N)
RNG = np.random.default_rng(0)
H, B = RNG.uniform(1, 4, (2, N, 1))
QUADRATIC = problems.Quadratic(h=H, b=B)
DELAYS = RNG.integers(4, size=(3, N, N))


@dataclass(frozen=True)
class Descent(Algorithm):
    lr: float
    is_by_rank: bool = False

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        if self.is_by_rank:
            assert comm.backend == "sim"  # reading it rules out batched values
        return State(x=comm.neighbor_allreduce(s.x) - self.lr * grad(s.x))


def compute_rate(graph, h, lr, delays, active=None):
    """Return the rate of DGD on the newest messages, from its matrices on the last iterates."""
    n, period = graph.size, len(delays)
    W, depth = graph.to_dense(), int(delays.max()) + period
    product = np.eye(n * depth)
    for k in range(period):
        M = np.eye(n * depth, k=-n)
        for i, j in zip(*W.nonzero(), strict=True):
            ages = (age for age in range(depth) if delays[(k - age) % period, i, j] <= age)
            M[i, j + n * (0 if i == j else next(ages))] = W[i, j] - (i == j) * lr * h[i, 0]
        if active is not None:
            M[:n][~active[k]] = np.eye(n, n * depth)[~active[k]]
        product = M @ product
    return np.abs(np.linalg.eigvals(product)).max() ** (1 / period)


@pytest.mark.parametrize(
    "method", [algorithms.DGD(0.1), Descent(0.1), Descent(0.1, True)], ids=repr
)
@pytest.mark.parametrize("period", [1, 3])
def test_the_rate_is_that_of_the_augmented_matrix(method, period):
    network = topology.imperfect(RING, receive="newest", delay=DELAYS[:period])
    expected = compute_rate(RING, H, 0.1, DELAYS[:period])
    assert theory.rate(method, QUADRATIC, network) == pytest.approx(expected, abs=1e-9)


@pytest.mark.parametrize("method", [algorithms.DGD(0.1), Descent(0.1)], ids=repr)
def test_ranks_may_take_turns(method):
    active = np.arange(N) % 3 != np.arange(3)[:, None]
    network = topology.imperfect(
        RING, receive="newest", delay=DELAYS, active=active, idle_sends=True
    )
    expected = compute_rate(RING, H, 0.1, DELAYS, active)
    assert theory.rate(method, QUADRATIC, network) == pytest.approx(expected, abs=1e-9)


@pytest.mark.slow
def test_the_rate_is_exact_without_the_dense_matrix():
    ring = topology.ring(20)
    h = np.random.default_rng(1).uniform(1, 4, (20, 12))
    delays = np.full((1, 20, 20), 10)
    network = topology.imperfect(ring, receive="newest", delay=10)
    expected = max(compute_rate(ring, column[:, None], 0.1, delays) for column in h.T)
    rate = theory.rate(algorithms.DGD(0.1), problems.Quadratic(h=h, b=h), network)
    assert rate == pytest.approx(expected, abs=1e-7)


@pytest.mark.parametrize("receive", ["newest", "sum", "self", "renormalize"])
@pytest.mark.parametrize("method", [algorithms.DIGing(0.02), Descent(0.1)], ids=repr)
def test_the_predicted_iterates_are_those_of_a_run(method, receive):
    lost = np.random.default_rng(2).random((2, N, N)) < 0.2
    network = topology.imperfect(RING, receive=receive, delay=DELAYS, loss=lost)
    history = dectool.solve(method, QUADRATIC, topology=network, steps=100, record_every=1)
    prediction = theory.predict(method, QUADRATIC, network)
    np.testing.assert_allclose(prediction.iterates([100])[0], history.x, rtol=1e-9)
    assert theory.compare(history, prediction)


def test_the_limit_depends_on_the_first_messages():
    network = topology.imperfect(RING, receive="newest", delay=3)
    method = algorithms.DIGing(0.02)
    history = dectool.solve(method, QUADRATIC, topology=network, steps=4000)
    prediction = theory.predict(method, QUADRATIC, network)
    np.testing.assert_allclose(prediction.limit.x, history.x, rtol=1e-6)
    assert prediction.bias > 0.01


@pytest.mark.slow
def test_a_nonlinear_run_confirms_its_linearization():
    rng = np.random.default_rng(3)
    problem = problems.LogisticRegression(
        rng.normal(size=(40, 2)), rng.choice([-1, 1], 40), n=N, l2=0.1
    )
    network = topology.imperfect(RING, receive="newest", delay=2)
    method = algorithms.DGD(0.5)
    history = dectool.solve(method, problem, topology=network, steps=300, record_every=1)
    assert theory.compare(history, theory.predict(method, problem, network)).outcome == "agrees"


@pytest.mark.slow
def test_runs_diverge_just_beyond_the_largest_stable_step():
    network = topology.imperfect(RING, receive="newest", delay=2)
    edge = theory.largest_stable_lr(algorithms.DGD(0.1), QUADRATIC, network)
    assert compute_rate(RING, H, edge, np.full((1, N, N), 2)) == pytest.approx(1.0, abs=1e-8)
    runs = [
        dectool.solve(algorithms.DGD(factor * edge), QUADRATIC, topology=network, steps=300)
        for factor in (0.97, 1.03)
    ]
    assert runs[0].last["change"] < 1e-2 < 1.0 < runs[1].last["change"]


@pytest.mark.parametrize(
    "random", [{"delay": range(3)}, {"loss": 0.1}, {"noise": 1}, {"active": 0.5}]
)
@pytest.mark.parametrize("predict", [theory.rate, theory.predict, theory.largest_stable_lr])
def test_a_random_network_has_no_prediction(predict, random):
    with pytest.raises(ArgumentError, match="is random"):
        predict(algorithms.DGD(0.1), QUADRATIC, topology.imperfect(RING, receive="sum", **random))


def test_nothing_answers_for_the_perfect_graph():
    network = topology.imperfect(RING, receive="newest", delay=2)
    method = algorithms.DGD(0.1)
    with pytest.raises(TopologyError, match="imperfect"):
        theory.certify(method, topology=network, mu=1, L=10)
    with pytest.raises(TopologyError, match="imperfect"):
        theory.transient_time(method, QUADRATIC, network, noise=1.0)
    history = dectool.solve(method, QUADRATIC, topology=network, steps=500)
    with pytest.raises(ArgumentError, match="messages in transit"):
        theory.rate(method, QUADRATIC, network, at=history)
