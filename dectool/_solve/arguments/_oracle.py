"""The check that a problem has the oracle that an algorithm calls."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from dectool._utils._origin import is_builtin
from dectool._utils._warnings import advise
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems._differentiable import Differentiable
from dectool.problems._overrides import differ, evaluate_override, is_random, overrides

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm

_FLOAT32_ROUNDING = 1e-6


def check_oracle(
    algorithm: Algorithm,
    problem: Problem,
    batch_size: int | None,
    check: bool = True,
    *,
    has_all_ranks: bool = True,
) -> None:
    """Check that a problem has what an algorithm calls of the local functions.

    Args:
        algorithm: The algorithm; its ``oracle`` says what it calls.
        problem: The problem.
        batch_size: Number of samples per gradient; must be ``None`` unless only gradients are
            called.
        check: Whether to check overrides, and the curvature that the theory needs, too.
        has_all_ranks: Whether this process may evaluate the local function of any rank.

    Raises:
        ArgumentError: It has not; the message has the algorithm, the problem, and a remedy.
    """
    if problem.regularizer is not None and not algorithm.composite:
        remedy = "use PGEXTRA or NIDS, or solve problem.smooth"
        if not is_builtin(type(algorithm)):
            remedy = "call grad.prox_regularizer(v, lr) in its step, and set composite = True"
        raise ArgumentError(
            f"{algorithm.name} does not support the common term of {problem!r}, and would "
            f"minimize only f; {remedy}"
        )
    if check:
        _check_overrides(problem._source, has_all_ranks)
    if algorithm.oracle in ("gradient", "samples"):
        return
    known = problem._has_curvature or problem._is_costly  # the latter raises, and says why
    known = known and not problem._is_outdated("mu_min")
    name, least = algorithm.name, problem.mu_min if check and known else np.inf
    asked, needed = {
        "prox": ("the proximal operator of each local function", "convex"),
        "conjugate": ("the gradient of each local function's conjugate", "strongly convex"),
    }[algorithm.oracle]
    if batch_size is not None:
        raise ArgumentError(
            f"batch_size={batch_size}, but {name} requires {asked}, which cannot be computed from "
            "a minibatch; omit batch_size, or use a gradient-based algorithm such as EXTRA"
        )
    if least < 0.0 or (least == 0.0 and needed == "strongly convex"):
        raise ArgumentError(
            f"{name} requires {asked}, so all must be {needed}, but the smallest local strong "
            f"convexity of {problem!r} is {least:g}; add curvature (l2 > 0, or h > 0), or use a "
            "gradient-based algorithm such as EXTRA. Pass check=False to skip this check"
        )


def _check_overrides(problem: Problem, has_all_ranks: bool) -> None:
    """Raise if an override changes only one of the value and the gradient."""
    for own, other in (("value", "grad"), ("grad", "value")):
        if _overrides_only(problem, own, other):
            _check_single_override(problem, own, other)
    if has_all_ranks and _overrides_value_last(problem):
        # The inherited grad is the user's too, and may follow the new value.
        name = f"{type(problem).__name__}.value"
        Differentiable(name, problem.value, problem.grad).check(problem.shape, (0,))


def _check_single_override(problem: Problem, own: str, other: str) -> None:
    """Raise if the override changes the function; noise and rounding only cause advice."""
    effect = "the objective and the optimum" if own == "grad" else "the algorithm's steps"
    text = (
        f"{type(problem).__name__} overrides {own} but not {other}, so {effect} are those of its "
        f"base class; override {other} too, use with_penalty or with_noise, or pass check=False "
        "if that is intended"
    )
    if not is_random(problem, own):
        found, inherited = evaluate_override(problem, own)
        # A constant in the value leaves the gradient as it is.
        is_shifted = own == "value" and not differ(*np.diff([found, inherited], axis=2))
        if is_shifted or not differ(found, inherited):
            return
        if differ(found, inherited, _FLOAT32_ROUNDING):
            raise ArgumentError(text)
    advise(text)


def _overrides_only(problem: Problem, own: str, other: str) -> bool:
    has_private = overrides(problem, f"_{other}s") and not overrides(problem, f"_{own}s")
    return overrides(problem, own) and not (overrides(problem, other) or has_private)


def _overrides_value_last(problem: Problem) -> bool:
    """Return whether a subclass overrides ``value`` below the user's class that has ``grad``."""
    nearest = next(
        vars(base) for base in type(problem).__mro__ if {"value", "grad"} & {*vars(base)}
    )
    return overrides(problem, "grad") and "grad" not in nearest
