"""Column names of histories and comparisons, shared by metrics and plots."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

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


def main_column(records: Mapping[str, Any]) -> str:
    """Return the column that measures progress.

    That is "distance" if it is known, else "objective", and "consensus_error" without a problem.

    Example:
        >>> main_column({"distance": np.array([np.nan]), "consensus_error": np.array([0.1])})
        'objective'
    """
    distances, apart = (np.asarray(records[name]) for name in ("distance", "consensus_error"))
    # Iterates that are not finite have neither.
    if not (np.isnan(distances).all() and np.isfinite(apart).any()):
        return "distance"
    has_problem = "objective" not in records or not np.isnan(records["objective"]).all()
    return "objective" if has_problem else "consensus_error"
