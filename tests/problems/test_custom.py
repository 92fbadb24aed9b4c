"""Problems from functions, subclasses, penalties and noise equal their built-in counterparts."""

from functools import partial

import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError

RNG = np.random.default_rng(0)
A, Y = RNG.normal(size=(21, 3)), RNG.normal(size=21)
PARTS = np.split(np.arange(21), [5, 12])
SHARDS = [(A[part], Y[part]) for part in PARTS]
BUILT_IN = problems.LeastSquares(A, Y, partition=PARTS)


def loss(x, a, y):
    return ((a @ x - y) ** 2).mean() / 2


def gradient(x, a, y):
    return a.T @ (a @ x - y) / len(y)


def solve(problem, method=None, **options):
    return dectool.solve(method or algorithms.DIGing(0.05), problem, **{"steps": 12, **options})


def assert_same_run(found, expected, columns=("objective", "grad_norm", "gradients"), **options):
    found, expected = solve(found, **options), solve(expected, **options)
    np.testing.assert_allclose(found.x, expected.x, atol=1e-13)
    for name in columns:
        np.testing.assert_allclose(found[name], expected[name], atol=1e-9, equal_nan=False)


FORMS = {
    "items": lambda: problems.from_functions(loss, SHARDS, shape=3, grad=gradient),
    "dicts": lambda: problems.from_functions(
        lambda x, s: loss(x, **s),
        [{"a": a, "y": y} for a, y in SHARDS],
        shape=(3,),
        grad=lambda x, s: gradient(x, **s),
    ),
    "sparse": lambda: problems.from_functions(
        loss, [(sparse.coo_matrix(a), list(y)) for a, y in SHARDS], shape=3, grad=gradient
    ),
    "dataset": lambda: problems.from_functions(
        loss, problems.Dataset(A, Y, "data"), shape=3, grad=gradient, partition=PARTS
    ),
    "autograd": lambda: problems.from_functions(
        lambda x, a, y: (a @ x - y) ** 2 / 2, SHARDS, shape=3
    ),
}


@pytest.mark.parametrize("batch_size", [None, 4])
@pytest.mark.parametrize(
    "form", [pytest.param(name, marks=[pytest.mark.slow] * (name == "autograd")) for name in FORMS]
)
def test_functions_give_the_run_of_the_built_in_problem(form, batch_size):
    assert_same_run(FORMS[form](), BUILT_IN, batch_size=batch_size)


@pytest.mark.slow
def test_the_optimum_is_computed_only_on_request():
    problem = FORMS["items"]()
    assert np.isnan(solve(problem)["gap"]).all()
    assert "optimum" not in vars(problem)
    assert_same_run(problem, BUILT_IN, ("gap", "distance"), optimum=True)
    assert solve(FORMS["items"](), steps=2000, stop={"gap": 1e-6}).status == "stopped"
    with pytest.raises(ArgumentError, match="pass curvature="):
        algorithms.EXTRA.for_problem(problem, topology.ring(3))


def test_proximal_methods_need_only_gradients():
    method = algorithms.DecentralizedADMM(0.5)
    found, expected = solve(FORMS["items"](), method), solve(BUILT_IN, method)
    np.testing.assert_allclose(found.x, expected.x, atol=1e-10)


def test_a_problem_without_a_minimizer_still_runs():
    separable = problems.LogisticRegression(A, A[:, 0] > 0, n=3)
    history = solve(separable, optimum=False, steps=200)
    assert history.last["grad_norm"] < history["grad_norm"][0] / 2
    assert np.isnan(history["distance"]).all()


def test_targets_orthogonal_to_the_features_have_the_optimum_zero():
    a = A[:, :1]
    y = Y - a @ np.linalg.lstsq(a, Y)[0] + 1e-9 * a[:, 0]
    assert problems.LeastSquares(a, y, n=3).optimum == pytest.approx([1e-9], abs=1e-15)


def bump(x):
    return np.sum(x**2 / (1 + x**2))


def bump_slope(x):
    return 2 * x / (1 + x**2) ** 2


