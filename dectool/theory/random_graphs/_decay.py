"""The mean-square rate of a period of random steps.

Two runs that draw the same graphs and noise differ by a vector that follows the linear part of the
steps. The rate is that of the root mean square of this difference. It is the rate of convergence
to a fixed point if all graphs share one, and otherwise the rate at which a run reaches its floor.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import final

import numpy as np

from dectool.theory._arguments import Floats, Ints
from dectool.theory.random_graphs._moments import Operator, RandomMap, compose, multiply
from dectool.theory.random_graphs._solvers import find_radius
from dectool.theory.random_graphs._steps import Step
from dectool.theory.random_graphs._subspaces import (
    draw_periods,
    remove_conserved,
    remove_neutral,
    remove_redundant,
)

ROUGH = 1e-3
"""Tolerance of the solvers for a standard error."""


def restrict(T: Operator, basis: Floats) -> Operator:
    """Return an operator in the coordinates of an orthonormal basis."""
    return lambda S: basis.T @ T(basis @ S @ basis.T) @ basis


def weigh_graphs(maps: RandomMap, P: Floats, S: Floats, indices: Ints) -> Floats:
    """Return ⟨P, A_k S A_kᵀ⟩ for some graphs k: the derivatives of ⟨P, T(S)⟩ by their p_k."""
    return np.array([np.vdot((A.T @ P).T, A @ S) for A in map(maps.select, indices)])


@final
class Decay:
    """The linear part of a period, on the states that affect x and are not conserved.

    Attributes:
        active: Indices of the entries of s that affect x, at the end of the period.
        maps: The steps, from and to these entries.
        moving: Basis of their values whose conserved quantities are zero.
        decaying: The same without directions of fixed points.
    """

    def __init__(self, steps: Sequence[Step]) -> None:
        self.active = _find_active(steps)
        kept = [*(np.arange(step.after.size) for step in steps[:-1]), self.active]
        self.maps = [step.linear.restrict(kept[j], kept[j - 1]) for j, step in enumerate(steps)]
        periods = draw_periods(self.maps)
        self.moving = remove_conserved(periods)
        self.decaying = remove_neutral(periods, self.moving)
        self._basis = remove_redundant(periods, self.decaying)

    def compute_rate(self, p: Floats, tolerance: float) -> float:
        """Return the rate per step, for the probabilities p."""
        operators = [one.build_operator(p) for one in self.maps]
        return self._to_rate(self._solve(operators, self._average(p), tolerance)[0])

    def differentiate(self, p: Floats, tolerance: float, indices: Ints) -> tuple[float, Floats]:
        """Return the rate, and its derivatives by the probabilities of some graphs.

        An eigenvalue with the left and right eigenvectors P and S changes by ⟨P, dT(S)⟩ / ⟨P, S⟩.
        """
        forward = [one.build_operator(p) for one in self.maps]
        backward = [
            one.transpose(self.maps[j - 1].ranks).build_operator(p)
            for j, one in enumerate(self.maps)
        ]
        radius, S = self._solve(forward, self._average(p), tolerance)
        P = self._solve(backward[::-1], self._average(p).T, ROUGH)[1]
        slopes = np.zeros(len(indices))
        if radius == 0.0:
            return 0.0, slopes
        for j, one in enumerate(self.maps):
            slopes += weigh_graphs(
                one, compose(backward[:j:-1])(P), compose(forward[:j])(S), indices
            )
        rate = self._to_rate(radius)
        return rate, slopes * rate / (2 * len(self.maps) * radius * float(np.vdot(P, S)))

    def _average(self, p: Floats) -> Floats:
        return self._basis.T @ multiply(one.combine(p) for one in self.maps) @ self._basis

    def _solve(self, steps: list[Operator], mean: Floats, tolerance: float) -> tuple[float, Floats]:
        radius, S = find_radius(restrict(compose(steps), self._basis), mean, tolerance)
        return radius, self._basis @ S @ self._basis.T

    def _to_rate(self, radius: float) -> float:
        return float(radius ** (0.5 / len(self.maps)))


def _find_active(steps: Sequence[Step]) -> Ints:
    """Return the indices of the arrays that x depends on; a running average for a plot is none."""
    layout = steps[-1].after
    period = draw_periods([step.linear for step in steps])[0]
    active = layout.locate("x")
    for _ in layout.fields:
        for places in map(layout.locate, layout.fields):
            if period[np.ix_(active, places)].any():
                active = np.union1d(active, places)
    return active
