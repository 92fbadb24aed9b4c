"""GT-SAGA, GT-SARAH and ProxSkip equal their papers' recursions, and have the proven properties."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import ArgumentError
from tests.problems.philox import minibatch
from tests.solving import BACKENDS, same_bits, same_records

N, D, LR, SEED = 4, 3, 0.05, 5
RNG = np.random.default_rng(0)
A, Y = RNG.normal(size=(18, D)), RNG.normal(size=18)
PARTS = np.split(np.arange(18), [3, 9, 13])
PROBLEM = problems.LeastSquares(A, Y, partition=PARTS, l2=0.1)
GRAPH = topology.path(N)
W = GRAPH.to_dense()
METHODS = [algorithms.GTSAGA(LR), algorithms.GTSARAH(LR, period=4), algorithms.ProxSkip(LR, 0.3)]


def solve(method, steps=15, problem=PROBLEM, **options):
    options = {"topology": GRAPH, "seed": SEED, **options}
    return dectool.solve(method, problem, steps=steps, **options)


def per_sample(x, rank):
    a, y = A[PARTS[rank]], Y[PARTS[rank]]
    return (a @ x - y)[:, None] * a + 0.1 * x


def full(X):
    return np.array([per_sample(X[i], i).mean(axis=0) for i in range(N)])


def drawn(rank, number, size):
    return minibatch(SEED, rank, number, size, len(PARTS[rank]))


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("batch_size", [None, 5])  # 5 of 3 samples repeat some
def test_gt_saga_is_its_recursion(backend, batch_size):
    X = np.zeros((N, D))
    tables, G = [per_sample(X[i], i) for i in range(N)], full(X)
    tracker = G
    for k in range(15):
        X, last, G = W @ X - LR * tracker, G, np.empty((N, D))
        for i, table in enumerate(tables):
            s = drawn(i, k, batch_size or 1)
            new = per_sample(X[i], i)[s]
            G[i] = (new - table[s]).mean(axis=0) + table.mean(axis=0)
            table[s] = new
        tracker = W @ tracker + G - last
    history = solve(algorithms.GTSAGA(LR), backend=backend, batch_size=batch_size)
    np.testing.assert_allclose(history.x, X, atol=1e-14)
    assert history.last["gradients"] == 18 + 15 * N * (batch_size or 1)


@pytest.mark.parametrize("backend", BACKENDS)
def test_gt_sarah_is_its_recursion(backend):
    X, last, V, tracker = np.zeros((4, N, D))
    number = 0
    for k in range(15):
        new = full(X)
        if k % 4:
            changes = [per_sample(X[i], i) - per_sample(last[i], i) for i in range(N)]
            new = V + [one[drawn(i, number, 2)].mean(axis=0) for i, one in enumerate(changes)]
            number += 1
        tracker, V = W @ tracker + new - V, new
        X, last = W @ X - LR * tracker, X
    history = solve(algorithms.GTSARAH(LR, period=4), backend=backend, batch_size=2)
    np.testing.assert_allclose(history.x, X, atol=1e-14)
    assert history.last["gradients"] == 4 * 18 + 11 * N * 2 * 2


@pytest.mark.parametrize("backend", BACKENDS)
def test_proxskip_is_its_recursion(backend):
    history = solve(algorithms.ProxSkip(LR, p=0.3, mixing=0.4), steps=40, backend=backend)
    coins = np.diff(history["messages"]) > 0
    X, H = np.zeros((2, N, D))
    for coin in coins:
        local = X - LR * (full(X) - H)
        X = 0.6 * local + 0.4 * W @ local if coin else local
        H = H + 0.3 / LR * (X - local)
    assert 0 < coins.sum() < 40
    np.testing.assert_allclose(history.x, X, atol=1e-14)


def test_proxskip_communicates_with_its_probability():
    history = solve(algorithms.ProxSkip(LR, p=0.2), steps=1000, record_every=1000)
    rounds = history.last["messages"] / (2 * (N - 1))
    assert abs(rounds - 200) < 4 * np.sqrt(1000 * 0.2 * 0.8)


def test_proxskip_that_always_communicates_is_exact_diffusion():
    expected = solve(algorithms.ExactDiffusion(LR)).x
    np.testing.assert_allclose(solve(algorithms.ProxSkip(LR, p=1.0)).x, expected, atol=1e-14)


@pytest.mark.slow
def test_proxskip_keeps_its_rate_with_fewer_rounds():
    """The theorem of Mishchenko et al.: with the suggested p, the rate is that of descent."""
    problem, graph = problems.Quadratic.random(N, D, kappa=200.0, seed=1), topology.complete(N)
    method = algorithms.ProxSkip.for_problem(problem, graph)
    ratio = problem.mu_min / problem.L_max
    assert method.p == pytest.approx(np.sqrt(ratio))
    steps = round(30 / ratio)
    history = solve(method, steps, problem, topology=graph, record_every=steps)
    lyapunov = history["distance"][0] ** 2 + (method.lr / method.p) ** 2 * N * problem.heterogeneity
    assert history.last["distance"] ** 2 <= (1 - ratio) ** steps * lyapunov
    assert history.last["messages"] < 2 * method.p * steps * N * (N - 1)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS[:2], ids=lambda one: one.name)
def test_variance_reduction_removes_the_error_of_sampling(method):
    options = {"steps": 1500, "batch_size": 1, "record_every": 1500}
    assert solve(method, **options).last["distance"] < 1e-10
    assert solve(algorithms.DIGing(LR), **options).last["distance"] > 1e-2


@pytest.mark.parametrize("method", METHODS, ids=lambda one: one.name)
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_a_run_resumes_bitwise_on_the_other_backend(method, dtype, tmp_path):
    x0 = np.ones(D, dtype)
    whole = solve(method, batch_size=2, x0=x0)
    path = solve(method, 6, batch_size=2, x0=x0).save(tmp_path / "half.npz")
    resumed = solve(method, batch_size=2, resume=path, backend="sim")
    assert whole.x.dtype == dtype
    same_bits(whole, resumed)
    same_records(whole, resumed)


@pytest.mark.parametrize(
    ("parameters", "match"), [({"p": 0}, "p"), ({"p": 1.5}, "p"), ({"mixing": 0}, "mixing")]
)
def test_proxskip_checks_its_parameters(parameters, match):
    with pytest.raises(ArgumentError, match=f"ProxSkip: {match}"):
        algorithms.ProxSkip(LR, **parameters)