class Penalized(problems.LeastSquares):
    def value(self, x, rank):
        return super().value(x, rank) + 0.3 * bump(x)

    def grad(self, x, rank):
        return super().grad(x, rank) + 0.3 * bump_slope(x)


class Plain(problems.Problem):
    def value(self, x, rank):
        return loss(x, *SHARDS[rank]) + 0.3 * bump(x)

    def grad(self, x, rank):
        return gradient(x, *SHARDS[rank]) + 0.3 * bump_slope(x)


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize(
    "options", [{}, {"batch_size": 4}, {"method": algorithms.GTSAGA(0.05)}], ids=str
)
def test_every_way_to_add_a_penalty_gives_one_run(backend, options):
    written_out = problems.from_functions(
        lambda x, a, y: loss(x, a, y) + 0.3 * bump(x),
        SHARDS,
        shape=3,
        grad=lambda x, a, y: gradient(x, a, y) + 0.3 * bump_slope(x),
    )
    for problem in (
        BUILT_IN.with_penalty(0.3),
        BUILT_IN.with_penalty(0.3, bump, bump_slope),
        Penalized(A, Y, partition=PARTS),
    ):
        assert_same_run(problem, written_out, backend=backend, **options)


@pytest.mark.parametrize(
    "problem",
    [Penalized(A, Y, partition=PARTS), Plain(3, (3,), "plain"), BUILT_IN.with_penalty(0.3)],
    ids=["override", "subclass", "with_penalty"],
)
def test_the_optimum_and_the_hessian_follow_the_objective(problem):
    x = problem.optimum
    slope = np.mean([gradient(x, *shard) for shard in SHARDS], axis=0) + 0.3 * bump_slope(x)
    assert np.linalg.norm(slope) < 1e-11 < np.linalg.norm(x - BUILT_IN.optimum)
    bends = np.diag(0.3 * (2 - 6 * x**2) / (1 + x**2) ** 3)
    np.testing.assert_allclose(problem.hessian(x, 1), BUILT_IN.hessian(x, 1) + bends, atol=1e-8)


class OnlyGrad(problems.LeastSquares):
    def grad(self, x, rank):
        return super().grad(x, rank) + x


class OnlyValue(problems.LeastSquares):
    def value(self, x, rank):
        return super().value(x, rank) + 1e-4 * x @ x


class FarGrad(problems.LeastSquares):
    def grad(self, x, rank):
        return super().grad(x, rank) + np.maximum(x - 5.0, 0.0)


class BelowPlain(Plain):
    def value(self, x, rank):
        return super().value(x, rank) + x @ x


@pytest.mark.parametrize(
    ("problem", "match"),
    [
        (OnlyGrad(A, Y, n=3), "OnlyGrad overrides grad but not value"),
        (FarGrad(A, Y, n=3), "FarGrad overrides grad but not value"),
        (OnlyValue(A, Y, n=3), "OnlyValue overrides value but not grad"),
        (OnlyValue(A, Y, n=3).with_noise(0.1), "OnlyValue overrides value but not grad"),
        (problems.Composite(OnlyGrad(A, Y, n=3), problems.L1(0.1)), "OnlyGrad overrides grad"),
        (BelowPlain(3, (3,), "below"), r"grad is not the gradient of BelowPlain\.value"),
    ],
)
def test_an_override_of_only_the_value_or_the_gradient_is_refused(problem, match):
    method = algorithms.NIDS(0.05)
    with pytest.raises(ArgumentError, match=f"{match}.*check=False"):
        solve(problem, method)
    assert solve(problem, method, check=False, optimum=False).status == "completed"


