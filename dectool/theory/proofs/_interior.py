"""An interior-point method for the programs on given graphs. Its results are verified elsewhere.

It maximizes bᵀy subject to S = -Σ y_i A_i ⪰ 0 in each cone, and E y = f, by predictor and corrector
steps in the HKM direction. Its linear systems have one row for each unknown. Clarabel's also have
one for each entry of a cone, which takes many times as long for the dense cones of a whole graph.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, final

import numpy as np
import scipy.linalg
import scipy.sparse
import scipy.sparse.linalg

from dectool._display._progress import refresh_progress
from dectool._utils._types import Floats

_ITERATIONS = 50
_STEP = 0.95
"""Share of the way to the boundary that a step takes."""
_RIDGE = 1e-15


class Cones(NamedTuple):
    """Inequalities of one shape: their unknowns' positions (k, v), and matrices (k, v, s, s)."""

    places: Any
    A: Floats


def maximize(
    b: Floats, cones: list[Cones], E: Floats, f: Floats, *, accuracy: float, least: float
) -> tuple[Floats, float]:
    """Return the last iterate, and the last duality gap relative to the objective.

    Args:
        b: The objective.
        cones: The inequalities.
        E: The rows of the equations.
        f: Their values.
        accuracy: The relative duality gap at which to stop.
        least: Stop once the maximum is seen to be below this value.
    """
    groups = [_Group(cone, len(b)) for cone in cones]
    order = sum(len(cone.A) * cone.A.shape[2] for cone in cones)
    y = np.zeros(len(b))
    residuals = np.ones(2)
    # A factorization fails when the iterates reach the boundary, to rounding error.
    with np.errstate(all="ignore"), suppress(np.linalg.LinAlgError, RuntimeError):
        for _ in range(_ITERATIONS):
            refresh_progress()
            gap = sum(float(np.vdot(group.X, group.S)) for group in groups)
            value = float(b @ y)
            is_close = gap < accuracy * abs(value) or value + 2 * gap < least
            if (is_close and residuals.max() < 1e-9) or not 1e-14 < gap < 1e30:
                break
            solve = _factor([group.linearize(y) for group in groups], cones, E)
            target = 0.0
            for _ in ("predictor", "corrector"):
                pull = sum(group.aim(target) for group in groups)
                dy = solve(np.concatenate([b - pull, f - E @ y]))[: len(b)]
                steps = _STEP / np.max([[_STEP, _STEP], *(g.find_step(dy) for g in groups)], axis=0)
                reached = sum(float(np.vdot(*group.move(steps))) for group in groups)
                target = gap / order * min(1.0, reached / gap) ** 2
            for group in groups:
                group.X, group.S = group.move(steps)
            y = y + steps[1] * dy
            residuals *= 1.0 - steps
    return y, gap / abs(value) if value else np.inf


@final
class _Group:
    """The slacks S of some cones, their multipliers X, and the current step of both."""

    def __init__(self, cones: Cones, unknowns: int) -> None:
        self._places, self._A = cones
        self._rows = cones.A.reshape(*cones.places.shape, -1)
        self._unknowns = unknowns
        self.X: Any = 100.0 * np.tile(np.eye(cones.A.shape[2]), (len(cones.A), 1, 1))
        self.S: Any = self.X.copy()

    def _apply(self, y: Floats) -> Any:
        return (y[self._places][:, None] @ self._rows).reshape(self.X.shape)

    def linearize(self, y: Floats) -> Any:
        """Begin a step; return each cone's part of the Schur complement."""
        roots = np.linalg.cholesky(np.array([self.X, self.S]))
        self._inverse_roots = np.linalg.inv(roots)
        inverse_root = self._inverse_roots[1]
        self._inverse = inverse_root.swapaxes(1, 2) @ inverse_root
        self._residual = -self._apply(y) - self.S
        self._changes = np.zeros_like(roots)
        scaled = (inverse_root[:, None] @ self._A @ roots[0][:, None]).reshape(self._rows.shape)
        return scaled @ scaled.swapaxes(1, 2)

    def aim(self, target: float) -> Any:
        """Aim at X S = target I; return the part of the right-hand side."""
        self._goal = target * self._inverse - self._changes[0] @ self._changes[1] @ self._inverse
        pull = self._goal - self.X @ self._residual @ self._inverse
        products = self._rows @ pull.reshape(len(pull), -1, 1)
        return np.bincount(self._places.ravel(), products.ravel(), self._unknowns)

    def find_step(self, dy: Floats) -> Any:
        """Find the changes of X and S; return the inverses of their steps to the boundary."""
        dS = self._residual - self._apply(dy)
        dX = self._goal - self.X - self.X @ dS @ self._inverse
        self._changes = np.array([(dX + dX.swapaxes(1, 2)) / 2, dS])
        relative = self._inverse_roots @ self._changes @ self._inverse_roots.swapaxes(2, 3)
        return -np.linalg.eigvalsh(relative).min(axis=(1, 2))

    def move(self, steps: Floats) -> tuple[Any, Any]:
        """Return X and S after steps of some lengths."""
        return self.X + steps[0] * self._changes[0], self.S + steps[1] * self._changes[1]


def _factor(parts: list[Floats], cones: list[Cones], E: Floats) -> Callable[[Floats], Any]:
    """Return a function that solves with the Schur complement, bordered by the equations."""
    count = E.shape[1]
    rows = np.concatenate([np.repeat(places, places.shape[1]) for places, _ in cones])
    columns = np.concatenate([np.tile(places, places.shape[1]).ravel() for places, _ in cones])
    entries = np.concatenate([part.ravel() for part in parts])
    schur: Any = scipy.sparse.coo_array((entries, (rows, columns)), (count, count))
    scale = schur.diagonal() ** -0.5
    schur.data *= scale[rows] * scale[columns]
    norms = np.linalg.norm(E * scale, axis=1)
    border = E * scale / norms[:, None]
    solve: Callable[[Floats], Any]
    if count < 400 or len(entries) > count**2 / 4:
        dense = schur.toarray() + _RIDGE * np.eye(count)
        matrix = np.block([[dense, border.T], [border, np.zeros((len(E), len(E)))]])
        factors = scipy.linalg.lapack.dgetrf(matrix)[:2]
        solve = partial(scipy.linalg.lu_solve, factors, check_finite=False)
    else:
        blocks: Any = [[schur + _RIDGE * scipy.sparse.eye_array(count), border.T], [border, None]]
        sparse = scipy.sparse.block_array(blocks, format="csc")
        solve = scipy.sparse.linalg.splu(sparse, "MMD_AT_PLUS_A", diag_pivot_thresh=1e-6).solve
    scale = np.concatenate([scale, 1.0 / norms])
    return lambda right: scale * solve(scale * right)
