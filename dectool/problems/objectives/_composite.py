"""A smooth problem plus a nonsmooth regularizer shared by all ranks.

The regularizer belongs to the problem and not to an algorithm, so that optimality gaps and
distances to the optimum refer to the regularized objective.
"""

from __future__ import annotations

import math
from typing import Any, final

import numpy as np
from numpy.typing import NDArray

from dectool._device_arrays._placement import as_array, is_device_array
from dectool._utils._origin import is_builtin
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import FloatArray, Rows
from dectool.problems._optimum import TOLERANCE
from dectool.problems._overrides import gradient_of, objective_of, values_of
from dectool.problems._problem import Problem
from dectool.problems._regularizers import Box, Regularizer
from dectool.problems.objectives._derived import Derived

_STEPS = 200_000
_ADAPTIVE_STEPS = 20_000
"""Steps after which the step size is 1 / L, for which convergence is guaranteed."""
_ROUNDING = 1e-6
"""Relative distance from the domain of r that a mean of its points may have, also in float32."""


@final
class Composite(Derived):
    r"""Minimize the mean of smooth local functions plus a shared, possibly nonsmooth regularizer.

    .. math:: \min_x \frac1n \sum_i f_i(x) + r(x)

    Every rank knows r and its proximal operator. Values refer to :math:`f_i + r`, but gradients,
    Hessians and curvature constants refer to :math:`f_i`; `gradient`, which is 0 at the optimum, is
    the gradient mapping :math:`L\,(x - \mathrm{prox}_{r/L}(x - \nabla f(x) / L))`. Algorithms that
    support r have ``composite`` set (`PGEXTRA`, `NIDS`); `solve` rejects the others. If L is not
    known, the gradient mapping uses L = 1, and the optimum is not available. A point that is
    outside the domain of r only by rounding, as a mean of feasible iterates can be, has the
    `objective` of its projection.

    Args:
        smooth: The problem that defines the :math:`f_i`.
        regularizer: The regularizer r, such as :class:`L1` or :class:`Box`.

    Raises:
        ArgumentError: ``smooth`` already has a regularizer, or is a `Network`.
        ArgumentTypeError: ``smooth`` is not a problem, or ``regularizer`` is not a `Regularizer`.

    Example:
        >>> from dectool import problems
        >>> p = problems.Composite(problems.Averaging([[1.0, 0.2], [3.0, 0.4]]), problems.L1(0.5))
        >>> p.optimum
        array([1.5, 0. ])
    """

    def __init__(self, smooth: Problem, regularizer: Regularizer) -> None:
        if not isinstance(smooth, Problem):
            raise ArgumentTypeError(
                f"smooth is a {type(smooth).__name__}; expected a problem from dectool.problems"
            )
        if not isinstance(regularizer, Regularizer):
            raise ArgumentTypeError(
                f"regularizer is {regularizer!r}; expected a regularizer from dectool.problems, "
                "such as L1(weight=0.1), or a subclass of problems.Regularizer"
            )
        if smooth.regularizer is not None:
            raise ArgumentError(
                f"{smooth!r} already has the common term {smooth.regularizer!r}; a sum of terms "
                "needs its own proximal operator: implement it in one subclass of "
                "problems.Regularizer"
            )
        if smooth._is_costly:
            raise ArgumentError(
                f"{smooth!r} has no known L, which the common term needs; put the term into the "
                "loss of each rank"
            )
        if isinstance(regularizer, Box) and (sizes := regularizer._list_sizes() - {smooth.dim}):
            raise ArgumentError(
                f"the bounds of the Box have {sizes.pop()} entries, but x has shape "
                f"{smooth.shape}; all ranks share one box, so pass arrays of that shape"
            )
        super().__init__(smooth.size, smooth.shape, f"{smooth.name} + {type(regularizer).__name__}")
        self._smooth = smooth
        self._regularizer = regularizer

    @property
    def smooth(self) -> Problem:
        """The problem without the regularizer."""
        return self._smooth

    @property
    def regularizer(self) -> Regularizer:
        """The regularizer r."""
        return self._regularizer

    @property
    def has_optimum(self) -> bool:
        """Whether the optimum and L of the smooth problem are known."""
        return self._smooth.has_optimum and self._has_curvature

    @property
    def _is_editable(self) -> bool:
        return self._smooth._is_editable or not is_builtin(type(self._regularizer))

    @property
    def _takes_batches(self) -> bool:
        return is_builtin(type(self._regularizer)) and super()._takes_batches

    @property
    def _inner(self) -> Problem:
        return self._smooth

    def __repr__(self) -> str:
        return f"Composite({self._smooth!r}, {self._regularizer!r})"

    def _values(self, X: FloatArray, rows: Rows) -> FloatArray:
        return np.asarray(values_of(self._smooth, X, rows) + self._regularizer.value(X))

    def _inverses(
        self,
        Y: NDArray[np.float64],
        weight: NDArray[np.float64],
        near: NDArray[np.float64],
        rows: Rows,
    ) -> NDArray[np.float64]:
        raise ArgumentError(
            f"{self!r} has no proximal operator of f_i + r, which cannot be derived from those of "
            "its terms; use the smooth problem"
        )

    def _starts(self, rows: Rows) -> FloatArray:
        return self._smooth._starts(rows)

    def _objective(self, X: FloatArray) -> FloatArray:
        X, penalty = self._restore_feasibility(X)
        return as_array(objective_of(self._smooth, X) + penalty)

    def _restore_feasibility(self, X: FloatArray) -> tuple[Any, Any]:
        """Return the points and r there, after projecting those that rounding made infeasible."""
        penalty = self._regularizer.value(X)
        is_outside = np.isinf(penalty)
        avoids_wait = is_device_array(X) and is_builtin(type(self._regularizer))
        if not (avoids_wait or np.any(is_outside)):
            return X, penalty
        inside = self._regularizer.prox(X, 1e-30)  # the projection onto the domain
        is_near = np.linalg.norm(inside - X, axis=-1) <= _ROUNDING * np.linalg.norm(X, axis=-1)
        X = np.where((is_near & is_outside)[..., None], inside, X)
        return X, self._regularizer.value(X)

    def _local_metrics(self, X: FloatArray, rank: int) -> dict[str, Any]:
        X, penalty = self._restore_feasibility(X)
        terms = self._smooth._local_metrics(X, rank)
        return {**terms, "objective": terms["objective"] + np.sum(penalty)}

    def _gradient(self, X: FloatArray) -> FloatArray:
        return as_array(self._map_gradient(X, gradient_of(self._smooth, X)))

    def _map_gradient(self, X: FloatArray, gradient: FloatArray) -> Any:
        """Return the gradient mapping at X, given the gradient of the smooth part."""
        L = (self.L if self._has_curvature else 0.0) or 1.0
        return L * (X - self._regularizer.prox(X - gradient / L, 1.0 / L))

    def _solve(self) -> NDArray[np.float64]:
        """Return the minimizer, by accelerated proximal gradient descent with restarts."""
        L = self.L or 1.0
        x = np.asarray(self._regularizer.prox(np.zeros((1, 1, self.dim)), 1.0 / L), np.float64)
        scale = float(np.linalg.norm(gradient_of(self._smooth, np.zeros_like(x))))
        g, bend = gradient_of(self._smooth, x), L
        y, t, residual, allowed = x, 1.0, math.inf, 0.0
        for step in range(_STEPS):
            moved = np.asarray(self._regularizer.prox(y - g / bend, 1.0 / bend), np.float64)
            # A longer step moves farther, so this bounds the gradient mapping for 1 / L.
            residual = L * float(np.linalg.norm(y - moved))
            allowed = TOLERANCE * max(scale, L * float(np.linalg.norm(moved)))
            if residual <= 1e-2 * allowed or (residual <= allowed and np.array_equal(moved, x)):
                return moved.reshape(-1)
            # Adaptive restart: reset the momentum when it points uphill.
            if float(np.vdot(y - moved, moved - x)) > 0.0:
                t = 1.0
            t_next = (1.0 + math.sqrt(1.0 + 4.0 * t * t)) / 2.0
            y_next = moved + (t - 1.0) / t_next * (moved - x)
            g_next = gradient_of(self._smooth, y_next)
            # Along the few coordinates that r leaves free, the curvature is often far below L.
            change = y_next - y
            seen = float(np.vdot(g_next - g, change)) / (float(np.vdot(change, change)) or 1.0)
            bend = min(L, max(2.0 * seen, 0.9 * bend, 0.01 * L)) if step < _ADAPTIVE_STEPS else L
            x, y, g, t = moved, y_next, g_next, t_next
        if residual <= allowed:
            return x.reshape(-1)
        raise ArgumentError(
            f"the optimum of {self!r} was not found in {_STEPS} steps: the gradient mapping is "
            f"{residual:.3g}, above {allowed:.3g}. It is too ill-conditioned: use l2 > 0, and "
            "standardized data"
        )