def test_overrides_that_keep_the_minimizer_are_accepted():
    class Shifted(problems.LeastSquares):
        def value(self, x, rank):
            return super().value(x, rank) - 5.0 * rank

    class Logged(Plain):
        def value(self, x, rank):
            return float(super().value(x, rank))

    class Noisy(problems.LeastSquares):
        def grad(self, x, rank):
            return super().grad(x, rank) + 1e-6 * np.random.normal(size=3)  # noqa: NPY002

    class Rounded(problems.LeastSquares):
        def grad(self, x, rank):
            return super().grad(x, rank).astype(np.float32)

    class Measured(problems.LeastSquares):
        def value(self, x, rank):
            return super().value(x, rank) + 1e-3 * np.random.normal()  # noqa: NPY002

    expected = solve(BUILT_IN).x
    np.testing.assert_allclose(solve(Shifted(A, Y, partition=PARTS)).x, expected)
    np.testing.assert_array_equal(solve(Logged(3, (3,), "")).x, solve(Plain(3, (3,), "")).x)
    for kind in (Noisy, Rounded, Measured):
        with pytest.warns(AdviceWarning, match=f"{kind.__name__} overrides .* but not"):
            history = solve(kind(A, Y, partition=PARTS), optimum=False)
        np.testing.assert_allclose(history.x, expected, atol=1e-4)


def test_the_constants_of_another_objective_are_not_inherited():
    class Bounded(Penalized):
        @property
        def L_max(self):
            return super().L_max + 0.6

    problem = Bounded(A, Y, partition=PARTS)
    assert problem.L_max == BUILT_IN.L_max + 0.6
    for name in ("L", "mu", "mu_min"):
        with pytest.raises(ArgumentError, match=f"Bounded overrides value, but its {name} is"):
            getattr(problem, name)
    for wrapped in (problem.with_noise(0.1), problem.with_penalty(0.1)):
        assert solve(wrapped).status == "completed"
    assert solve(problem, algorithms.DecentralizedADMM(1.0)).status == "completed"


def test_noise_has_its_variance_on_every_backend():
    flat = problems.Quadratic(h=np.ones((2, 4000)), b=np.zeros((2, 4000))).with_noise([[1], [3]])
    x, same = (solve(flat, algorithms.DGD(1.0), steps=1, backend=b).x for b in ("stacked", "sim"))
    assert x.tobytes() == same.tobytes()
    assert x.std(axis=1) == pytest.approx([1, 3], rel=0.05)
    assert abs(np.corrcoef(x)[0, 1]) < 0.05
    assert not flat.grad(np.zeros(4000), 0).any()


@pytest.mark.parametrize(
    "create",
    [
        partial(problems.from_functions, loss, SHARDS, shape=3, grad=lambda *s: 2 * gradient(*s)),
        partial(BUILT_IN.with_penalty, 0.3, bump, lambda x: 2 * bump_slope(x)),
    ],
)
def test_a_wrong_gradient_is_refused(create):
    with pytest.raises(ArgumentError, match=r"grad is not the gradient of .*check=False"):
        create()
    assert solve(create(check=False)).status == "completed"


@pytest.mark.parametrize(
    "measured",
    [
        lambda x, a, y: np.float32(1e4 + loss(x, a, y)),
        lambda x, a, y: loss(x, a, y) + RNG.normal(),
        lambda x, a, y: 0.0,
    ],
    ids=["rounded", "noisy", "flat"],
)
def test_inconclusive_differences_do_not_refuse_a_gradient(measured):
    with pytest.warns(AdviceWarning, match="grad may not be the gradient"):
        problems.from_functions(measured, SHARDS, shape=3, grad=gradient)


def test_a_summed_loss_has_no_minibatches():
    summed = problems.from_functions(
        lambda x, a, y: len(y) * loss(x, a, y),
        SHARDS,
        shape=3,
        grad=lambda x, a, y: len(y) * gradient(x, a, y),
    )
    with pytest.raises(ArgumentError, match="a mean over the samples"):
        solve(summed, batch_size=2)


@pytest.mark.parametrize(
    ("options", "error", "match"),
    [
        ({"data": (A, Y)}, ArgumentError, "one shard per rank"),
        ({"data": None}, ArgumentError, "pass data="),
        ({"grad": lambda x, a, y: a @ x}, ArgumentError, r"grad returned shape \(5,\)"),
        ({"grad": 1.0}, ArgumentTypeError, "grad is 1.0; expected a function"),
        ({"optimum": [0.0]}, ArgumentError, "optimum has shape"),
    ],
)
def test_bad_arguments(options, error, match):
    with pytest.raises(error, match=match):
        problems.from_functions(loss, **{"data": SHARDS, "shape": 3, "grad": gradient, **options})
