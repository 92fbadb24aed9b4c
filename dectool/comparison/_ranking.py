"""Each strategy at its best setting against a baseline, and how far that can be trusted."""

from __future__ import annotations

import math
import re
import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from html import escape
from statistics import median
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._display._html import display, format_html_table
from dectool._utils._columns import KEYS
from dectool._utils._optional import require
from dectool._utils._text import duration, format_size, format_table, listing, nearest
from dectool.comparison import _run
from dectool.comparison._bandwidths import Bandwidths, Speedups
from dectool.comparison._run import CONTROL, Run
from dectool.comparison._significance import NOISE, UNKNOWN, WORSE, judge, select_finite, welch
from dectool.comparison._verdict import UNCLEAR, Judge, has_learned
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    import pandas as pd

_WIDTH = 110
_HIGHER = re.compile(r"(?<![a-z])(acc|accuracy|top_?\d|f1|auc|bleu|rouge|reward|score)(?![a-z])")


@final
@dataclass(frozen=True)
class Standing:
    """One strategy at its best swept setting; tuples have one value per seed.

    Attributes:
        strategy: Name of the strategy or algorithm.
        topology: Name of the topology.
        network: Name of the network model.
        compute: Name of the compute-time model.
        settings: The swept values with the fewest diverged or failed runs, and among those with the
            best mean final value.
        finals: Final values of the metric; NaN for a run that diverged or failed.
        times: Time to the target [s]; infinite unless the run ends there or better.
        steps: Steps to the target; infinite likewise.
        level: The target, or if most seeds miss it, the worst of ``finals``.
        speedup: The baseline's median time to ``level`` over this strategy's; NaN if unknown, or
            if the baseline did not improve.
        final_verdict: ``finals`` against the baseline's, by Welch's t-test at the 5% level:
            "better", "worse", "within noise", or "noise unknown" without differing seeds.
        time_verdict: The same for the logarithms of the times to ``level``.
        time: Median time of a whole run [s].
        bytes: Median traffic of all ranks in a whole run.
        exposed: Median fraction of the time in which a rank communicates or waits, and does not
            compute.
        runs: The runs of this setting.
    """

    strategy: str
    topology: str
    network: str
    compute: str
    settings: Mapping[str, Any]
    finals: tuple[float, ...]
    times: tuple[float, ...]
    steps: tuple[float, ...]
    level: float
    speedup: float
    final_verdict: str
    time_verdict: str
    time: float
    bytes: float
    exposed: float
    runs: tuple[Run, ...] = field(repr=False, compare=False)

    @property
    def final(self) -> float:
        """Median final value of the runs that have one."""
        return _median(self.finals)

    @property
    def time_to_target(self) -> float:
        """Median time to the target [s]; infinite unless most seeds reach it."""
        return median(self.times)

    @property
    def steps_to_target(self) -> float:
        """Median steps to the target; infinite unless most seeds reach it."""
        return median(self.steps)


