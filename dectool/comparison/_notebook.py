"""A comparison as the output of a notebook's cell."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._display._html import find_varying, format_entry, panel, picture_of, table_of
from dectool._history_columns import KEYS
from dectool._utils._grouping import group_by
from dectool._utils._text import listing
from dectool.comparison._run import REACHED, Run
from dectool.comparison._tuning import Tuning
from dectool.history import _ended_by

if TYPE_CHECKING:
    from dectool.comparison._comparison import Comparison

_SHOWN = {
    "steps_to": "steps",
    "time_to": "time [s]",
    "bytes_to": "bytes",
    "gap": "gap",
    "objective": "objective",
    "grad_norm": "gradient norm",
    "accuracy": "accuracy",
    "consensus_error": "consensus error",
}
"""Columns that a notebook shows, and their titles."""

_FAILED = ("refused", "diverged")
_MOST_ROWS = 20
_MOST_REASONS = 6


def html(comparison: Comparison) -> str:
    """Return the ranking of training runs, or a row per combination of algorithms; and curves."""
    title = repr(comparison).strip("<>")
    if comparison._is_training:
        picture = picture_of(lambda ax: comparison.plot(ax=ax), title)
        notes = comparison.about.get("assumptions", ())
        return panel(
            title, f"<div>{comparison.ranking()._html()}</div>", notes=notes, picture=picture
        )
    if comparison._is_study:
        grid = comparison._tabulate()
        tables = "".join(one.to_html() for one in [grid, *grid.tabulate_accuracies()])
        return panel(title, tables, notes=grid.list_notes())
    failed = [run for run in comparison.runs if run.status in _FAILED]
    # The best setting is chosen among all runs, since a diverged seed counts against it.
    tuning = comparison._tune(comparison._column() if len(failed) < len(comparison) else None)
    listed = list(comparison.groups().values())
    most = _MOST_ROWS if len(listed) <= _MOST_ROWS else max(1, _MOST_ROWS // len(tuning.best))
    groups = {
        runs[0].key: runs
        for runs in (tuning.list_leading(most) if tuning.has_choice else listed)
        if any(run.status not in _FAILED for run in runs)
    }
    columns: dict[str, list[Any]] = {
        name: [key[i] for key in groups] for i, name in enumerate(KEYS)
    }
    columns["settings"] = [", ".join(key[len(KEYS) :]) for key in groups]
    if tuning.has_choice:
        columns |= _tabulate_rule(tuning, list(groups.values()))
    for name, head in (_SHOWN | {name: name for name in comparison._own_metrics()}).items():
        is_minor = name in ("objective", "grad_norm") and comparison._column() == "distance"
        if is_minor and name not in comparison._replaced:
            continue
        values = [_mean(runs, name) for runs in groups.values()]
        if name != "time_to" or any(value > 0.0 for value in values):
            columns[head] = values
    names, same = find_varying(columns)
    table = table_of(
        names, len(groups), lambda i: [columns[name][i] for name in names], whole=_MOST_ROWS
    )
    cut = f", at most {most} per combination" if len(listed) > _MOST_ROWS else ""
    notes = [f"the best settings first{cut}; to_pandas() has all runs"] if tuning.has_choice else []
    seeds = len({run.seed for run in comparison.runs})
    costs = [head for name, head in _SHOWN.items() if name in REACHED and head in (*names, *same)]
    if costs:
        limits = [f"{k} ≤ {limit:g}" for k, limit in comparison.about.get("tolerance", {}).items()]
        notes.append(f"{', '.join(costs)}: until {' and '.join(limits)}; other columns: at the end")
    if seeds > 1:
        notes.append(f"means over {seeds} seeds")
    if "among" in comparison.about:
        notes.append(f"metrics of the ranks {listing(comparison.about['among'], most=8)}")
    if same:
        shared = (f"{name} {format_entry(name, value)}" for name, value in same.items())
        notes.append(f"all runs: {', '.join(shared)}")
    notes += [*_reasons(failed), *tuning.describe_rule(), *tuning.describe_edges()]
    best = [run for group in tuning.best for run in group if run.status not in _FAILED]
    shown = type(comparison)(best, comparison.about)
    picture = picture_of(lambda ax: shown.plot(ax=ax), title) if groups else ""
    return panel(title, table if groups else "", notes=notes, picture=picture)


def _tabulate_rule(tuning: Tuning, groups: Sequence[Sequence[Run]]) -> dict[str, list[float]]:
    """Return the columns that rank settings: the cost to the target, and the final metric."""
    columns: dict[str, list[float]] = {}
    for row, runs in enumerate(groups):
        if tuning.reaches(runs):
            target = tuning.get_target(runs[0])
            column = columns.setdefault(f"{target.unit} to {target}", [math.nan] * len(groups))
            column[row] = tuning.average_cost(runs)
    finals = [_mean(runs, tuning.metric) for runs in groups]
    return columns | {_SHOWN.get(tuning.metric, tuning.metric): finals}


def _mean(runs: Sequence[Run], column: str) -> float:
    """Return the mean of a column; NaN if a run has no number there, as in a summary."""
    return float(np.mean([run.row().get(column, math.nan) for run in runs]))


def _name(run: Run) -> str:
    """Return the algorithm of a run with its swept values, and its topology."""
    swept = ", ".join(run.key[len(KEYS) :])
    return f"{run.algorithm}{f' ({swept})' if swept else ''} on {run.topology}"


def _find_reason(run: Run) -> str:
    return run.error or (_ended_by(run.records) if run.records else "no record")


def _reasons(failed: Sequence[Run]) -> list[str]:
    """Return a line for each reason for which runs were refused or diverged, with these runs."""
    groups = group_by(failed, lambda run: (run.status, _find_reason(run)))
    lines = [
        f"{status}: {listing([*dict.fromkeys(map(_name, runs))], most=3)}: {reason}"
        for (status, reason), runs in groups.items()
    ]
    more = len(lines) - _MOST_REASONS
    return lines if more <= 0 else [*lines[:_MOST_REASONS], f"... and {more} more reasons"]
