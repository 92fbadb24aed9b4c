"""Units for the arrays of a state, in which the matrix of a step is well scaled.

A state holds points, such as x, and gradients, such as a tracker or a momentum. On a problem with
curvature L, the entries of M between them are of the sizes L and 1 / L. No tolerance then separates
a zero from the rounding error, so gradients are measured in units of L. That similarity transform
keeps the eigenvalues and x, and with a power of two it is exact.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from dectool._utils._types import Floats
from dectool.problems import Problem
from dectool.problems.objectives._no_problem import NoProblem
from dectool.theory._arguments import is_floats

_WELL_SCALED = 8
"""Largest |log2 L| that needs no units."""


def find_gradient_unit(model: Problem) -> float:
    """Return the curvature of a quadratic problem as a power of two, or 1 if it is near that."""
    if isinstance(model, NoProblem):
        return 1.0
    X = np.random.default_rng(0).normal(size=(model.size, *model.shape))
    change = model.grad(X, model.ranks) - model.grad(np.zeros_like(X), model.ranks)
    exponent = math.frexp(np.abs(change).max() / np.abs(X).max())[1]
    return 2.0**exponent if abs(exponent) > _WELL_SCALED else 1.0


def find_units(
    run: Callable[[Floats], Sequence[Mapping[str, Any]]], x0: Floats, gradient_unit: float
) -> dict[str, float]:
    """Return the unit of each array that responds to the starting points as a gradient does.

    Args:
        run: Returns the first states from starting points, always on the same graphs.
        x0: Starting points, (n, d).
        gradient_unit: The result of :func:`find_gradient_unit`.
    """
    if gradient_unit == 1.0:
        return {}
    shift = np.random.default_rng(0).normal(size=x0.shape)
    responses: dict[str, float] = {}
    for state, shifted in zip(run(x0), run(x0 + shift), strict=True):
        for name, value in state.items():
            if is_floats(value) and name in shifted and np.shape(shifted[name]) == value.shape:
                response = float(np.abs(shifted[name] - value).max(initial=0.0))
                responses[name] = max(responses.get(name, 0.0), response)
    reference = max(responses.pop("x", 0.0), 1.0)
    units = {}
    for name, response in responses.items():
        ratio = response / reference
        if 0.0 < ratio < math.inf and abs(math.log(ratio / gradient_unit)) < abs(math.log(ratio)):
            units[name] = gradient_unit
    return units


def spread_units(units: Mapping[str, float], fields: Mapping[str, tuple[int, ...]]) -> Floats:
    """Return the unit of each entry of s, shape (N,)."""
    sizes = [math.prod(shape) for shape in fields.values()]
    return np.repeat([units.get(name, 1.0) for name in fields], sizes)
