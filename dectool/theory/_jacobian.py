"""The Jacobian of a period at one state, from finite differences, and the test for a kink."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import cast, final

import numpy as np

from dectool._utils._types import Floats
from dectool.errors import DectoolError
from dectool.theory._diagonal_blocks import BasisChange
from dectool.theory._operator import Matrix, Operator, check_matrix_fits
from dectool.theory._period_map import PeriodMap
from dectool.topology.spectra._rounding_error import EPS

_SPACINGS = 10.0 ** np.arange(-10, -1)
"""Spacings of the differences, relative to the size of the state."""

_WIDEST = 1e-6
"""Largest spacing of a product, which no test of the whole matrix keeps from crossing a kink."""

_DIRECTIONS = 4


@final
@dataclass(frozen=True, eq=False)
class Jacobian:
    """The derivative of a period.

    Attributes:
        matrix: Shape (N, N).
        error: A bound on its relative error, as estimated from two spacings.
        spacing: The spacing of the differences, in the units of the state.
    """

    matrix: Matrix
    error: float
    spacing: float


@final
class Neighborhood:
    """Evaluates a period near a state.

    Args:
        period: The map.
        center: The state, shape (N,).
        scale: Its size, to which spacings are relative.
    """

    def __init__(self, period: PeriodMap, center: Floats, scale: float) -> None:
        self._period = period
        self._center = center
        self._scale = scale
        self._value = evaluate(period, center)

    def operator(self, spacing: float = math.inf) -> Operator:
        """Return the products of the Jacobian with vectors, whether or not it exists."""
        multiply = partial(self._multiply, min(spacing, _WIDEST * self._scale))
        return Operator(multiply, self._period.fields, self._period.period)

    def _multiply(self, spacing: float, v: Floats) -> Floats:
        size = float(np.abs(v).max()) or 1.0
        with self._period.skip_watching():
            return size * self._slope(v / size, spacing)

    def jacobian(self, seconds: float = math.inf) -> Jacobian | None:
        """Return the Jacobian, or ``None`` if the step is not differentiable here.

        It is a dense matrix if that and its eigenvalues take at most ``seconds``.
        """
        is_dense = self.operator().is_cheap_to_build(seconds, lambda: BasisChange({}))
        if is_dense:
            check_matrix_fits(len(self._center))
        for spacing, error in self._list_spacings():
            matrix: Matrix = self.operator(spacing)
            if is_dense:
                columns = [self._slope(unit, spacing) for unit in np.eye(len(self._center))]
                matrix = np.stack(columns, axis=1)
            jacobian = Jacobian(matrix, error, spacing)
            if self._is_smooth(jacobian):
                return jacobian
            # A wide difference may cross a kink that is harmless at the center.
            if spacing < 5e-7 * self._scale:
                break
        return None

    def _is_smooth(self, jacobian: Jacobian) -> bool:
        """Return whether the one-sided derivatives in random directions are those of the Jacobian.

        The error of a difference quotient falls with the spacing if the step is differentiable, and
        stays at a kink. A kink or a jump within a millionth of the state counts too: the Jacobian
        would then describe only the last digits of a run.
        """
        is_finite = isinstance(jacobian.matrix, Operator) or np.isfinite(jacobian.matrix).all()
        if not (jacobian.error <= 1e-4 and is_finite):
            return False
        wide, narrow = (self._defect(jacobian.matrix, h * self._scale) for h in (1e-6, 1e-8))
        return wide <= 1e-2 and narrow <= max(1e-6, 0.2 * wide)

    def _directions(self) -> Floats:
        """Return random directions, (K, N), that stay in the domain of the step."""
        directions = np.random.default_rng(0).uniform(-1.0, 1.0, (_DIRECTIONS, len(self._center)))
        spacing = 1e-6 * self._scale
        if all(np.isfinite(self._difference(h * directions[0])).all() for h in (spacing, -spacing)):
            return directions
        # A logarithm, as in mirror descent, is defined on one side of an entry that tends to zero.
        at_zero = np.abs(self._center) <= spacing
        return np.where(at_zero, np.copysign(directions, self._center), directions)

    def _list_spacings(self) -> list[tuple[float, float]]:
        """Return spacings and the relative errors of their differences, the most accurate first.

        The search goes upward, because differences that are much wider than a clip agree too.
        """
        direction = self._directions()[0]
        before = self._slope(direction, _SPACINGS[0] * self._scale)
        spacings: list[tuple[float, float]] = []
        least = math.inf
        for spacing in _SPACINGS[1:]:
            slope = self._slope(direction, spacing * self._scale)
            error = float(np.linalg.norm(slope - before) / max(1.0, np.abs(slope).max()))
            # Two quotients can be equal by chance, despite their rounding error.
            error = max(error, 10.0 * EPS / spacing)
            if error < least:
                least = error
                spacings.append((float(spacing * self._scale), error))
            elif not error <= 3.0 * least:
                break
            before = slope
        return spacings[::-1]

    def _difference(self, offset: Floats) -> Floats:
        return evaluate(self._period, self._center + offset) - self._value

    def _slope(self, direction: Floats, spacing: float) -> Floats:
        """Return a derivative to second order: central, or one-sided at the edge of the domain."""
        ahead, behind = (self._difference(h * direction) for h in (spacing, -spacing))
        for h, near, other in ((spacing, ahead, behind), (-spacing, behind, ahead)):
            if not np.isfinite(other).all():
                return cast(
                    "Floats", (4.0 * near - self._difference(2.0 * h * direction)) / (2.0 * h)
                )
        return (ahead - behind) / (2.0 * spacing)

    def _defect(self, matrix: Matrix, spacing: float) -> float:
        """Return the largest relative error of the matrix for one-sided difference quotients."""
        errors = []
        for direction in self._directions():
            expected = matrix @ direction
            for h in (spacing, -spacing):
                error = float(np.abs(self._difference(h * direction) / h - expected).max())
                if math.isfinite(error):
                    errors.append(error / max(1.0, float(np.abs(expected).max())))
        return max(errors, default=math.inf)


def evaluate(period: PeriodMap, s: Floats) -> Floats:
    """Apply a period to a state that no run need reach; the result is NaN if the step fails."""
    try:
        return period.apply(s)
    except DectoolError:
        raise
    except Exception:
        return np.full(len(s), np.nan)