@final
class Ranking:
    """Result of :meth:`dectool.Comparison.ranking`; prints as a verdict, a table and notes.

    Iterating yields each :class:`Standing`, the fastest to the target first, and then the others by
    their final value. Index a ranking with a position or a strategy's name.

    Attributes:
        metric: The column that is ranked.
        maximize: Whether higher values are better.
        baseline: Name of the baseline.
        target: The value to reach.
        decision: "switch", "do not switch" or "cannot tell"; the last also if networks disagree.
        notes: What limits the conclusions.
    """

    _bandwidths = Bandwidths()

    def __init__(
        self,
        runs: Sequence[Run],
        metric: str,
        target: float | None = None,
        baseline: str | None = None,
        maximize: bool | None = None,
        about: Mapping[str, Any] | None = None,
    ) -> None:
        known = _run.list_columns(runs)
        if metric not in known:
            raise ArgumentError(f"no run has the metric {metric!r}; {nearest(metric, known)}")
        self.metric, self.maximize = metric, sign_of(metric, maximize) < 0
        self._title = _run.spell(metric)
        self._runs, self._sign = runs, sign_of(metric, maximize)
        self.baseline = runs[0].algorithm if baseline is None else baseline
        best = best_settings(runs, metric, self._sign)
        self._baselines = [one for one in best if one[0].algorithm == self.baseline]
        if not self._baselines:
            names = nearest(self.baseline, {run.algorithm for run in runs})
            raise ArgumentError(f"baseline={baseline!r} is not in the comparison; {names}")
        self._own_target = target is None
        base = [run for group in self._baselines for run in group]
        self.target = self._worst(base) if target is None else float(target)
        places = list(dict.fromkeys(group[0].key[2:4] for group in best))

        def order(one: Standing) -> tuple[float, ...]:
            value = math.inf if math.isnan(one.final) else self._sign * one.final
            place = places.index((one.network, one.compute))
            return place, one.time_to_target, one.steps_to_target, value

        self._rows = sorted(map(self._standing, best), key=order)
        self.notes = [*self._definitions(), *self._caveats(), *_failures(runs)]
        self._judges = self._create_judges(about or {}) if runs[0].training else {}
        decisions = {judge.decide().decision for judge in self._judges.values()}
        self.decision = decisions.pop() if len(decisions) == 1 else UNCLEAR

    @cached_property
    def verdict(self) -> str:
        """The decision in words, with its reason, what limits it and what to run next."""
        # Lazy, since it times runs at other bandwidths.
        named = len(self._judges) > 1
        lines = (f"[{k}] " * named + str(judge.explain()) for k, judge in self._judges.items())
        return "\n".join(lines)

    def _list_speedups(self) -> dict[str, Speedups]:
        """Return the speedups against bandwidth of each place whose runs can be timed again."""
        curves = {name: judge.list_speedups() for name, judge in self._judges.items()}
        return {
            name: speedups for name, speedups in curves.items() if any(speedups.curves.values())
        }

    def _create_judges(self, about: Mapping[str, Any]) -> dict[str, Judge]:
        """Return the judge of each network and compute model that has the baseline."""
        judges, names = {}, _run.distinguishing(self._runs)
        for base in (one for one in self if one.final_verdict == "baseline"):
            place = base.network, base.compute
            others = [s for s in self if (s.network, s.compute) == place and s is not base]
            name = ", ".join(getattr(base, one) for one in names)
            judges[name] = Judge(self, base, others, about)
        return judges

    def _has_learned(self, runs: Sequence[Run]) -> bool:
        return not runs[0].training or has_learned(runs, self.metric, self._sign)

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[Standing]:
        return iter(self._rows)

    def __getitem__(self, key: int | str) -> Standing:
        """Return the standing at a position, or the first of a strategy."""
        if not isinstance(key, str):
            return self._rows[key]
        for one in self:
            if one.strategy == key:
                return one
        raise ArgumentError(f"no strategy {key!r}; {nearest(key, {s.strategy for s in self})}")

    def _worst(self, runs: Sequence[Run]) -> float:
        found = [self._sign * one for one in _finals(runs, self.metric) if math.isfinite(one)]
        return self._sign * max(found, default=math.nan)

    def _costs(self, runs: Sequence[Run], level: float, column: str) -> tuple[float, ...]:
        firsts = (_run.first_reaching(run, self.metric, level, self._sign) for run in runs)
        return tuple(first[column] if first else math.inf for first in firsts)

    def _has_relapsed(self, one: Standing) -> bool:
        """Return whether a strategy misses the target although most seeds meet it on the way."""
        met = [_run.find_hits(run, self.metric, self.target, self._sign).any() for run in one.runs]
        missed = math.isinf(one.time_to_target) and math.isfinite(one.final)
        return missed and 2 * sum(map(bool, met)) > len(met)

    def _standing(self, runs: Sequence[Run]) -> Standing:
        first = runs[0]
        beside = [group for group in self._baselines if group[0].key[2:4] == first.key[2:4]]
        base = (beside or self._baselines)[0]
        finals, times = _finals(runs, self.metric), self._costs(runs, self.target, "time")
        level = self.target if median(times) < math.inf else self._worst(runs)
        ours, theirs = (self._costs(group, level, "time") for group in (runs, base))
        timed = all(0.0 < median(one) < math.inf for one in (ours, theirs))
        base_finals = _finals(base, self.metric)
        verdict = judge(finals, base_finals, self._sign)
        time, sent, exposed = (
            _median([_run.final(run, name) for run in runs]) for name in _run.COSTS[1:]
        )
        return Standing(
            *(first.algorithm, first.topology, first.network, first.compute, first.settings),
            finals=finals,
            times=times,
            steps=self._costs(runs, self.target, "step"),
            level=level,
            speedup=median(theirs) / median(ours)
            if timed and self._has_learned(base)
            else math.nan,
            final_verdict="baseline" if runs is base else verdict,
            time_verdict=verdict if verdict == UNKNOWN else welch(_logs(ours), _logs(theirs), 1),
            time=time,
            bytes=sent,
            exposed=exposed / time if time else math.nan,
            runs=tuple(runs),
        )

    # -- notes -------------------------------------------------------------------------------------

    def _definitions(self) -> Iterator[str]:
        metric, title = self.metric, self._title
        sample = next(run for run in self._runs if metric in (run.records or ()))
        if math.isnan(self.target):
            yield f"The baseline, {self.baseline}, has no final {title}, so there is no target."
        elif self._own_target:
            yield (
                f"The target, {self.target:.4g}, is the final {title} of the baseline "
                f"({self.baseline}) in its worst seed."
            )
        if self.maximize:
            yield f"Higher {title} counts as better."
        if (count := len({run.seed for run in self._runs})) > 1:
            yield (
                f"Values are medians over {count} seeds, with their range. A difference is within "
                "noise if Welch's t-test does not find it at the 5% level."
            )
        if any(one.level != self.target and one.speedup > 0 for one in self):
            yield (
                "For a strategy that misses the target, the speedup is that to its own final "
                "value. A baseline with a shorter learning rate schedule may get there sooner."
            )
        steps = np.diff(_run.curve(sample, metric)["step"])
        if (width := _run.window(sample, metric)) > 1:
            yield f"The {title} is a trailing mean over {width * np.median(steps):g} steps."
        elif len(steps) and np.median(steps) > 1:
            yield f"The {title} is logged every {np.median(steps):g} steps; times are no finer."
        lengths = {one.strategy: n for one in self if (n := _run.count_steps(one.runs))}
        if sample.training and len(set(lengths.values())) > 1:
            yield f"Steps in a run: {listing([f'{n:,} ({name})' for name, n in lengths.items()])}."

    def _caveats(self) -> Iterator[str]:
        if _run.is_training_loss(self._runs[0], self.metric):
            yield (
                f"Ranked by {self._title}, taken to be each rank's own training loss. That favors "
                "strategies whose ranks overfit their shards; log a validation loss instead."
            )
        if len({run.seed for run in self._runs}) == 1:
            yield "There is one seed, so the noise is unknown; use at least 3."
        elif same := [
            s.strategy for s in self if len(f := select_finite(s.finals)) > 1 == len(set(f))
        ]:
            yield (
                f"All seeds of {listing([*dict.fromkeys(same)])} end with the same value, so the "
                "noise is unknown; make the training depend on the seed."
            )
        if relapsed := [*dict.fromkeys(one.strategy for one in self if self._has_relapsed(one))]:
            yield f"At the target for a while, but not at the end: {listing(relapsed)}."
        if not any(one.time > 0.0 for one in self):
            yield "No time elapsed; give the simulation a network and a compute model."
        if controls := [one for one in self if one.strategy == CONTROL]:
            others = [one for one in self if one.strategy != CONTROL and math.isfinite(one.final)]
            verdicts = {s.strategy: judge(s.finals, controls[0].finals, self._sign) for s in others}
            for verdict, words in ((WORSE, "Worse than"), (NOISE, "Within noise of")):
                if names := [name for name, one in verdicts.items() if one == verdict]:
                    yield f"{words} training without communication: {listing(names)}."
        edges = [f"{s.strategy} ({edge})" for s in self for edge in self._edges(s)]
        if edges:
            found = listing([*dict.fromkeys(edges)])
            yield f"The best value is at an end of the sweep, so a better may lie beyond: {found}."

    def _edges(self, one: Standing) -> Iterator[str]:
        for name, value in one.settings.items():
            tried = {run.settings[name] for run in self._runs if run.algorithm == one.strategy}
            numbers = len(tried) > 1 and all(type(v) in (int, float) for v in tried)
            if numbers and math.isfinite(one.final) and value in (min(tried), max(tried)):
                yield f"{name}={value}"

    # -- output ------------------------------------------------------------------------------------

    def _list_columns(self) -> dict[tuple[str, str], list[str]]:
        """Return the cells of each column, by the two lines of its title."""
        is_training = self._runs[0].training
        columns = {("", "strategy" if is_training else "algorithm"): [s.strategy for s in self]}
        for name in _run.distinguishing(self._runs):
            columns["", name] = [getattr(one, name) for one in self]
        for name in dict.fromkeys(name for one in self for name in one.settings):
            columns["best", name] = [str(one.settings.get(name, "")) for one in self]
        target = "target" if math.isnan(self.target) else f"{self.target:.4g}"
        verdicts = ["-" if math.isnan(one.final) else one.final_verdict for one in self]
        columns |= {
            ("time to", target): [_time_cell(one) for one in self],
            ("steps to", target): [_cell(one.steps_to_target, "{:,.0f}".format) for one in self],
            ("", "speedup"): [self._speedup_cell(one) for one in self],
            ("final", self._title): [_final_cell(one) for one in self],
            ("final value", "vs baseline"): verdicts,
            ("data", "sent"): [_cell(one.bytes, format_size) for one in self],
        }
        if is_training:
            columns["exposed", "communication"] = [_cell(s.exposed, "{:.0%}".format) for s in self]
        return columns

    def _speedup_cell(self, one: Standing) -> str:
        if math.isnan(one.speedup):
            return "-"
        text = f"{one.speedup:.3g}x" if one.speedup < 999 else f"{one.speedup:.0f}x"
        text += f" to {one.level:.4g}" * (one.level != self.target)
        return text + f", {NOISE}" * (one.time_verdict == NOISE and one.final_verdict != "baseline")

    def __repr__(self) -> str:
        columns = [[*title, *cells] for title, cells in self._list_columns().items()]
        lines = format_table([*zip(*columns, strict=True)])
        verdict = [
            line
            if line.startswith("Next: ")
            else textwrap.fill(line, _WIDTH, break_on_hyphens=False)
            for line in self.verdict.splitlines()
        ]
        head = [*verdict, ""] if verdict else []
        return "\n".join([*head, *lines, "", *map(bullet, self.notes)]).rstrip()

    @display
    def _repr_html_(self) -> str:
        return self._html()

    def _html(self) -> str:
        columns = self._list_columns()
        head = [" ".join(title).strip() for title in columns]
        table = format_html_table(head, zip(*columns.values(), strict=True))
        notes = "".join(f"<li>{escape(note)}</li>" for note in self.notes)
        verdict = "".join(map(_format_paragraph, self.verdict.splitlines()))
        return f"{verdict}{table}<ul>{notes}</ul>"

    def to_records(self) -> list[dict[str, Any]]:
        """Return one dict per standing, with medians and the range of the final values."""
        swept = dict.fromkeys((name for one in self for name in one.settings), math.nan)
        names = ("time_to_target", "steps_to_target", "level", "speedup", "time_verdict", "final")
        return [
            {
                **{name: getattr(one, name) for name in ("strategy", *KEYS[1:])},
                **swept,
                **one.settings,
                **{name: getattr(one, name) for name in names},
                "final_min": min(select_finite(one.finals), default=math.nan),
                "final_max": max(select_finite(one.finals), default=math.nan),
                **{k: getattr(one, k) for k in ("final_verdict", "time", "bytes", "exposed")},
            }
            for one in self
        ]

    def to_pandas(self) -> pd.DataFrame:
        """Return :meth:`to_records` as a table.

        Raises:
            MissingDependencyError: pandas is not installed.
        """
        pandas = require("pandas", extra="plot", purpose="Ranking.to_pandas")
        table: pd.DataFrame = pandas.DataFrame(self.to_records())
        return table


