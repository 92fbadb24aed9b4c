"""Checks of the recorded metrics of a run against expected iterates."""

from __future__ import annotations

import math

import numpy as np

from dectool._utils._types import Floats
from dectool.history import History
from dectool.theory._evidence import Check
from dectool.theory._linearize import curvature_at
from dectool.theory._predict import Prediction

_SAFETY = 30.0
"""Factor from one sample of the effect of rounding to a bound on it."""

_BLURRED = 1e-2
"""Relative effect of rounding above which a record is not evidence."""


class ExpectedRecords:
    """The metrics of expected iterates, and the scale of their errors.

    Args:
        history: The run to check.
        prediction: Its prediction.
        iterates: The expected iterates at the recorded steps, shape (K, n, d).
    """

    def __init__(self, history: History, prediction: Prediction, iterates: Floats) -> None:
        problem = prediction.problem
        self._history = history
        self._iterates = iterates
        self._is_constrained = problem.regularizer is not None
        # A run without the optimum, or the part of one, has the gradient norm in place of the gap.
        known = ~np.isnan(history["distance"])
        self._recorded = {"distance": known, "consensus_error": known | True, "gap": known}
        self._recorded["grad_norm"] = ~known & np.isfinite(history["consensus_error"])
        # A metric of the user's has another meaning, and an own distance ends those of the problem.
        unknown = {*history.about.get("replaced", ())}
        self._lacks_distance = "distance" in unknown or not prediction._has_optimum
        if self._lacks_distance:
            unknown |= {"distance", "gap", "grad_norm"}
        for name in unknown & {*self._recorded}:
            self._recorded[name] = known & False
        rows = [prediction._measure(X) for X in iterates]
        self._columns = {name: np.array([row[name] for row in rows]) for name in self._recorded}
        # Squares overflow soon after this distance, at a step that depends on rounding.
        self._huge = float(np.finfo(history.x0.dtype).max) ** 0.4
        distance = self._columns["distance"] = np.fmin(self._columns["distance"], self._huge)
        # A column may be pure rounding error, so its own values are no scale. Later distances are
        # left out because those of a diverging run would hide every earlier error.
        origin = prediction._origin
        away = float(np.linalg.norm(origin)) * math.sqrt(prediction.x0.size // origin.size)
        reach = np.maximum(np.maximum.accumulate(distance), max(1e-6 * away, 1e-150))
        model, limit = prediction._found.quadratic, prediction.limit.x.reshape(problem.size, -1)
        L = 0.0 if model is None else model.L
        if model is None and not self._lacks_distance:
            L = curvature_at(problem, limit)
        slope = L * reach / math.sqrt(problem.size)
        # Except on quadratics, the gap is a difference of two values and has their rounding error.
        is_plain = problem is model
        least = 0.0 if is_plain or self._lacks_distance else 1e-4 * abs(problem.optimal_value)
        gap = np.fmax(slope * reach / (2 * math.sqrt(problem.size)), np.abs(self._columns["gap"]))
        gap = np.maximum(gap, max(least, 1e-300))
        slope = np.maximum(slope, 1e-300)
        slope = np.fmax(slope, self._columns["grad_norm"])
        self._scales = {"distance": reach, "consensus_error": reach, "gap": gap, "grad_norm": slope}
        self._rounding = np.zeros(len(iterates))

    def allow_for(self, perturbed: Floats) -> None:
        """Allow for rounding error, given the iterates from a start that differs by as much."""
        apart = np.linalg.norm(perturbed - self._iterates, axis=(1, 2))
        apart[self._columns["distance"] >= self._huge] = 0.0
        relative = np.nan_to_num(_SAFETY * apart / self._scales["distance"], nan=math.inf)
        self._rounding = np.maximum.accumulate(relative)

    @property
    def count(self) -> int:
        """Number of leading records that rounding error leaves predictable; at least 1."""
        return max(1, int(np.count_nonzero(self._rounding <= _BLURRED)))

    def check(self, tolerance: float) -> tuple[Check, ...]:
        """Return one check for each recorded column, of its worst record."""
        count, checks = self.count, []
        allowed = tolerance + self._rounding[:count]
        for name, column in self._columns.items():
            recorded = self._recorded[name][:count]
            if not recorded.any():
                continue
            measured, expected = self._history[name][:count].astype(np.float64), column[:count]
            if name == "distance":
                error = np.abs(np.fmin(measured, self._huge) - expected)
            else:
                error = np.abs(measured - expected)
                error[self._columns["distance"][:count] >= self._huge] = 0.0
                # The gap is infinite outside the domain of a regularizer, if only by rounding.
                if name == "gap" and self._is_constrained:
                    error[np.isinf(measured) | np.isinf(expected)] = 0.0
            error = np.nan_to_num(error / self._scales[name][:count], nan=math.inf, posinf=math.inf)
            worst = int(np.argmax(np.where(recorded, error / np.maximum(allowed, 1e-300), -1.0)))
            step = int(self._history["step"][worst])
            checks.append(
                Check(
                    f"{name} (worst of {recorded.sum()} steps: {step}; relative)",
                    float(measured[worst]),
                    float(expected[worst]),
                    float(error[worst]),
                    float(allowed[worst]),
                )
            )
        if self._lacks_distance and count == len(self._iterates) and self._history._has_state:
            checks.append(self._check_last(float(allowed[-1])))
        return tuple(checks)

    def _check_last(self, allowed: float) -> Check:
        """Return the check of the last iterates, since the consensus error misses their mean."""
        expected = self._iterates[-1]
        measured = np.reshape(self._history.x, expected.shape)
        error = float(np.linalg.norm(measured - expected) / self._scales["distance"][-1])
        if self._columns["distance"][-1] >= self._huge:
            error = 0.0
        norms = float(np.linalg.norm(measured)), float(np.linalg.norm(expected))
        return Check(
            f"norm of x (step {self._history.step}; error of x, relative)", *norms, error, allowed
        )
