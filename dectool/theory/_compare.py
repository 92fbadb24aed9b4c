"""Comparison of a recorded history with a prediction."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.history import History
from dectool.theory._bound import check_run
from dectool.theory._evidence import Check, Verdict
from dectool.theory._predict import COLUMNS, Prediction

if TYPE_CHECKING:
    from matplotlib.axes import Axes


@final
@dataclass(frozen=True, eq=False)
class Agreement:
    """The result of :func:`compare`: a history, its prediction, and the checks.

    Attributes:
        history: The measured run.
        prediction: Its prediction.
        checks: One check for each quantity.
    """

    history: History
    prediction: Prediction
    checks: tuple[Check, ...]

    @property
    def verdict(self) -> Verdict:
        """Whether all checks pass, with one line of text for each."""
        relation = "agrees with" if all(self.checks) else "DISAGREES with"
        return Verdict.of(self.checks, f"{self.prediction!r} {relation} {self.history!r}")

    def plot(self, y: str = "distance", ax: Axes | None = None, **line: Any) -> Axes:
        """Plot a column of the history and its prediction; return the axes.

        If the trajectory is not predicted exactly, a straight line shows the predicted rate.

        Args:
            y: "distance", "consensus_error" or "gap".
            ax: Axes to draw on; default: new axes.
            line: Passed to matplotlib's ``plot`` for the history.

        Raises:
            ArgumentError: ``y`` is not one of these columns.
            MissingDependencyError: matplotlib is not installed.
        """
        if y not in COLUMNS:
            raise ArgumentError(f"{y!r} is not predicted; expected one of {', '.join(COLUMNS)}")
        from dectool.plotting._key import collect_labels, draw_legend

        axes = self.history.plot(y, ax=ax, **line)
        steps, values = _predict_column(self.history, self.prediction, y)
        above = values > 0.0
        label = f"predicted, rate {self.prediction.rate:.6g}"
        axes.plot(steps[above], values[above], "k--", linewidth=1.0, label=label)
        draw_legend(axes, [collect_labels(axes)])
        return axes


def compare(
    history: History,
    prediction: Prediction,
    *,
    tolerance: float = 1e-9,
    rate_tolerance: float = 0.02,
) -> Agreement:
    r"""Compare a history with a prediction.

    If every iterate is predicted (``prediction.exact``), the columns "distance",
    "consensus_error" and "gap" are compared at all recorded steps,

    .. math:: \max_k |a_k - b_k| \,/\, D, \qquad D = \max_k \|X^k - 1 x^{*\top}\|_F

    for measured a and predicted b; for the optimality gap, D is replaced by :math:`L D^2 / 2n`, the
    largest gap at distance D. Otherwise the rate r from :meth:`dectool.History.rate` is compared,
    with error :math:`|r - \rho| / \min(\rho, |1 - \rho|)`, because :math:`1 - \rho` determines the
    speed of a slow method.

    Args:
        history: A run with full gradients and no faults.
        prediction: The prediction for the same algorithm, problem, topology and starting points.
        tolerance: Relative tolerance for each column; float64 needs about 1e-12, or more if the
            iterates grow.
        rate_tolerance: Relative tolerance for the rate. A fitted rate is inaccurate if the dominant
            eigenvalues are complex or close together.

    Raises:
        ArgumentError: History and prediction are for different runs, or the run had faults,
            stochastic gradients or too few records.
        ArgumentTypeError: ``history`` or ``prediction`` has the wrong type.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, theory, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> dgd, ring = algorithms.DGD(lr=0.5), topology.ring(2)
        >>> history = dectool.solve(dgd, q, topology=ring, steps=30)
        >>> bool(theory.compare(history, theory.predict(dgd, q, ring)).verdict)
        True
    """
    _check_same(history, prediction)
    if not prediction.exact:
        return Agreement(history, prediction, (_rate_check(history, prediction, rate_tolerance),))
    steps = history["step"].astype(np.int64)
    trajectory = prediction.trajectory(list(steps))
    scales = _scales(prediction, float(trajectory["distance"].max()))
    checks = []
    for name, expected in trajectory.items():
        measured = history[name].astype(np.float64)
        apart = np.abs(measured - expected)
        worst = int(np.argmax(np.where(np.isfinite(apart), apart, math.inf)))
        error = float(apart[worst]) / scales[name]
        checks.append(
            Check(
                f"{name} (worst of {len(steps)} steps: {int(steps[worst])}; relative)",
                float(measured[worst]),
                float(expected[worst]),
                error if math.isfinite(error) else math.inf,
                tolerance,
            )
        )
    return Agreement(history, prediction, tuple(checks))


def _scales(prediction: Prediction, distance: float) -> dict[str, float]:
    """Return each column's error scale; the column itself may be pure rounding error."""
    problem = prediction.problem
    away = float(np.linalg.norm(problem.optimum)) * math.sqrt(problem.size)
    reach = max(distance, 1e-6 * away, 1e-150)
    gap = problem.L * reach**2 / (2 * problem.size)
    return {"distance": reach, "consensus_error": reach, "gap": max(gap, 1e-300)}


def _predict_column(history: History, prediction: Prediction, name: str) -> tuple[Any, Any]:
    """Return the recorded steps, and a column's predicted values there."""
    steps = history["step"].astype(np.int64)
    if prediction.exact:
        return steps, prediction.trajectory(list(steps))[name]
    values = history[name].astype(np.float64)
    middle = len(steps) // 2
    # The gap of a quadratic is of second order in the distance.
    factor = prediction.rate ** (2 if name == "gap" else 1)
    return steps, values[middle] * factor ** (steps - steps[middle]).astype(np.float64)


def _rate_check(history: History, prediction: Prediction, tolerance: float) -> Check:
    measured = history.rate()
    if not math.isfinite(measured):
        raise ArgumentError(
            "the history has too few records to fit a rate; take more steps, or record more often"
        )
    scale = min(prediction.rate, abs(1.0 - prediction.rate))
    error = abs(measured - prediction.rate) / max(scale, np.finfo(np.float64).tiny)
    text = "rate per step (relative to it, or to 1 less it)"
    return Check(text, measured, prediction.rate, error, tolerance)


def _check_same(history: Any, prediction: Any) -> None:
    if not (isinstance(history, History) and isinstance(prediction, Prediction)):
        raise ArgumentTypeError(
            f"compare takes a History and a Prediction, got {history!r} and {prediction!r}; see "
            "dectool.solve and theory.predict"
        )
    check_run(history, prediction.algorithm, prediction.problem, prediction.topology)
    x0 = np.reshape(history.x0, prediction.x0.shape)
    if not np.array_equal(x0, prediction.x0):
        raise ArgumentError(
            "the history has a different initial point; call predict(..., x0=history.x0)"
        )