def bullet(note: str) -> str:
    """Return a note as an item of a list in a terminal."""
    return textwrap.fill(f"- {note}", _WIDTH, subsequent_indent="  ", break_long_words=False)


def _format_paragraph(line: str) -> str:
    """Return a line of a verdict as HTML: the decision in bold, or a command as code."""
    if line.startswith("Next: "):
        advice, program, arguments = escape(line).partition("dectool compare ")
        return f"<p>{advice}{program and f'<code>{program}{arguments}</code>'}</p>"
    decision, stop, caveats = escape(line).partition(". ")
    return f"<p><strong>{decision}{stop}</strong>{caveats}</p>"


def sign_of(metric: str, maximize: bool | None) -> int:
    """Return -1 if higher values of a metric are better, else 1; by default from its name."""
    return -1 if (_HIGHER.search(metric.lower()) if maximize is None else maximize) else 1


def best_settings(runs: Sequence[Run], metric: str, sign: int) -> list[list[Run]]:
    """Return the runs of the best swept setting of each combination."""
    groups: dict[tuple[str, ...], dict[tuple[str, ...], list[Run]]] = {}
    for run in runs:
        groups.setdefault(run.key[: len(KEYS)], {}).setdefault(run.key, []).append(run)

    def badness(group: list[Run]) -> tuple[float, float]:
        found = select_finite(_finals(group, metric))
        return 1 - len(found) / len(group), sign * sum(found) / max(1, len(found))

    return [min(settings.values(), key=badness) for settings in groups.values()]


