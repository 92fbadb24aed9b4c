"""What comes before a run: topologies, problems and their optima, and theory."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

import cvxpy as cp
import networkx as nx
import numpy as np
import scipy.sparse as sp
from scipy.sparse.linalg import eigsh
from sklearn import linear_model

from benchmarks.survey._features import Feature, Pair, create_graph, draw, draw_quadratic, weigh
from dectool import algorithms, problems, theory, topology

RANKS = 10
L2 = 0.01
RHO = 0.6
"""The contraction factor of the graphs in proofs, whose functions have mu = 1."""


def weights(n: int) -> Pair:
    graph = create_graph(n)
    return Pair(lambda: topology.from_graph(graph).W.sum(), lambda: weigh(graph).sum(), 1e-12)


def spectral_gap(n: int) -> Pair:
    graph = create_graph(n)

    def rival() -> Any:
        W = weigh(graph)
        if n < 500:
            return 1 - np.sort(abs(np.linalg.eigvalsh(W.toarray())))[-2]
        return 1 - abs(eigsh(W, 2, return_eigenvectors=False)).min()

    return Pair(lambda: topology.from_graph(graph).spectral_gap, rival, 1e-6)


def geometric(n: int, radius: float) -> Pair:
    return Pair(
        lambda: topology.geometric(n, radius),
        lambda: weigh(nx.random_geometric_graph(n, radius, seed=0)),
    )


def fastest_mixing(n: int) -> Pair:
    graph = create_graph(n)

    def rival() -> None:
        B = nx.incidence_matrix(graph, oriented=True).toarray()
        w = cp.Variable(B.shape[1], nonneg=True)
        M = np.eye(n) - B @ cp.diag(w) @ B.T - 1 / n
        norm = cp.Variable()
        constraints = [M << norm * np.eye(n), M >> -norm * np.eye(n), abs(B) @ w <= 1]
        cp.Problem(cp.Minimize(norm), constraints).solve("SCS")

    return Pair(lambda: topology.from_graph(graph, weights="fastest_mixing"), rival)


def second_moment(n: int) -> Pair:
    X = draw(n, n)

    def rival() -> Any:
        schedule = topology.equidyn(n)
        matrices = (schedule.at(k).W for k in range(300))
        return sum(W @ (W @ X.T).T for W in matrices) / 300

    return Pair(lambda: topology.equidyn(n).law.forward(X), rival)


def draw_regression(m: int, d: int) -> tuple[Any, Any]:
    A = draw(m, d)
    return A, A @ draw(d, seed=1) / d**0.5 + draw(m, seed=2)


def find_gram(A: Any) -> Any:
    """Return the smaller Gram matrix, divided by the number of samples."""
    return (A.T @ A if len(A) > A.shape[1] else A @ A.T) / len(A)


def ridge_optimum(m: int, d: int) -> Pair:
    A, y = draw_regression(m, d)

    def rival() -> Any:
        system = find_gram(A) + L2 * np.eye(min(m, d))
        return np.linalg.solve(system, y @ A / m) if m > d else np.linalg.solve(system, y / m) @ A

    return Pair(lambda: problems.LeastSquares(A, y, n=RANKS, l2=L2).optimum, rival, 1e-9)


def ridge_constants(m: int, d: int) -> Pair:
    A, y = draw_regression(m, d)

    def ours() -> Any:
        problem = problems.LeastSquares(A, y, n=RANKS, l2=L2)
        return problem.L, problem.mu

    def rival() -> Any:
        spectrum = np.linalg.eigvalsh(find_gram(A))
        return spectrum[-1] + L2, (spectrum[0] if m > d else 0) + L2

    return Pair(ours, rival, 1e-6)


def fit_classifier(A: Any, y: Any, l2: float) -> Any:
    options = {"fit_intercept": False, "tol": 1e-12, "solver": "newton-cg"}
    return linear_model.LogisticRegression(C=1 / (l2 * len(y)), **options).fit(A, y).coef_


def logistic_optimum(m: int, d: int, density: float = 1.0) -> Pair:
    rng = np.random.default_rng(0)
    A = draw(m, d) if density == 1 else sp.random_array((m, d), density=density, rng=rng).tocsr()
    y = A @ draw(d, seed=1) / (d * density) ** 0.5 + draw(m, seed=2) > 0
    return Pair(
        lambda: problems.LogisticRegression(A, y, n=RANKS, l2=1e-4).optimum,
        lambda: fit_classifier(A, y, 1e-4)[0],
        1e-5,
    )


def softmax_optimum(m: int, d: int) -> Pair:
    A = draw(m, d)
    y = (A @ draw(d, 10, seed=1) / d**0.5 + draw(m, 10, seed=2)).argmax(axis=1)
    return Pair(
        lambda: np.linalg.norm(problems.SoftmaxRegression(A, y, n=RANKS, l2=1e-3).optimum),
        lambda: np.linalg.norm(fit_classifier(A, y, 1e-3)),
        1e-5,
    )


def lasso_optimum(m: int, d: int) -> Pair:
    A, y = draw_regression(m, d)
    lasso = linear_model.Lasso(0.05, fit_intercept=False, tol=1e-12, max_iter=100_000)
    return Pair(
        lambda: problems.Composite(problems.LeastSquares(A, y, n=RANKS), problems.L1(0.05)).optimum,
        lambda: lasso.fit(A, y).coef_,
        1e-5,
    )


def dirichlet(m: int, n: int) -> Pair:
    rng = np.random.default_rng(0)
    A, y = draw(m, 20), rng.integers(10, size=m)

    def split(label: int) -> list[Any]:
        rows = rng.permutation(np.flatnonzero(y == label))
        return np.split(rows, (rng.dirichlet([0.5] * n).cumsum()[:-1] * len(rows)).astype(int))

    return Pair(
        lambda: problems.SoftmaxRegression(A, y, n=n, partition=problems.partition.Dirichlet(0.5)),
        lambda: [A[np.concatenate(rows)] for rows in zip(*map(split, range(10)), strict=True)],
    )


def rate(n: int, d: int) -> Pair:
    h, b = draw_quadratic(n, d)
    graph = topology.from_graph(create_graph(n))
    W, identity, lr = graph.to_dense(), np.eye(n), 0.02

    def rival() -> Any:
        """The coordinates are independent, and each conserves one sum."""
        rows = ([[W, -lr * identity], [H @ (W - identity), W - lr * H]] for H in map(np.diag, h.T))
        return max(np.sort(abs(np.linalg.eigvals(np.block(blocks))))[-2] for blocks in rows)

    return Pair(
        lambda: theory.rate(algorithms.DIGing(lr), problems.Quadratic(h, b), graph),
        rival,
        1e-8,
    )


def bisect(lr: float, L: float) -> None:
    """Solve 20 semidefinite programs of the size that a proof of DIGing's rate needs."""
    step = np.array([[0, -lr, 0, 0, 1, 0], [0, 0, -1, 1, 0, 1], [0, 0, 0, 1, 0, 0]])
    P, R = cp.Variable((3, 3), PSD=True), cp.Variable((2, 2), PSD=True)
    squared_rate = cp.Parameter(nonneg=True)
    E = np.eye(6)
    sector = E[[0, 3]].T @ np.array([[-2 * L, L + 1], [L + 1, -2]]) @ E[[0, 3]]
    mixing = RHO**2 * E[:2].T @ R @ E[:2] - E[4:].T @ R @ E[4:]
    decrease = step.T @ P @ step - squared_rate * (E[:3].T @ P @ E[:3]) + sector + mixing
    program = cp.Problem(cp.Minimize(0), [decrease << 0, P >> 1e-3 * np.eye(3)])
    for value in np.linspace(0.5, 1, 20):
        squared_rate.value = value
        with suppress(cp.SolverError):
            program.solve("CLARABEL")


