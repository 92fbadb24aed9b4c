"""Block diagonal maps: the same results as the whole matrix gives."""

from __future__ import annotations

import tracemalloc
from dataclasses import dataclass

import numpy as np
import pytest

from dectool import algorithms, problems, theory, topology
from dectool.algorithms import State
from dectool.theory import _diagonal_blocks, _stability

N, D = 8, 5
RNG = np.random.default_rng(7)
BASIS = np.linalg.qr(RNG.normal(size=(D, D)))[0]
CURVATURES = RNG.uniform(1.0, 9.0, (N, D))
B = RNG.normal(size=(N, D))


def full(h):
    """Return Hessians with common eigenvectors, none of them along a variable."""
    H = np.einsum("ik,nk,jk->nij", BASIS, h, BASIS)
    return (H + H.transpose(0, 2, 1)) / 2


QUADRATICS = {
    "diagonal": (problems.Quadratic(h=CURVATURES, b=B), 4 * N),
    "commuting": (problems.Quadratic(h=full(CURVATURES), b=B), 4 * N),
    "equal": (problems.Quadratic(h=full(np.tile(CURVATURES[:1], (N, 1))), b=B), 4),
}
EXTRA = algorithms.EXTRA(lr=0.02)
RING = topology.ring(N)


@pytest.mark.parametrize("kind", ["diagonal", "commuting", "equal"])
def test_blocks_give_what_the_whole_gives(kind, monkeypatch):
    quadratic, largest = QUADRATICS[kind]
    whole = theory.predict(EXTRA, quadratic, RING)
    monkeypatch.setattr(_diagonal_blocks, "WHOLE", 0)
    split = theory.predict(EXTRA, quadratic, RING)
    assert max(len(part) for part, _ in split.iteration.blocks) <= largest
    assert split.rate == pytest.approx(whole.rate, abs=1e-12)
    assert split.iteration.conserved == whole.iteration.conserved
    assert len(split.iteration.eigenvalues) == len(whole.iteration.eigenvalues)
    np.testing.assert_allclose(split.limit.x, whole.limit.x, atol=1e-9)
    np.testing.assert_allclose(split.limit.x, np.tile(quadratic.optimum, (N, 1)), atol=1e-9)


def test_hessians_without_common_eigenvectors_stay_whole(monkeypatch):
    S = RNG.normal(size=(N, D, D))
    quadratic = problems.Quadratic(h=S @ S.transpose(0, 2, 1) + np.eye(D), b=B)
    whole = theory.predict(EXTRA, quadratic, RING)
    monkeypatch.setattr(_diagonal_blocks, "WHOLE", 0)
    split = theory.predict(EXTRA, quadratic, RING)
    assert len(split.iteration.blocks) == 1
    assert split.rate == whole.rate


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["diagonal", "commuting", "equal"])
def test_the_largest_step_is_that_of_the_whole(kind, monkeypatch):
    quadratic = QUADRATICS[kind][0]
    sizes = []
    measure = np.linalg.eigvals
    monkeypatch.setattr(np.linalg, "eigvals", lambda M: sizes.append(len(M)) or measure(M))
    found = theory.largest_stable_lr(EXTRA, quadratic, RING)
    assert max(sizes) <= 4 * N
    monkeypatch.setattr(_stability, "common_eigenvectors", lambda quadratic: None)
    assert found == pytest.approx(theory.largest_stable_lr(EXTRA, quadratic, RING), rel=1e-8)


def test_what_takes_minutes_says_so_first():
    with pytest.warns(RuntimeWarning, match=r" 5000 x 5000 block, .* about 8 minutes"):
        _diagonal_blocks.warn_if_slow(5000)
    _diagonal_blocks.warn_if_slow(1000)


@dataclass(frozen=True)
class Coupled(algorithms.Algorithm):
    """Descent in which one variable leaks into another, with an array that x does not depend on."""

    leak: float

    def init(self, comm, x, grad):
        return State(x=x, mean=x)

    def step(self, comm, s, grad):
        exchange = np.zeros((24, 24))
        exchange[[3, 19], [19, 3]] = self.leak
        x = comm.neighbor_allreduce(s.x) - 0.1 * grad(s.x) + s.x @ exchange
        return State(x=x, mean=0.999 * s.mean + 0.001 * x)


@pytest.mark.parametrize(
    ("algorithm", "scale"),
    [
        (EXTRA, 1.0),
        (algorithms.DIGing(lr=2e-8), 1e6),
        (algorithms.PushDIGing(lr=0.02), 1.0),
        (Coupled(0.0), 1.0),
        (Coupled(0.9), 1.0),
    ],
)
def test_rate_of_many_variables_is_that_of_the_dense_matrix(algorithm, scale):
    h, b = scale * np.random.default_rng(0).uniform(1.0, 9.0, (2, N, 24))
    setting = algorithm, problems.Quadratic(h=h, b=b), topology.star(N)
    assert theory.rate(*setting) == pytest.approx(theory.iteration(*setting).rate, abs=1e-10)


def test_rate_on_a_diagonal_quadratic_needs_no_dense_matrix():
    h = np.random.default_rng(0).uniform(1.0, 9.0, (N, 60))
    theory.rate(EXTRA, QUADRATICS["diagonal"][0], RING)
    tracemalloc.start()
    theory.rate(EXTRA, problems.Quadratic(h=h, b=1e4 * h), RING)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 8 * (4 * h.size) ** 2 / 2
