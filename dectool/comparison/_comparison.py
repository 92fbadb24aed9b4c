"""All runs of a comparison: as a table, as figures and as a file."""

from __future__ import annotations

import json
import math
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, fields
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, final

import numpy as np

from dectool import _history_columns
from dectool._display._html import display, panel
from dectool._history_columns import KEYS
from dectool._io._atomic import write_text, written_whole
from dectool._io._csv import write_csv
from dectool._io._paths import expand_home
from dectool._utils._grouping import group_by
from dectool._utils._optional import require
from dectool._utils._origin import get_version
from dectool._utils._text import listing, nearest
from dectool.comparison import _notebook, _report, _run
from dectool.comparison._grid import Grid
from dectool.comparison._quality import find_sign, list_finals
from dectool.comparison._run import COSTS, REACHED, Run, from_json, to_json
from dectool.comparison._significance import find_interval
from dectool.comparison._tuning import Tuning
from dectool.comparison.verdict._bandwidths import Bandwidths
from dectool.comparison.verdict._ranking import Ranking, bullet
from dectool.errors import ArgumentError, DataError
from dectool.metrics import COLUMNS, KNOWN, main_column

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes


_FORMAT = 3
"""Adds ``Run.across`` and ``Run.x``; a comparison without them is saved in format 2."""


