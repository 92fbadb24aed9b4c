"""Column names of histories and comparisons, shared by metrics and plots."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from dectool.errors import ArgumentError

COLUMNS = (
    "step",
    "time",
    "bytes",
    "messages",
    "objective",
    "gap",
    "grad_norm",
    "consensus_error",
    "distance",
    "worst_distance",
    "worst_rank",
    "change",
    "alive",
    "gradients",
    "communication_rounds",
)
"""The columns of a history, in order."""

OF_CLASSIFIERS = ("accuracy",)
"""Further columns of a :class:`dectool.problems.Network` that classifies."""

KNOWN = (*COLUMNS, *OF_CLASSIFIERS)
"""All columns that a history can have, besides the user's own metrics."""

AGAINST_OPTIMUM = ("gap", "grad_norm", "distance", "worst_distance")
"""Columns that are NaN for a :class:`dectool.problems.Network`."""

NEED_OPTIMUM = ("gap", "distance", "worst_distance")
"""Columns that are NaN where the optimum is not known."""

REPLACEABLE = (
    "distance", "gap", "objective", "grad_norm", "worst_distance", "consensus_error",
    "bytes", "messages", "gradients",
)  # fmt: skip
"""Columns that ``about["replaced"]`` lists if a user's metric has their name.

The first four that are replaced measure progress, in this order. Papers differ in what they call a
round or an accuracy, so "communication_rounds" and "accuracy" may be the user's without a note.
"""

COSTS = {
    "step": "steps",
    "time": "seconds",
    "communication_rounds": "communication rounds",
    "bytes": "bytes",
    "messages": "messages",
    "gradients": "gradients",
}
"""The cumulative columns, and what they count."""

ALIASES = {"steps": "step", "seconds": "time", "rounds": "communication_rounds"}
"""Other names for costs."""

KEYS = ("algorithm", "topology", "network", "compute")
"""Columns in which the runs of a group agree; their seeds differ."""


def select_numbers(records: Mapping[str, Any]) -> dict[str, Any]:
    """Return the columns that have one number per record, and no array."""
    return {name: column for name, column in records.items() if getattr(column, "ndim", 1) == 1}


def require_number(what: str, name: str, shape: tuple[int, ...]) -> None:
    """Raise an ``ArgumentError`` if a metric has a shape, although ``what`` needs a number."""
    if shape:
        raise ArgumentError(
            f"{what} needs a number, but the metric {name!r} is an array of shape {shape}; add a "
            "metric that returns a number, such as its norm"
        )


def read_error(records: Mapping[str, Any], name: str) -> Any:
    """Return a column or one value as it is compared with a limit.

    A gap below 0 by more than the optimum's accuracy is no convergence, so its size counts.

    Example:
        >>> read_error({"gap": np.array([-2.0, -1e-15, 3.0]), "objective": 1.0}, "gap").tolist()
        [2.0, -1e-15, 3.0]
    """
    values = records[name]
    if name != "gap":
        return values
    with np.errstate(invalid="ignore"):
        accuracy = np.fmax(1e-9 * np.abs(records.get("objective", 0.0) - values), 1e-12)
    return np.where(values < -accuracy, -values, values)


def has_negative_gap(records: Mapping[str, Any]) -> bool:
    """Return whether a gap is below 0 by more than the optimum's accuracy."""
    return bool(np.any(read_error(records, "gap") > records["gap"]))


def main_column(records: Mapping[str, Any], replaced: Collection[str] = ()) -> str:
    """Return the column that measures progress.

    That is one that the user has replaced, else "distance" if it is known, else "objective", and
    "consensus_error" without a problem.

    Example:
        >>> main_column({"distance": np.array([np.nan]), "consensus_error": np.array([0.1])})
        'objective'
    """
    for name in REPLACEABLE[:4]:
        if name in replaced:
            return name
    distances, apart = (np.asarray(records[name]) for name in ("distance", "consensus_error"))
    # Iterates that are not finite have neither.
    if not (np.isnan(distances).all() and np.isfinite(apart).any()):
        return "distance"
    has_problem = "objective" not in records or not np.isnan(records["objective"]).all()
    return "objective" if has_problem else "consensus_error"