def _finals(runs: Sequence[Run], metric: str) -> tuple[float, ...]:
    return tuple(math.nan if run.status == "diverged" else _run.final(run, metric) for run in runs)


def _logs(times: Sequence[float]) -> list[float]:
    return [math.log(time) for time in times if time > 0.0]


def _median(values: Sequence[float]) -> float:
    return median(select_finite(values) or [math.nan])


def _cell(value: float, write: Any) -> str:
    return str(write(value)) if math.isfinite(value) else "-"


def _time_cell(one: Standing) -> str:
    reached, count = len(select_finite(one.times)), len(one.times)
    part = f" ({reached} of {count} seeds)" * (0 < reached < count)
    if one.time_to_target == math.inf:
        return f"not reached (only {reached} of {count})" if reached else "not reached"
    return (duration(one.time_to_target) if one.time > 0.0 else "-") + part


def _final_cell(one: Standing) -> str:
    found = select_finite(one.finals)
    cells = [f"{one.final:#.4g}"] if found else []
    if len(found) > 1:
        cells[0] += f" ({min(found):#.4g} to {max(found):#.4g})"
    lost = Counter(r.status for r in one.runs if r.status in ("diverged", "failed", "refused"))
    return ", ".join([*cells, *(f"{count} {status}" for status, count in lost.items())]) or "-"


def _failures(runs: Sequence[Run]) -> Iterator[str]:
    """Yield a note for the diverged runs, and one for each error."""
    found: dict[tuple[str, str], list[str]] = {}
    for run in runs:
        if run.error or run.status == "diverged":
            found.setdefault((run.status, run.error), []).append(f"({_run.label(run)})")
    for (status, error), names in found.items():
        yield f"{status.capitalize()}: {listing(names, most=4)}{f': {error}' if error else '.'}"
