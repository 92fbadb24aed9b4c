"""Measures the arguments of a bound on the problem of a proof."""

from __future__ import annotations

import math
import warnings
from contextlib import suppress

import numpy as np
from numpy.typing import ArrayLike

from dectool._solve.pilot._silenced_run import hide_effects
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.problems import Problem
from dectool.theory._linearize import local_gradients, noise_of
from dectool.theory.proofs.sublinear._theorem import Measured, Theorem

_ROUNDING = 1e-10


def measure_problem(problem: Problem, theorem: Theorem) -> Measured:
    """Return the values of a problem; those that are unknown or not needed are 0."""
    noise = 0.0
    std = noise_of(problem)
    if std is not None and (theorem.needs("noise") or not theorem.covers_noise):
        noise = float(np.linalg.norm(std, axis=1).max())
    heterogeneity = 0.0
    if theorem.needs("heterogeneity"):
        # Warnings would be about an optimum that the user has not asked for.
        with hide_effects(problem), warnings.catch_warnings(action="ignore"):
            heterogeneity = _find_heterogeneity(problem, theorem)
    return Measured(problem.size, noise, heterogeneity)


def _find_heterogeneity(problem: Problem, theorem: Theorem) -> float:
    found = []
    with suppress(ArgumentError, UnsupportedOperation):
        if not theorem.is_convex:
            found.append(_measure_spread(problem, problem.initial(0)))
        if theorem.is_convex or problem.has_optimum:
            found.append(_measure_spread(problem, problem.optimum))
    if {"zeta^2", "zeta^2 / K"} & theorem.terms.keys():
        return max(found, default=0.0)
    # zeta0 is the value at x0, and a run may start at either point.
    return min(found, default=0.0)


def _measure_spread(problem: Problem, x: ArrayLike) -> float:
    """Return the standard deviation of the local gradients at x, or 0 if it is rounding error."""
    gradients = local_gradients(problem, np.ravel(x))
    spread = math.sqrt(gradients.var(axis=0).sum())
    scale = np.linalg.norm(gradients) + problem.L_max * np.linalg.norm(x)
    return spread if spread > _ROUNDING * scale else 0.0
