"""The table of a paper: methods in rows, and what they are compared across in columns."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._display._html import format_html_table
from dectool._history_columns import KEYS
from dectool._utils._optional import require
from dectool._utils._text import format_size, format_table, listing
from dectool.comparison import _run
from dectool.comparison._quality import list_finals
from dectool.comparison._run import Run
from dectool.comparison._significance import select_finite
from dectool.comparison._tuning import Tuning
from dectool.plotting._sweeps import format_values

if TYPE_CHECKING:
    import pandas as pd

_ACCURACY = re.compile(r"accuracy|(?<![a-z])acc(?![a-z])", re.IGNORECASE)


@final
class Grid:
    """The best runs of each method, by column.

    Args:
        runs: All runs.
        tuning: Their best settings.
        shows_costs: Whether a cell has the cost to the target, instead of the final value.
        metric: The column to show in a further table, which does not repeat the settings.

    Attributes:
        names: What distinguishes the columns.
        columns: The runs of each method, by the values of these names.
    """

    def __init__(
        self,
        runs: Sequence[Run],
        tuning: Tuning,
        *,
        shows_costs: bool = False,
        metric: str | None = None,
    ) -> None:
        self._runs = runs
        self._tuning = tuning
        self._shows_costs = shows_costs
        self._metric = metric or tuning.metric
        self._shows_settings = metric is None
        self._methods = [*dict.fromkeys(run.algorithm for run in runs)]
        across = (name for run in runs for name in run.across)
        self.names = [*dict.fromkeys([*across, *_run.distinguishing(runs)])]
        self.columns: dict[tuple[Any, ...], dict[str, list[Run]]] = {}
        for group in tuning.best:
            values = {**dict(zip(KEYS, group[0].key, strict=False)), **group[0].across}
            column = tuple(values.get(name, "") for name in self.names)
            self.columns.setdefault(column, {})[group[0].algorithm] = group
        targets = [tuning.get_target(group[0]) for group in tuning.best if group[0].records]
        self._costs = [*dict.fromkeys(target.unit for target in targets)]
        goals = {str(target) for target in targets}
        self._title = f"final {_run.spell(self._metric)}"
        if shows_costs:
            goal = goals.pop() if len(goals) == 1 else "the target"
            self._title = f"{' or '.join(self._costs)} to {goal}"

    def tabulate_accuracies(self) -> list[Grid]:
        """Return a table of the same runs for each recorded accuracy that this one lacks."""
        best = [run for group in self._tuning.best for run in group]
        return [
            Grid(self._runs, self._tuning, metric=name)
            for name in _run.list_columns(best)
            if _ACCURACY.search(name)
            and (self._shows_costs or name != self._metric)
            and select_finite(list_finals(best, name))
        ]

    def list_titles(self, join: Callable[[str, str], str] = "{}={}".format) -> list[str]:
        """Return the title of each column, such as "skew=8"."""
        texts = [format_values(values) for values in zip(*self.columns, strict=True)]
        return [
            ", ".join(join(name, own[k]) for name, own in zip(self.names, texts, strict=True))
            for k in range(len(self.columns))
        ]

    def list_notes(self) -> list[str]:
        """Return what a reader needs to know: the statistics, the rule and the failures."""
        counts = sorted({len(group) for group in self._tuning.best})
        seeds = " or ".join(map(str, counts))
        notes = [f"Mean ± standard deviation over {seeds} seeds."] if counts != [1] else []
        notes += self._tuning.describe_rule()
        if any(map(self._tuning.list_edges, self._tuning.best)):
            notes.append("A value with * is at the edge of its grid, so a better may lie beyond.")
        varying = {
            group[0].algorithm
            for group in self._tuning.best
            if len(group) < 2 or not all(_is_same(run, group[0]) for run in group)
        }
        if same := [method for method in self._methods if method not in varying]:
            notes.append(f"All seeds of {listing(same)} give the same run.")
        return [*notes, *self._tuning.describe_limits(), *_run.list_failures(self._runs)]

    def to_pandas(self) -> pd.DataFrame:
        """Return the table, without the underscores in names, which LaTeX does not accept."""
        pandas = require("pandas", extra="plot", purpose="Comparison.table")
        names = [name.replace("_", " ") for name in self.names]
        if len(names) > 1:
            columns = pandas.MultiIndex.from_tuples(self.columns, names=names)
        elif names:
            values = [value for (value,) in self.columns]
            columns = pandas.Index(values, name=names[0], dtype=object)
        else:
            columns = pandas.Index([self._title])
        index = pandas.Index(self._methods, name=self._title if names else None)
        cells = [[cell.replace("_", " ") for cell in row[1:]] for row in self._list_rows()]
        table: pd.DataFrame = pandas.DataFrame(cells, index, columns)
        table.attrs["notes"] = self.list_notes()
        return table

    def to_text(self) -> str:
        """Return the table for a terminal."""
        return "\n".join(format_table([[self._title, *self.list_titles()], *self._list_rows()]))

    def to_html(self) -> str:
        """Return the table for a notebook, where bytes have a unit."""
        rows = self._list_rows(scales_bytes=True)
        return format_html_table([self._title, *self.list_titles()], rows)

    def _list_rows(self, *, scales_bytes: bool = False) -> list[list[str]]:
        format_cell = partial(self._format_cell, scales_bytes=scales_bytes)
        return [
            [method, *(format_cell(cells.get(method)) for cells in self.columns.values())]
            for method in self._methods
        ]

    def _format_cell(self, group: Sequence[Run] | None, *, scales_bytes: bool) -> str:
        if not group:
            return ""
        lost = Counter(run.status for run in group if run.status == "diverged" or not run.records)
        if lost.total() == len(group):
            return ", ".join(lost)
        remarks = [f"{count} {status}" for status, count in lost.items()]
        values = select_finite(list_finals(group, self._metric))
        column = self._metric
        unit = ""
        if self._shows_costs:
            target = self._tuning.get_target(group[0])
            column = target.cost
            values = select_finite([target.find_cost(run) for run in group])
            unit = f" {target.unit}" if len(self._costs) > 1 else ""
            if 0 < len(values) < len(group):
                remarks.append(f"only {len(values)} of {len(group)} seeds")
            if not self._tuning.reaches(group):  # the mean of a few lucky seeds would mislead
                values = []
        if not values:
            text = "not reached" if self._shows_costs else "-"
        elif scales_bytes and column == "bytes":
            text = _format_mean_size(values)
        else:
            text = _format_mean(values) + unit
        edges = self._tuning.list_edges(group)
        chosen = []
        settings = group[0].settings if self._shows_settings else {}
        for name, value in settings.items():
            tried = (run.settings[name] for run in self._runs if name in run.settings)
            shown = format_values([value, *dict.fromkeys(tried)])[0]
            mark = "*" if name in edges else ""
            chosen.append(f"{name}={shown}{mark}")
        details = "; ".join(filter(None, [", ".join(chosen), *remarks]))
        return f"{text} ({details})" if details else text


def _format_mean(values: Sequence[float]) -> str:
    """Return the mean and the sample standard deviation, to the first two digits of the latter.

    Example:
        >>> _format_mean([1230, 1270]), _format_mean([1e-9, 2e-9]), _format_mean([0.123456])
        ('1250 ± 28', '1.5e-09 ± 7.1e-10', '0.1235')
    """
    mean = float(np.mean(values))
    if len(values) == 1:
        return _format_number(mean, 4)
    deviation = float(np.std(values, ddof=1)) if len(set(values)) > 1 else 0.0
    digits = 4
    if 0.0 < deviation < math.inf and 0.0 < abs(mean) < math.inf:
        digits = math.floor(math.log10(abs(mean))) - math.floor(math.log10(deviation)) + 2
    return f"{_format_number(mean, min(max(digits, 3), 8))} ± {_format_number(deviation, 2)}"


def _format_mean_size(values: Sequence[float]) -> str:
    """Return the mean and the sample standard deviation of numbers of bytes, with their units.

    Example:
        >>> _format_mean_size([1.23e6, 1.27e6]), _format_mean_size([640])
        ('1.25 MB ± 28 kB', '640 B')
    """
    mean = format_size(float(np.mean(values)))
    if len(values) == 1:
        return mean
    deviation = float(np.std(values, ddof=1)) if len(set(values)) > 1 else 0.0
    return f"{mean} ± {format_size(float(f'{deviation:.2g}'))}"


def _format_number(value: float, digits: int) -> str:
    return f"{value:.0f}" if 10 ** (digits - 1) <= abs(value) < 1e6 else f"{value:.{digits}g}"


def _is_same(run: Run, other: Run) -> bool:
    ours, theirs = run.records or {}, other.records or {}
    equal = (np.array_equal(ours[name], theirs.get(name, ()), equal_nan=True) for name in ours)
    return bool(ours) and all(equal)