@final
class Comparison:
    """Result of :func:`dectool.compare` and :func:`dectool.study`: all runs, in their order.

    A comparison of training runs prints as its :meth:`ranking` and assumptions, and the result of
    ``study`` as its :meth:`table` and notes. ``a + b`` has the runs of both, for example to show
    simulated and real runs in one figure.

    Attributes:
        runs: All runs, including those with status "refused" or "failed".
        about: Metadata of the comparison: problem, backend, steps and tolerance; for training,
            metric, target, margin, maximize, assumptions and command. For a script, the entry
            "script" has what the baseline's first run has shown: the "metric", the "labels" of all
            metrics and the "lines" of their final values, the "length", the "shapes" and
            "model_bytes" of the trained parameters, and "uses_gpu".
        version: The version of dectool that has made the comparison; ``None`` before 0.10.
    """

    version: str | None = None
    _bandwidths = Bandwidths()  # without runs, so it stays empty
    _other_lengths: tuple[Run, ...] = ()
    """Runs of the same settings with another length, which only the verdict uses."""

    def __init__(self, runs: Sequence[Run], about: Mapping[str, Any]) -> None:
        self.runs = tuple(runs)
        self.about = dict(about)
        self.version = get_version()

    def _describe_state(self) -> dict[str, Any]:
        """Return what the keys of stored runs hash, if an experiment uses this comparison."""
        return {name: value for name, value in vars(self).items() if name != "version"}

    def _with_runs(self, runs: Sequence[Run]) -> Comparison:
        comparison = Comparison(runs, self.about)
        comparison.version = self.version
        comparison._bandwidths = self._bandwidths
        kept = {(run.key, run.seed) for run in runs}
        comparison._other_lengths = tuple(r for r in self._other_lengths if (r.key, r.seed) in kept)
        return comparison

    @property
    def _is_training(self) -> bool:
        return any(run.training for run in self.runs)

    @property
    def _is_study(self) -> bool:
        return "across" in self.about

    def __add__(self, other: Comparison) -> Comparison:
        """Return the runs of both, with the metric and the target of the first.

        Raises:
            ArgumentError: Both have a run with the same names and seed.
        """
        own = {(run.key, run.seed) for run in self}
        for run in other:
            if (run.key, run.seed) in own:
                raise ArgumentError(
                    f"both comparisons have the run ({_run.label(run)}) on {run.network}; name "
                    "their strategies or networks differently"
                )
        notes = [*self.about.get("assumptions", ()), *other.about.get("assumptions", ())]
        about = {**self.about, "assumptions": list(dict.fromkeys(notes))}
        about.pop("tuning", None)  # it describes only the first
        mappings = {"rounds", "links", "exhausted", "arguments", "loss_scales", "ignores"}
        for name in mappings & other.about.keys():
            about[name] = {**other.about[name], **self.about.get(name, {})}
        for name in {"rests_on", "without_network"} & other.about.keys():
            about[name] = [*dict.fromkeys([*self.about.get(name, ()), *other.about[name]])]
        if self.about.get("rests_on") and other.about.get("rests_on"):
            # What only one part assumes does not hold for the verdicts on the other.
            about["rests_on"] = [p for p in self.about["rests_on"] if p in other.about["rests_on"]]
        both = Comparison([*self, *other], about)
        both.version = self.version
        both._other_lengths = (*self._other_lengths, *other._other_lengths)
        both._bandwidths = self._bandwidths | other._bandwidths
        return both._with_target()

    def _with_target(self) -> Comparison:
        """Return the comparison with each training run's first record at the target."""
        if not self._is_training:
            return self
        ranking = self.ranking()
        goal = ranking.metric, ranking.target, -1 if ranking.maximize else 1
        runs = [
            _run.amend(
                run,
                reached=_run.first_reaching(run, *goal) if ranking._is_comparable([run]) else None,
            )
            for run in self
        ]
        return self._with_runs(runs)

    def __str__(self) -> str:
        if self._is_study:
            try:
                grid = self._tabulate()
            except ArgumentError as error:  # the metric is ambiguous
                return f"{self!r}\n{bullet(str(error))}"
            tables = "\n\n".join(one.to_text() for one in [grid, *grid.tabulate_accuracies()])
            return "\n".join([tables, "", *map(bullet, grid.list_notes())]).rstrip()
        if not (self._is_training and any(run.records for run in self)):
            return repr(self)
        lines = [repr(self).strip("<>"), "", repr(self.ranking())]
        return "\n".join([*lines, *map(bullet, self.about.get("assumptions", ()))])

    def __repr__(self) -> str:
        counts = Counter(run.status for run in self.runs)
        shown = ", ".join(f"{count} {status}" for status, count in counts.items())
        return f"<Comparison on {self.about['problem']}: {len(self.runs)} runs ({shown})>"

    @display
    def _repr_html_(self) -> str:
        """Return the notebook view: a row per combination, failures with reasons, curves."""
        try:
            return _notebook.html(self)
        except ArgumentError as error:  # the metric is ambiguous
            return panel(repr(self).strip("<>"), "", notes=[str(error)])

    def __len__(self) -> int:
        return len(self.runs)

    def __iter__(self) -> Iterator[Run]:
        return iter(self.runs)

    def _rows(self) -> list[dict[str, Any]]:
        """Return the rows of the table, all with the same columns."""
        rows = [run.row() for run in self.runs]
        names = {name: math.nan for row in rows for name in row}
        return [{**names, **row} for row in rows]

    def _column(self) -> str:
        """Return the default column to plot."""
        if self._is_training or "tuning" in self.about:
            return str(self.about.get("metric", "loss"))
        tables = [run.records for run in self.runs if run.records]
        return main_column(tables[0], self._replaced) if tables else "distance"

    @property
    def _replaced(self) -> list[str]:
        return list(self.about.get("replaced", ()))

    def _own_metrics(self) -> list[str]:
        added = (name for name in _run.list_columns(self.runs) if name not in COLUMNS)
        return [*self._replaced, *added]

    def select(self, **names: Any) -> Comparison:
        """Return the runs of the given algorithm, topology, network, compute, seed or status.

        ``strategy`` and ``method`` are other names for ``algorithm``. Swept values and those of
        ``across`` select too.

        Raises:
            ArgumentError: No run matches. The message lists the available names.

        Example:
            >>> runs = [Run("DGD", "ring", "ideal", "none", seed, "refused") for seed in (0, 1)]
            >>> len(Comparison(runs, {}).select(algorithm="DGD", seed=1))
            1
        """
        runs = list(self.runs)
        swept = dict.fromkeys(name for run in runs for name in _run.get_values(run))
        for given, chosen in names.items():
            name = getattr(chosen, "__name__", chosen)  # a class or a function has its name here
            column = "algorithm" if given in {"strategy", "method"} - swept.keys() else given
            choices = (*KEYS, "seed", "status", *swept)
            if column not in choices:
                raise ArgumentError(
                    f"no column {column!r} to select by; {nearest(column, choices)}"
                )
            values = [{**vars(run), **_run.get_values(run)}.get(column) for run in runs]
            known = list(dict.fromkeys(values))
            if name not in known:
                raise ArgumentError(f"no run has {column}={name!r}; available: {listing(known)}")
            runs = [run for run, value in zip(runs, values, strict=True) if value == name]
        return self._with_runs(runs)

    def ranking(
        self,
        metric: str | None = None,
        *,
        target: float | None = None,
        baseline: str | None = None,
        maximize: bool | None = None,
        margin: float | None = None,
    ) -> Ranking:
        """Compare each strategy, at its :meth:`best` swept setting, with a baseline.

        **Quality.** Final values are paired by seed. A strategy is "as good" if the
        one-sided 95% bound of the mean difference, by Student's t, is within the margin. It is
        "better" or "worse" if the mean is beyond the margin and its sign is certain, and otherwise
        "undecided". With a target, final values are compared by Welch's t-test at the 5% level.

        **The default margin** is the largest of these, rounded to two digits:

        - twice the standard deviation of the baseline's final value over the seeds, but at most a
          tenth of that value or of its improvement, whichever is larger;
        - 1% of that value, or 5% of its improvement since the first evaluation if that is less;
        - one and a half increments of a metric that counts, such as an accuracy on few samples.

        While the margin would excuse a loss that is certain, the first of these is halved. The
        result applies to all strategies on a network.

        **Ending sooner.** The speedup must exceed 1.05, and Welch's t-test must confirm it. To
        allow for the choice of the best, its level of 5% is divided by the number of strategies,
        and by how many times more settings the strategy has than the baseline.

        A training run has diverged if a loss ends as NaN, as infinity, or above twice its first
        value.

        **The verdict** is also to switch if a strategy ends better in about the same time, provided
        that it took more steps or that the baseline is tuned. With a target, every seed must reach
        it and end there or better; a strategy has "not reached" it if at least half of its seeds
        miss it. The confidence in the quality holds for one strategy at one length, so among many,
        one is more likely to pass by chance.

        Args:
            metric: The column to rank by; default: that of :meth:`plot`.
            target: The value to reach; default: that given to :func:`dectool.compare`. Without
                one, training is ranked by the whole run that is as good as the baseline's.
                Algorithms have the target of :meth:`best`, if you have set it or a tuned method
                reaches it, and else the baseline's final value in its worst seed.
            baseline: Name of a strategy; default: the first.
            maximize: Whether higher values are better; default: if training raises the baseline's,
                or else if the name of the metric says so, as "accuracy" and "reward" do.
            margin: By how much a strategy may end worse and count as equal, in the metric's units;
                default: that given to :func:`dectool.compare`, or else derived from the baseline.

        Raises:
            ArgumentError: No run has this metric or strategy, or the margin is negative.
        """
        metric, target, maximize = self._fill_defaults(metric, target, maximize)
        if metric == self._column():
            margin = self.about.get("margin") if margin is None else margin
        ranking = Ranking(
            self._list_apart(),
            metric,
            target,
            baseline,
            maximize,
            self.about,
            margin=margin,
            other_lengths=self._other_lengths,
        )
        ranking._bandwidths = self._bandwidths
        return ranking

    def _fill_defaults(
        self, metric: str | None, target: Any, maximize: bool | None
    ) -> tuple[str, float | None, bool | None]:
        """Return the metric, target and direction, with those of ``compare`` or :meth:`best`."""
        if not (target is None or (isinstance(target, Real) and not math.isnan(target))):
            raise ArgumentError(f"target={target!r} must be the value to reach, such as 1e-6")
        if metric in (None, self._column()):
            target = self.about.get("target") if target is None else target
            maximize = self.about.get("maximize") if maximize is None else maximize
        return metric or self._column(), target, maximize

    def _list_apart(self) -> list[Run]:
        """Return the runs without the swept values that have no best one."""
        runs = _run.with_aliases_filled(self.runs)
        return runs if self._is_study else _run.with_sizes_apart(runs)

    def _tune(
        self,
        metric: str | None = None,
        target: float | None = None,
        cost: str | None = None,
        maximize: bool | None = None,
    ) -> Tuning:
        """Return the best settings; see :meth:`best`."""
        runs = self._list_apart()
        if metric not in (None, *(known := _run.list_columns(runs))):
            for run in runs:
                shape = np.shape((run.records or {}).get(str(metric), ()))
                _history_columns.require_number("a table or a ranking", str(metric), shape[1:])
            raise ArgumentError(f"no run has the metric {metric!r}; {nearest(str(metric), known)}")
        if self._is_training and not (target is None and cost is None):
            raise ArgumentError(
                "target= and cost= apply to algorithms, since training is tuned by its final "
                "value; for the time to a target, use ranking(target=...)"
            )
        is_default = metric is None
        metric, target, maximize = self._fill_defaults(metric, target, maximize)
        base = [run for run in runs if run.algorithm == runs[0].algorithm]
        cost = cost or self.about.get("tuning", {}).get("cost")
        tuning = Tuning(runs, metric, find_sign(base, metric, maximize), self.about, target, cost)
        if maximize is None:
            tuning.check_direction()
        if is_default:
            tuning.check_agreement()
        return tuning

    def best(
        self,
        metric: str | None = None,
        *,
        target: float | None = None,
        cost: str | None = None,
        maximize: bool | None = None,
    ) -> Comparison:
        """Return the runs of each method's best setting, in each column of the :meth:`table`.

        :meth:`table`, :meth:`plot` and :meth:`ranking` apply the same rule to the metric that they
        show. On the result of this method, they show these settings for every metric.

        Among the settings with the fewest diverged or refused runs, an algorithm's best is the one
        that reaches the target in the most seeds, and then at the lowest mean cost. A run must also
        end at the target or beyond. If no setting reaches it in over half of the seeds, the best
        mean final value decides. Of settings that end equal up to rounding, the first to get there
        wins. For training, only the final value counts.

        Args:
            metric: The column to judge by; default: that of :meth:`plot`.
            target: The value to reach. Default: your ``tolerance`` for this metric, or ``stop``.
                Otherwise, for a built-in error such as "distance", it is 1e-10 times the initial
                value (1e-4 in float32), rounded up to a power of ten.
            cost: "step", "time", "rounds", "bytes", "messages", "gradients", or any other column,
                such as your own count. Default: "time" if it passes in the runs, else "step". The
                delay of the failure detector alone does not count as time that passes.
            maximize: Whether higher values are better; default: as for :meth:`ranking`.

        Raises:
            ArgumentError: The metric or the cost is unknown, or the default of ``metric`` or of
                ``maximize`` is ambiguous.
        """
        tuning = self._tune(metric, target, cost, maximize)
        keys = {group[0].key for group in tuning.best}
        pairs = zip(self.runs, self._list_apart(), strict=True)
        goals = [(run, tuning.get_target(apart)) for run, apart in pairs if apart.key in keys]
        best = self._with_runs(
            [
                _run.amend(run, reached=goal.find_record(run)) if goal.is_requested else run
                for run, goal in goals
            ]
        )
        best.about |= {
            "metric": tuning.metric,
            "target": self._fill_defaults(metric, target, maximize)[1],
            "maximize": tuning.sign < 0,
            "tuning": {
                "cost": cost,
                "notes": [*tuning.describe_rule()],
                "edges": {", ".join(g[0].key): tuning.list_edges(g) for g in tuning.best},
            },
        }
        return best

    def _tabulate(
        self,
        metric: str | None = None,
        target: float | None = None,
        cost: str | None = None,
        maximize: bool | None = None,
    ) -> Grid:
        tuning = self._tune(metric, target, cost, maximize)
        targets = [tuning.get_target(group[0]) for group in tuning.best if group[0].records]
        if cost is not None and not all(goal.limits for goal in targets):
            raise ArgumentError(f"cost={cost!r} needs the {tuning.metric} to reach; pass target=")
        is_requested = all(goal.is_requested and metric in (None, *goal.limits) for goal in targets)
        return Grid(self._list_apart(), tuning, shows_costs=is_requested or cost is not None)

    def table(
        self,
        metric: str | None = None,
        *,
        target: float | None = None,
        cost: str | None = None,
        maximize: bool | None = None,
    ) -> pd.DataFrame:
        """Return a row for each method, and a column for each value of ``across``.

        A cell is a text such as ``"212 ± 14 (lr=0.1*)"``: the mean and the sample standard
        deviation over the seeds, and the :meth:`best` values. An asterisk marks a value at the edge
        of its grid. The number is the cost to the target if you have set one for this metric, here
        or as ``stop``, and otherwise the final value.

        ``table.to_latex(escape=True)`` writes it for a paper, and ``table.attrs["notes"]`` has the
        rule in words. For :func:`dectool.compare`, the columns are the topologies, networks and
        compute models. The arguments are those of :meth:`best`.

        The result is a plain DataFrame, so pandas decides what is escaped. Its ``to_latex`` leaves
        ``<``, ``>`` and ``|`` as they are, and LaTeX reads a name such as ``[7] DSGT`` at the start
        of a row as a length. Its ``to_csv`` keeps a name such as ``=1+2``, which a spreadsheet
        evaluates; :meth:`to_csv` does not.

        Raises:
            ArgumentError: The metric or the cost is unknown.
            MissingDependencyError: pandas is not installed.
        """
        return self._tabulate(metric, target, cost, maximize).to_pandas()

    def groups(self) -> dict[tuple[str, ...], list[Run]]:
        """Return the runs grouped by combination; runs in a group differ only in the seed."""
        return group_by(self.runs, lambda run: run.key)

    def to_pandas(self) -> pd.DataFrame:
        """Return one row per run: names, seed, status, cost to meet the tolerance, last metrics.

        ``steps_to``, ``time_to``, ``bytes_to`` and ``messages_to`` are NaN where the tolerance was
        not met; ``error`` holds the error message of a run with status "refused".

        Raises:
            MissingDependencyError: pandas is not installed.
        """
        pandas = require("pandas", extra="plot", purpose="Comparison.to_pandas")
        table: pd.DataFrame = pandas.DataFrame(self._rows())
        return table

    def to_csv(self, path: str | os.PathLike[str]) -> Path:
        """Atomically write the rows of :meth:`to_pandas` to a CSV file; return the path.

        Numbers are written at full precision, and missing values are empty. Names that a
        spreadsheet would interpret as formulas, such as ``=1+2``, get a leading apostrophe.

        Raises:
            ArgumentError: There are no runs.
            FileNotFoundError: The directory does not exist.

        Example:
            >>> import tempfile
            >>> runs = Comparison([Run("DGD", "ring", "ideal", "none", 0, "refused")], {})
            >>> path = runs.to_csv(Path(tempfile.mkdtemp()) / "runs.csv")
            >>> path.read_text().splitlines()[1][:31]
            'DGD,ring,ideal,none,0,refused,,'
        """
        path = expand_home(path)
        if not self.runs:
            raise ArgumentError(
                "a comparison without runs has no rows to write; select at least one run"
            )
        with written_whole(path) as temporary:
            write_csv(self._rows(), temporary)
        return Path(path)

    def summary(self, *columns: str, level: float = 0.95) -> pd.DataFrame:
        r"""Return one row per combination: means over the seeds, with confidence intervals.

        For each column there is ``NAME`` (mean) and ``NAME_ci`` (half width of the interval by
        Student's t, :math:`t_{(1+p)/2,\,n-1}\, s / \sqrt n`; NaN for a single seed). The
        cost to meet the tolerance is NaN unless every run met it: a mean over those that did would
        be biased.

        Args:
            columns: Columns of the table; default: the cost to meet the tolerance, and the final
                optimality gap, consensus error and own metrics. If the optimum is not known, the
                objective and the gradient norm or accuracy come first. For training, the ranked
                metric.
            level: Confidence level p, between 0 and 1.

        Raises:
            ArgumentError: There is no such column, or the level is out of range.
            MissingDependencyError: pandas is not installed.
        """
        pandas = require("pandas", extra="plot", purpose="Comparison.summary")
        if not 0.0 < level < 1.0:
            raise ArgumentError(f"level={level} must be between 0 and 1, such as 0.95")
        known: tuple[str, ...] = (*REACHED, *KNOWN, "rate", *self._own_metrics())
        if self._is_training:
            known = (*REACHED, *_run.list_columns(self.runs))
            columns = columns or ("steps_to", "time_to", "bytes_to", self._column())
        for name in columns:
            if name not in known:
                raise ArgumentError(f"no column {name!r} to average; {nearest(name, known)}")
        known_optimum = self._column() == "distance"
        smooth = any(math.isfinite(_run.final(run, "grad_norm")) for run in self)
        usual = (
            (*REACHED, "distance" if "distance" in self._replaced else "gap")
            if known_optimum
            else ("objective", "grad_norm" if smooth else "accuracy")
        )
        shown = columns or (*dict.fromkeys((*usual, "consensus_error", *self._own_metrics())),)
        table: pd.DataFrame = pandas.DataFrame(
            [_summary(key, runs, shown, level) for key, runs in self.groups().items()]
        )
        return table

    def plot(
        self,
        y: str | None = None,
        x: str | None = None,
        ax: Any = None,
        *,
        target: float | None = None,
        cost: str | None = None,
        maximize: bool | None = None,
        average: str = "median",
        **line: Any,
    ) -> Axes:
        """Plot one line per combination, with a band over the seeds; return the axes.

        Each line is the ``average`` over the seeds at each record, truncated to the shortest run.
        A metric that is an array has a line for each entry, and no band.
        Diverged runs are clipped at 30 times the maximum of
        the other runs and of all initial values. The first dimension that varies (algorithms, then
        topologies, networks and compute models) is encoded by color, the second by line style, and
        the rest by markers, so every line is distinct. The legend below the axes has a section for
        each. Of a sweep, each combination's :meth:`best` setting for ``y`` is drawn, and the legend
        has an entry per curve that names it.

        The result of :func:`dectool.study` has a panel for each column of its :meth:`table`, and
        returns the first. One legend names the chosen values, in the order of up to four panels.

        For training, the band is the range over the seeds, a thin line marks the target, and the
        first tenth of a run may be cut off. Times or bytes that differ more than tenfold get a
        logarithmic axis.

        Args:
            y: Column to plot; see :meth:`dectool.History.plot` for the scale. Default: "distance",
                or "objective" if the optimum is unknown, unless you have replaced another measure
                of progress; for training, the ranked metric.
            x: "step", "time" (also "seconds"), "rounds", "bytes", "messages" or "gradients".
                Default: "time" for runs with a duration, and for training and ``study`` if time
                passes; else "step". It has no effect on the choice of settings.
            ax: Axes to plot on, or one for each panel; default: new axes. A figure without a layout
                engine is switched to constrained layout.
            target: The value of ``y`` for which settings are chosen; see :meth:`best`.
            cost: What they minimize on the way; see :meth:`best`.
            maximize: Whether higher values of ``y`` are better; see :meth:`best`.
            average: "median", with the interquartile range as its band, or "mean", with one
                standard error on each side.
            line: Passed to matplotlib's ``plot``.

        Raises:
            ArgumentError: The column is unknown, or "time" is requested for a run without timing.
            MissingDependencyError: matplotlib is not installed.
        """
        from dectool.plotting import _curves, _labels, _panels, _studies, draw_comparison

        _curves.check_average(average)
        is_tuned = y in _run.list_columns(self.runs) and y not in _history_columns.COSTS
        tuning = self._tune(
            y if is_tuned and not self._is_training else None, target, cost, maximize
        )
        y = self._column() if y is None else y
        best = [run for group in tuning.best for run in group]
        if self._is_study:
            grid = Grid(self.runs, tuning)
            panels = dict(
                zip(grid.list_titles(_labels.name_value), grid.columns.values(), strict=True)
            )
            width = len({column[-1:] for column in grid.columns})
            is_timed = all(tuning.is_timed(run) for run in best if run.records)
            x = x or ("time" if is_timed else "step")
            width = width if width > 1 else len(panels)
            return _panels.draw_panels(panels, width, y, x, ax, line, self._replaced, average)
        if not self._is_training:
            swept = any(run.settings for run in self)
            shown = Comparison(best if swept else _run.with_aliases_filled(self.runs), self.about)
            usual = "time" if "duration" in self.about else "step"
            return draw_comparison(shown, y, x or usual, ax, line, average)
        ranking = self.ranking(y)
        timed = any(_run.final(run, "time") > 0.0 for run in best)
        x = "time" if x == "seconds" else x or ("time" if timed else "step")
        if x not in COSTS:
            raise ArgumentError(f"x={x!r} is no cost of training; {nearest(x, COSTS)}")
        if x == "time" and not timed:
            raise ArgumentError('x="time", but no time elapsed; pass network= and compute=')
        groups: dict[tuple[str, str], list[Mapping[str, Any]]] = {}
        chosen = {}
        for run, names in zip(best, _legend(best), strict=True):
            chosen[names] = run.settings
            if len((records := _run.curve(run, y))[y]):
                groups.setdefault(names, []).append(records)
        target = ranking.target if y == self._column() else None
        return _studies.draw_seeds(groups, chosen, y, x, target, ax, line, average)

    def plot_sweep(
        self,
        name: str,
        y: str | None = None,
        ax: Axes | None = None,
        *,
        average: str = "median",
        **line: Any,
    ) -> Axes:
        """Plot the final value of a metric against a swept hyperparameter; return the axes.

        Points are averages over the seeds, with their range; a cross at the top marks a diverged or
        failed run. Other swept values are the best for each point, and are named in the legend,
        or at the points where they differ.

        The y axis is logarithmic if the values differ more than tenfold, unless higher is better,
        as for an accuracy. The x axis is logarithmic if they differ more than twofold and are not
        evenly spaced. An axis that has to show 0 or negative values is linear around 0.

        Args:
            name: A key of ``sweep``, ``tune`` or ``across``.
            y: The metric; default: that of :meth:`plot`.
            ax: Axes to plot on; default: new axes.
            average: "median" or "mean".
            line: Passed to matplotlib's ``plot``.

        Raises:
            ArgumentError: The name was not swept, or the metric is unknown.
            MissingDependencyError: matplotlib is not installed.
        """
        from dectool.plotting import _curves, _studies

        _curves.check_average(average)
        if not (runs := [run for run in self if name in _run.get_values(run)]):
            swept = [*dict.fromkeys(key for run in self for key in _run.get_values(run))]
            raise ArgumentError(f"{name!r} was not swept; the sweep has {listing(swept)}")
        ranking = self.ranking(y)
        y = ranking.metric
        pairs = zip(self.runs, self._list_apart(), strict=True)
        apart = [other for run, other in pairs if name in _run.get_values(run)]
        curves = _legend(runs if name == "n" else apart, name)
        cells: dict[tuple[tuple[str, str], Any], list[Run]] = {}
        for run, other, curve in zip(runs, apart, curves, strict=True):
            cells.setdefault((curve, _run.get_values(run)[name]), []).append(other)
        groups: dict[tuple[str, str], dict[Any, _studies.SweepPoint]] = {}
        for (curve, value), cell in cells.items():
            group = ranking._tuning.choose(cell)
            others = {k: v for k, v in group[0].settings.items() if k != name}
            point = _studies.SweepPoint([*list_finals(group, y)], others)
            groups.setdefault(curve, {})[value] = point
        return _studies.draw_sweep(groups, y, name, ax, line, average, linear=ranking.maximize)

    def to_html(self, path: str | os.PathLike[str]) -> Path:
        """Atomically write a self-contained report; return the path.

        It has the :meth:`ranking`, the figures, the assumptions, the command, all runs, and what a
        script printed, as plain text.

        Raises:
            MissingDependencyError: matplotlib is not installed.
        """
        path = expand_home(path)
        write_text(path, _report.html(self, self.ranking()), errors="replace")
        return Path(path)

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Atomically save the comparison to a JSON file; return the path."""
        path = expand_home(path)
        is_study = any(run.across or _run.peek_x(run) is not None for run in self)
        content = {
            "format": _FORMAT if is_study else 2,
            "version": self.version,
            "about": self.about,
            "runs": [to_json(asdict(run)) for run in self.runs],
        }
        if self._other_lengths:
            content["other_lengths"] = [to_json(asdict(run)) for run in self._other_lengths]
        if self._bandwidths.jobs:  # the logs are not saved, so their results must be
            _ = self.ranking().verdict
            self.ranking()._list_speedups()
        if self._bandwidths.times:
            content["bandwidths"] = self._bandwidths.to_json()
        write_text(path, json.dumps(content, allow_nan=False))
        return Path(path)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Load a file written by :meth:`save`.

        Raises:
            DataError: The file is not a comparison, is damaged, or has a newer format version.
        """
        path = expand_home(path)
        try:
            content = json.loads(Path(path).read_text(encoding="utf-8"))
            if content["format"] > _FORMAT:
                raise DataError(
                    f"{os.fspath(path)} has format {content['format']}, but this version reads up "
                    f"to {_FORMAT}; upgrade dectool"
                )
            runs, others = (
                tuple(map(_load_run, stored))
                for stored in (content["runs"], content.get("other_lengths", ()))
            )
            about = content["about"]
            _run.check_stored({"stop": {**about.get("tolerance", {})}})
            if not isinstance(about.get("assumptions", []), list):
                raise TypeError("its assumptions are no list")
            comparison = cls(runs, about)
            comparison.version = content.get("version")
            comparison._other_lengths = others
            comparison._bandwidths = Bandwidths.from_json(content.get("bandwidths", {}))
            return comparison
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            if isinstance(error, DataError):
                raise
            raise DataError(
                f"{os.fspath(path)} is not a comparison file; pass a file written by "
                f"Comparison.save. If it is one, it is damaged: {error}"
            ) from error


