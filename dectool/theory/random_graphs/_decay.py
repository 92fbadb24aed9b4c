"""The mean-square rate of a period of random steps.

Two runs that draw the same graphs and noise differ by a vector that follows the linear part of the
steps. The rate is that of the root mean square of this difference. It is the rate of convergence
to a fixed point if all graphs share one, and otherwise the rate at which a run reaches its floor.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import final

import numpy as np

from dectool._utils._types import Floats, Ints
from dectool.theory.random_graphs._moments import Operator, compose, multiply
from dectool.theory.random_graphs._solvers import find_radius
from dectool.theory.random_graphs._steps import Step
from dectool.theory.random_graphs._subspaces import (
    draw_periods,
    remove_conserved,
    remove_neutral,
    remove_redundant,
)
from dectool.topology.spectra._rounding_error import EPS, allow_error, compute_spectrum

_RESOLUTION = 1e-9
"""Error of a rate that is accepted at any distance from 1."""


def restrict(T: Operator, basis: Floats) -> Operator:
    """Return an operator in the coordinates of an orthonormal basis."""
    return lambda S: basis.T @ T(basis @ S @ basis.T) @ basis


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
        return self._find_rate(*self._build_operator(p), tolerance)

    def is_certain(self, p: Floats, tolerance: float, rate: float) -> bool:
        """Return whether the rate stays within its allowed error if the steps change slightly."""
        T, mean = self._build_operator(p)
        # Second moments square the sensitivity of the mean. A mean that is robust saves the work.
        if compute_spectrum([(mean, EPS**0.5)], len(self.maps), _RESOLUTION).is_certain:
            return True
        E = np.eye(len(mean)) + 10.0 * EPS * np.random.default_rng(0).normal(size=mean.shape)
        other = self._find_rate(lambda S: E @ T(S) @ E.T, E @ mean, tolerance)
        return abs(other - rate) <= allow_error(rate, _RESOLUTION) / 2

    def _build_operator(self, p: Floats) -> tuple[Operator, Floats]:
        """Return the map of the second moments, and that of the mean."""
        T = compose(step.build_operator(p) for step in self.maps)
        mean = self._basis.T @ multiply(step.combine(p) for step in self.maps) @ self._basis
        return restrict(T, self._basis), mean

    def _find_rate(self, T: Operator, mean: Floats, tolerance: float) -> float:
        return float(find_radius(T, mean, tolerance) ** (0.5 / len(self.maps)))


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