def certify(L: float) -> Pair:
    lrs = count(0.08 / L, 1e-6)  # a repeated step size could be answered from a cache
    return Pair(
        lambda: theory.certify(algorithms.DIGing(next(lrs)), rho=RHO, mu=1, L=L),
        lambda: bisect(next(lrs), L),
    )


def tune(L: float) -> Pair:
    return Pair(
        partial(theory.tune, algorithms.DIGing(0.02), "lr", rho=RHO, mu=1, L=L),
        lambda: [bisect(lr, L) for lr in np.geomspace(1e-3, 0.4 / L, 15)],
    )


GRAPH = "{:,} ranks"
DATA = "{:,} x {:,}"
WIDE = [(200, 2200), (600, 4000)]
TALL = [(300, 20), (20_000, 300)]
FEATURES = [
    Feature("topology: Metropolis weights", weights, GRAPH, [(50,), (5000,)]),
    Feature("topology: spectral gap", spectral_gap, GRAPH, [(50,), (3000,)]),
    Feature("topology: geometric graph", geometric, GRAPH, [(50, 0.4), (3000, 0.05)]),
    Feature("topology: fastest mixing; CVXPY", fastest_mixing, GRAPH, [(14,), (30,)]),
    Feature("topology: second moment of EquiDyn; 300 draws", second_moment, GRAPH, [(24,), (160,)]),
    Feature("problem: optimum of a wide ridge", ridge_optimum, DATA, WIDE, goal=1.5),
    Feature("problem: L and mu of a wide ridge", ridge_constants, DATA, WIDE, goal=1.5),
    Feature("problem: optimum of a tall ridge", ridge_optimum, DATA, TALL),
    Feature("problem: L and mu of a tall ridge", ridge_constants, DATA, TALL),
    Feature("problem: logistic optimum; scikit-learn", logistic_optimum, DATA, TALL),
    Feature(
        "problem: sparse logistic optimum; scikit-learn",
        logistic_optimum,
        DATA,
        [(30_000, 900, 0.02), (15_000, 30_000, 0.002)],
    ),
    Feature(
        "problem: softmax optimum; scikit-learn", softmax_optimum, DATA, [(400, 10), (4000, 100)]
    ),
    Feature("problem: lasso optimum; scikit-learn", lasso_optimum, DATA, [(200, 40), (500, 3000)]),
    Feature(
        "problem: Dirichlet partition",
        dirichlet,
        "{:,} samples, {} ranks",
        [(2000, 10), (300_000, 500)],
    ),
    Feature("theory: rate", rate, "{} ranks x {}", [(60, 10), (200, 4)], goal=5),
    Feature("theory: certify; 20 programs in CVXPY", certify, "L = {}", [(4,), (40,)]),
    Feature("theory: tune; 15 step sizes in CVXPY", tune, "L = {}", [(4,), (40,)]),
]