def _load_run(stored: Mapping[str, Any]) -> Run:
    names = {field.name for field in fields(Run)} & stored.keys()
    _run.check_stored(values := {name: from_json(stored[name]) for name in names})
    return Run(**values)


def _legend(runs: Sequence[Run], axis: str = "") -> list[tuple[str, str]]:
    """Return for each run its strategy, and the names that tell it from that strategy's others."""
    names = _run.distinguishing(runs)
    entries = []
    for run in runs:
        across = [f"{name}={value}" for name, value in run.across.items() if name != axis]
        entries.append((run.algorithm, ", ".join([*map(vars(run).__getitem__, names), *across])))
    return entries


def _summary(
    key: tuple[str, ...], runs: list[Run], columns: Sequence[str], level: float
) -> dict[str, Any]:
    rows = [run.row() for run in runs]
    summary: dict[str, Any] = {
        **dict(zip(KEYS, key, strict=False)),
        **_run.get_values(runs[0]),
        "runs": len(runs),
        "reached": sum(run.reached is not None for run in runs),
        "status": ", ".join(dict.fromkeys(run.status for run in runs)),
    }
    for name in columns:
        values = np.array([row.get(name, math.nan) for row in rows], dtype=np.float64)
        summary[name], summary[f"{name}_ci"] = find_interval(values, level)
    return summary
