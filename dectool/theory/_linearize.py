"""What the predictions need of a problem: its quadratic model, and the noise of its gradients."""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool._user_code._caches import holds_caches
from dectool._utils._types import Array, Floats
from dectool.errors import ArgumentError
from dectool.problems import Problem, Quadratic
from dectool.problems._overrides import grads_of, hessians_of
from dectool.problems.objectives._modified import Noisy, Penalized
from dectool.theory._arguments import check_problem


class WrongHessianError(ArgumentError):
    """The Hessian of a user's problem contradicts its gradient."""


@holds_caches
def linearize(problem: Problem) -> Quadratic:
    r"""Return the quadratic problem that matches a problem to second order at its optimum.

    .. math:: \nabla q_i(x) = \nabla f_i(x^*) + \nabla^2 f_i(x^*) (x - x^*)

    If the problem defines no optimum or Hessian, they are computed from its gradients. The noise
    of :meth:`dectool.problems.Problem.with_noise` is left out.

    Raises:
        ArgumentError: The problem has a nonsmooth term or no minimizer, or its ``grad`` is random
            or contradicts its Hessian.
        ArgumentTypeError: ``problem`` has the wrong type.

    Example:
        >>> from dectool import problems
        >>> linearize(problems.Averaging([[1.0], [3.0]])).optimum
        array([2.])
    """
    check_problem(problem)
    if problem.regularizer is not None:
        raise ArgumentError(
            f"{problem!r} is nonsmooth, so no quadratic agrees with it to second order; use the "
            "smooth part, problem.smooth"
        )
    shape = problem.size, problem.dim
    check_deterministic(problem, np.random.default_rng(0).uniform(0.1, 0.5, shape))
    x = np.reshape(problem.optimum, -1).astype(np.float64)
    H = hessians_of(problem, np.tile(x, (problem.size, 1, 1)), slice(None))[:, 0]
    H = (H + H.swapaxes(1, 2)) / 2
    if problem._has_own_code:
        _check_hessians(problem, x, H)
    try:
        return Quadratic(h=H, b=H @ x - local_gradients(problem, x))
    except ArgumentError as error:
        raise ArgumentError(
            f"the stationary point of {problem!r} is no smooth minimum ({error}); pass a minimizer "
            "as optimum= to problems.from_functions, or define the property optimum"
        ) from None


def as_quadratic(problem: Problem) -> Quadratic:
    """Return a plain :class:`Quadratic` as it is, and the linearization of any other problem."""
    if isinstance(problem, Quadratic) and not problem._has_own_code:
        return problem
    return linearize(problem)


def curvature_at(problem: Problem, X: Floats) -> float:
    """Return the norm of the mean of the local Hessians, each at its row of X, (n, d)."""
    H = hessians_of(problem, X[:, None], slice(None))[:, 0]
    return float(np.linalg.norm(np.nan_to_num(H.mean(axis=0)), 2))


def local_gradients(problem: Problem, X: Floats) -> Floats:
    """Return each rank's gradient (n, d) at its row of X, or at one point (d,) for all."""
    points = np.array(np.broadcast_to(X, (problem.size, problem.dim)), np.float64)
    return np.asarray(grads_of(problem, points[:, None], slice(None))[:, 0], np.float64)


def is_quadratic(problem: Problem, model: Quadratic, x0: Floats) -> bool:
    """Return whether the gradients are those of the model, near the start x0 and far from it."""
    if problem is model:
        return True
    # Far points expose losses such as Huber's, which are quadratic only near the optimum.
    away = np.random.default_rng(0).normal(size=x0.shape)
    for X in (x0 + away, x0 + 1e4 * away):
        with np.errstate(all="ignore"):
            found, expected = local_gradients(problem, X), local_gradients(model, X)
        if not np.abs(found - expected).max() <= 1e-9 * np.abs(expected).max():
            return False
    return True


def noise_of(problem: Problem) -> Floats | None:
    """Return the standard deviations (n, d) that ``with_noise`` has added, or ``None``."""
    variances = []
    while isinstance(problem, (Noisy, Penalized)):
        if isinstance(problem, Noisy):
            variances.append(np.square(problem._std))
        problem = problem._base
    return np.sqrt(np.sum(variances, axis=0)) if variances else None


def check_deterministic(problem: Problem, X: Floats) -> None:
    """Raise ArgumentError if a user's gradients at X, of shape (n, d), are random."""
    if not problem._has_own_code:
        return
    first, second = local_gradients(problem, X), local_gradients(problem, X)
    if not np.allclose(first, second, rtol=1e-12, atol=0.0, equal_nan=True):
        raise ArgumentError(
            f"grad of {problem!r} returns different values for the same point, so it has no "
            "linearization; return the exact gradient, and add noise with problem.with_noise(std)"
        )


def _check_hessians(problem: Problem, x: Floats, H: Array) -> None:
    """Check that the gradients that algorithms get have the derivatives H, (n, d, d), at x."""
    v: Any = np.random.default_rng(0).normal(size=x.shape)
    errors = []
    # One of the steps is accurate despite kinks and rounding.
    for h in np.array([1e-3, 1e-5, 1e-7]) * max(1.0, float(np.abs(x).max())):
        slope = (local_gradients(problem, x + h * v) - local_gradients(problem, x - h * v)) / (
            2 * h
        )
        errors.append(float(np.linalg.norm(slope - H @ v)))
    if not min(errors) <= 1e-6 * float(np.linalg.norm(H @ v)):
        raise WrongHessianError(
            f"the Hessian of {problem!r} at its optimum is not the derivative of its grad; if grad "
            "is overridden, override value to match or use with_penalty, and if hessian is, "
            "correct or remove it"
        )
