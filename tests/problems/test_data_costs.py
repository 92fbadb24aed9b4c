"""The digits of optima of data problems, and what they cost in memory and evaluations."""

from __future__ import annotations

import tracemalloc
from decimal import Decimal, localcontext

import numpy as np
import pytest
from scipy import sparse

from dectool import problems
from dectool.problems.objectives import _ridge

KINDS = [problems.LeastSquares, problems.LogisticRegression, problems.SoftmaxRegression]


def solve_in_decimals(A, y, w, l2):
    """Return the ridge solution to 100 digits; a tiny l2 selects the one of least norm."""
    with localcontext(prec=200):
        A, y, w = (np.vectorize(Decimal, [object])(part) for part in (A, y, w))
        system = (A.T * w) @ np.column_stack([A, y])
        system[np.diag_indices(len(system))] += Decimal(l2 or 1e-80)
        for j, row in enumerate(system):
            row /= row[j]
            others = np.arange(len(system)) != j
            system[others] -= np.outer(system[others, j], row)
        return system[:, -1].astype(float)


def create_rows(shape, condition):
    """Return rows with a condition number, or with exactly the rank 4 for None."""
    rng = np.random.default_rng(0)
    if condition is None:
        return 1.0 * rng.integers(-3, 4, (shape[0], 4)) @ rng.integers(-3, 4, (4, shape[1]))
    U, _, V = np.linalg.svd(rng.normal(size=shape), full_matrices=False)
    return U * np.geomspace(1.0, 1.0 / condition, min(shape)) @ V


@pytest.mark.parametrize("l2", [0.0, 1e-8, 0.1])
@pytest.mark.parametrize("condition", [10.0, 3e3, 1e6, 1e10, None])
@pytest.mark.parametrize("shape", [(9, 20), (21, 9), (8, 20)])
def test_the_least_squares_optimum_keeps_its_digits(shape, condition, l2, monkeypatch):
    """Errors grow with the condition number; the normal equations alone have its square."""
    A = create_rows(shape, condition)
    y = A @ np.random.default_rng(1).normal(size=shape[1])
    parts = np.array_split(np.arange(len(A)), 2)
    w = np.concatenate([np.full(len(part), 0.5 / len(part)) for part in parts])
    expected = solve_in_decimals(A, y, w, l2)
    regularized = np.linalg.norm(A, 2) / np.sqrt(l2) if l2 else np.inf
    # Without full rank, rounding acts in the null space, where only l2 opposes it.
    allowed = 1e-14 * min(condition or (regularized if l2 else 10.0), max(10.0, regularized))
    for tiny in (0, np.inf):
        monkeypatch.setattr(_ridge, "_TINY", tiny)
        for rows in (A, sparse.csr_array(A)):
            found = problems.LeastSquares(rows, y, partition=parts, l2=l2).optimum
            assert np.linalg.norm(found - expected) <= allowed * np.linalg.norm(expected)


@pytest.mark.parametrize("l2", [0.0, 1e-14, 1e-10, 1e-6])
@pytest.mark.parametrize("shape", [(10, 20), (20, 10)])
def test_a_tiny_l2_does_not_magnify_the_rounding_of_dependent_rows(shape, l2):
    A = 1e3 * create_rows(shape, None)
    y = np.random.default_rng(1).normal(size=len(A))
    expected = solve_in_decimals(A, y, np.ones(len(A)), len(A) * l2)
    found = problems.LeastSquares(A, y, n=2, l2=l2).optimum
    assert np.linalg.norm(found - expected) <= 1e-12 * np.linalg.norm(expected)


def measure_peak(function):
    function()  # imports
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("l2", [0.0, 0.1])
@pytest.mark.parametrize("form", [np.asarray, sparse.csr_array])
def test_wide_least_squares_needs_no_matrix_of_its_long_side(form, l2):
    A = np.random.default_rng(0).normal(size=(30, 1000))

    def check():
        p = problems.LeastSquares(form(A), A[:, 0], n=4, l2=l2, objective="weighted")
        gram = A @ A.T / 30 + l2 * np.eye(30)
        np.testing.assert_allclose(p.optimum, np.linalg.solve(gram, A[:, 0] / 30) @ A, atol=1e-15)
        assert (p.L, p.mu, p.mu_min) == pytest.approx((np.linalg.eigvalsh(gram)[-1], l2, l2))

    assert measure_peak(check) < 10 * A.nbytes


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("dtype", "order", "bias"), [("f8", "C", False), ("f4", "F", True)])
def test_a_problem_is_built_with_one_copy_of_its_data(kind, dtype, order, bias):
    A = np.random.default_rng(0).normal(size=(1500, 300)).astype(dtype, order)
    peak = measure_peak(lambda: kind(A, np.arange(1500) % 2, n=7, partition="shuffled", bias=bias))
    assert peak < 1.2 * 8 * A.size


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("form", [np.array, sparse.csr_array])
def test_a_problem_neither_changes_nor_shares_the_given_rows(kind, form):
    rows = np.arange(1.0, 13.0).reshape(6, 2)
    A = form(rows)
    p = kind(A, np.arange(6) % 2, n=1)
    x = np.ones(p.shape)
    before = p.grad(x, 0)
    assert (rows == A).all()
    A *= 2.0
    np.testing.assert_array_equal(p.grad(x, 0), before)


def test_a_softmax_optimum_needs_no_hessian(monkeypatch):
    monkeypatch.setattr(problems.SoftmaxRegression, "_loss_hessian", None)
    A = np.random.default_rng(0).normal(size=(300, 40))
    p = problems.SoftmaxRegression(A, np.arange(300) % 5, n=3, l2=0.01)
    assert np.linalg.norm(p.gradient(p.optimum)) < 1e-13


def test_a_wide_lasso_takes_steps_for_the_curvature_of_its_support(monkeypatch):
    rng = np.random.default_rng(0)
    smooth = problems.LeastSquares(rng.normal(size=(60, 600)), rng.normal(size=60), n=3)
    calls, gradient = [], problems.LeastSquares._gradient
    monkeypatch.setattr(
        problems.LeastSquares, "_gradient", lambda p, X: calls.append(X) or gradient(p, X)
    )
    x = problems.Composite(smooth, problems.L1(0.15)).optimum
    assert len(calls) < 200  # steps of 1 / L take twice as many
    g = smooth.gradient(x)
    np.testing.assert_allclose(g[x != 0], -0.15 * np.sign(x[x != 0]), rtol=1e-11)
    assert np.abs(g[x == 0]).max() <= 0.15
