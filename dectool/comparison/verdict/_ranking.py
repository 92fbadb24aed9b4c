"""Each strategy at its best setting against a baseline, and how far that can be trusted."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from html import escape
from numbers import Real
from statistics import median
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._display._html import display
from dectool._history_columns import KEYS
from dectool._utils._grouping import group_by
from dectool._utils._optional import require
from dectool._utils._text import listing, nearest
from dectool.comparison import _run
from dectool.comparison._quality import (
    AS_GOOD,
    UNDECIDED,
    Margin,
    PairedDifference,
    derive_margin,
    find_sign,
    has_learned,
    list_finals,
    pair,
    reduce_margin,
)
from dectool.comparison._run import Run
from dectool.comparison._significance import BETTER, UNKNOWN, judge, select_finite, welch
from dectool.comparison._tuning import Target, Tuning
from dectool.comparison.verdict import _tables
from dectool.comparison.verdict._bandwidths import Bandwidths, Speedups
from dectool.comparison.verdict._control import compare_with_control
from dectool.comparison.verdict._loss_scales import have_same_scale
from dectool.comparison.verdict._to_target import TargetJudge
from dectool.comparison.verdict._verdict import UNCLEAR, Judge
from dectool.comparison.verdict._whole_run import WholeRunJudge
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    import pandas as pd


@final
@dataclass(frozen=True)
class Standing:
    """One strategy at its best swept setting; tuples have one value per seed.

    Attributes:
        strategy: Name of the strategy or algorithm.
        topology: Name of the topology.
        network: Name of the network model.
        compute: Name of the compute-time model.
        settings: The best swept values; see :meth:`dectool.Comparison.best`.
        finals: Final values of the metric; NaN for a run that diverged or failed.
        times: Time to the target [s]; infinite unless the run ends there or better. NaN if the
            loss has another scale than the baseline's.
        steps: Steps to the target; infinite or NaN likewise.
        level: The target, or if most seeds miss it, the worst of ``finals``.
        speedup: The baseline's ``time`` over this strategy's. If a target is given, and for
            algorithms, the same for the median times to ``level``. NaN if unknown, or if the
            baseline did not improve.
        final_verdict: ``finals`` against the baseline's, by Welch's t-test at the 5% level:
            "better", "worse", "within noise", or "noise unknown" without differing seeds;
            "undecided" if the loss has another scale than the baseline's.
        time_verdict: The same for the logarithms of the times that ``speedup`` compares.
        time: Median time of a whole run [s].
        bytes: Median traffic of all ranks in a whole run.
        exposed: Median fraction of the time in which a rank communicates or waits, and does not
            compute.
        runs: The runs of this setting.
        difference: Mean of ``finals`` minus the baseline's of the same seeds.
        uncertainty: Distance from ``difference`` to its one-sided 95% bounds; NaN if unknown.
        quality: How it ends, given the margin: "better", "as good", "worse", "undecided" or
            "baseline".
        length: The ``steps`` of its runs, or the value of the script's option for their length;
            ``None`` if unknown.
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
    difference: float = math.nan
    uncertainty: float = math.nan
    quality: str = UNDECIDED
    length: int | None = None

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

    Iterating yields each :class:`Standing`, first those that end as well as the baseline, by their
    time, and then the others by their final value. If a target is given, and for algorithms, the
    fastest to the target comes first. Index a ranking with a position or a strategy's name.

    Attributes:
        metric: The column that is ranked.
        maximize: Whether higher values are better.
        baseline: Name of the baseline.
        target: The value to reach; NaN if it is one of another metric, or differs between columns.
        margin: By how much a strategy may end worse and count as equal, in the metric's units; if
            it is derived and there are several baselines, that of the first.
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
        *,
        margin: float | None = None,
        other_lengths: Sequence[Run] = (),
    ) -> None:
        known = _run.list_columns(runs)
        if metric not in known:
            raise ArgumentError(f"no run has the metric {metric!r}; {nearest(metric, known)}")
        self.baseline = runs[0].algorithm if baseline is None else baseline
        self._sign = find_sign([r for r in runs if r.algorithm == self.baseline], metric, maximize)
        self.metric = metric
        self.maximize = self._sign < 0
        self._runs = runs
        self._about = about or {}
        labels = (self._about.get("script") or {}).get("labels", {})
        self._title: str = labels.get(metric) or _run.spell(metric)
        self._tuning = Tuning(runs, metric, self._sign, about, target)
        if maximize is None:
            self._tuning.check_direction()
        best = self._tuning.best
        self._baselines = [group for group in best if group[0].algorithm == self.baseline]
        if not self._baselines:
            names = nearest(self.baseline, {run.algorithm for run in runs})
            raise ArgumentError(f"baseline={baseline!r} is not in the comparison; {names}")
        self._own_target = target is None
        base = [run for group in self._baselines for run in group]
        self.target = self._worst(base) if target is None else float(target)
        if not runs[0].training:
            # Without a target that anything reaches, the baseline's final value is the reference.
            is_requested = any(self._tuning.get_target(g[0]).is_requested for g in best)
            is_tuned = self._tuning.has_choice and any(map(self._tuning.reaches, best))
            self._own_target = not (is_requested or is_tuned)
            levels = {self._find_level(group[0]) for group in best if group[0].records}
            self.target = levels.pop() if len(levels) == 1 else math.nan
        self._is_of_whole_runs = self._own_target and runs[0].training
        self._given_margin = None if margin is None else Margin(check_margin(margin), "as given")
        self._margins = self._derive_margins([*best, *self._group(other_lengths)])
        self.margin = self._find_margin(self._baselines[0]).value
        places = list(dict.fromkeys(self._get_place(group[0]) for group in best))

        def order(standing: Standing) -> tuple[float, ...]:
            value = math.inf if math.isnan(standing.final) else self._sign * standing.final
            place = places.index(self._get_place(standing.runs[0]))
            if not self._is_comparable(standing.runs):
                return place, math.inf, math.inf, math.inf
            if self._is_of_whole_runs:
                return place, self._find_time(standing), value
            return place, standing.time_to_target, standing.steps_to_target, value

        self._rows = sorted(map(self._standing, best), key=order)
        self._other_lengths = sorted(map(self._standing, self._group(other_lengths)), key=order)
        self.notes = [*self._definitions(), *self._caveats(), *_run.list_failures(runs)]
        self._judges = self._create_judges() if runs[0].training else {}
        decisions = {judge.decide().decision for judge in self._judges.values()}
        self.decision = decisions.pop() if len(decisions) == 1 else UNCLEAR

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if "_about" not in state:  # a pickle of version 0.4 is ranked again
            about = next((judge._about for judge in state.get("_judges", {}).values()), None)
            target = None if self._own_target else self.target
            vars(self).pop("verdict", None)
            Ranking.__init__(
                self, self._runs, self.metric, target, self.baseline, self.maximize, about
            )
        elif "_tuning" not in state:  # version 0.5
            self._tuning = Tuning(self._runs, self.metric, self._sign, self._about)
            self._margins = self._derive_margins([s.runs for s in [*self, *self._other_lengths]])

    @cached_property
    def verdict(self) -> str:
        """The decision in words, with its reason, what limits it and what to run next."""
        # Lazy, since it times runs at other bandwidths.
        lines = []
        for name in self._judges:
            place = f"[{name}] " if len(self._judges) > 1 else ""
            lines.append(f"{place}{self._judges[name].explain()}")
        return "\n".join(lines)

    def _list_speedups(self) -> dict[str, Speedups]:
        """Return the speedups against bandwidth of each place whose runs can be timed again."""
        curves = {name: judge.list_speedups() for name, judge in self._judges.items()}
        return {
            name: speedups for name, speedups in curves.items() if any(speedups.curves.values())
        }

    def _create_judges(self) -> dict[str, Judge]:
        """Return the judge of each network and compute model that has the baseline."""
        judges: dict[str, Judge] = {}
        names = _run.distinguishing(self._runs)
        for base in (standing for standing in self if standing.final_verdict == "baseline"):
            place = base.network, base.compute
            rows = [*self, *self._other_lengths] if self._is_of_whole_runs else self._rows
            others = [s for s in rows if (s.network, s.compute) == place and s is not base]
            name = ", ".join(getattr(base, field) for field in names)
            kind = WholeRunJudge if self._is_of_whole_runs else TargetJudge
            judges[name] = kind(self, base, others, self._about)
        return judges

    def _group(self, other_lengths: Sequence[Run]) -> list[list[Run]]:
        """Return the runs of each setting and length that has several seeds."""
        runs = (run for run in other_lengths if run.algorithm != self.baseline)
        groups = group_by(runs, lambda run: (run.key, run.length))
        return [group for group in groups.values() if len(group) > 1]

    def _derive_margins(self, groups: Sequence[Sequence[Run]]) -> dict[tuple[str, ...], Margin]:
        """Return the default margin of each baseline by its key, for these rows of the table."""
        margins = {}
        for base in self._baselines:
            margin = derive_margin(base, self.metric)
            rows = [runs for runs in groups if self._find_baseline(runs[0]) is base]
            rows = [*filter(self._is_comparable, rows)]
            differences = [pair(runs, base, self.metric, self._sign, margin) for runs in rows]
            margins[base[0].key] = reduce_margin(margin, differences, self._sign)
        return margins

    def _find_margin(self, base: Sequence[Run]) -> Margin:
        return self._given_margin or self._margins[base[0].key]

    def _find_baseline(self, run: Run) -> Sequence[Run]:
        beside = [g for g in self._baselines if self._get_place(g[0]) == self._get_place(run)]
        return (beside or self._baselines)[0]

    def _is_comparable(self, runs: Sequence[Run]) -> bool:
        return have_same_scale(runs[0], self._find_baseline(runs[0])[0], self._about)

    def _list_times(self, standing: Standing) -> Sequence[float]:
        """Return for each seed the time that is judged [s]: in all, or to a given target."""
        if self._own_target:
            return [_run.final(run, "time") for run in standing.runs]
        return standing.times

    def _find_time(self, standing: Standing) -> float:
        """Return the median time that is judged [s]; infinite unless the strategy does as well."""
        if not self._is_of_whole_runs:
            return standing.time_to_target
        # Where the noise is unknown, the mean is all there is to go by.
        deficit = self._sign * standing.difference
        is_close = standing.quality == UNDECIDED and deficit <= self.margin
        is_equal = is_close or standing.quality in (AS_GOOD, BETTER, "baseline")
        return standing.time if is_equal and math.isfinite(standing.time) else math.inf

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
        for standing in self:
            if standing.strategy == key:
                return standing
        raise ArgumentError(f"no strategy {key!r}; {nearest(key, {s.strategy for s in self})}")

    def _worst(self, runs: Sequence[Run]) -> float:
        finals = [
            self._sign * final for final in list_finals(runs, self.metric) if math.isfinite(final)
        ]
        return self._sign * max(finals, default=math.nan)

    def _get_place(self, run: Run) -> tuple[Any, ...]:
        """Return what a run shares with its baseline."""
        return tuple(run.across.items()) if "across" in self._about else run.key[2:4]

    def _find_target(self, run: Run) -> Target:
        """Return the target of an algorithm's run."""
        target = self._tuning.get_target(run)
        if not self._own_target:
            return target
        base = [other for group in self._baselines for other in group if other.across == run.across]
        level = max(self._worst(base), target.limits.get(self.metric, -math.inf))
        return Target({self.metric: level}, self._sign, target.cost)

    def _find_level(self, run: Run) -> float:
        """Return the value of the metric that a run is to reach."""
        if run.training:
            return self.target
        return self._find_target(run).limits.get(self.metric, math.nan)

    def _costs(self, runs: Sequence[Run], level: float | None, column: str) -> tuple[float, ...]:
        """Return each run's cost to a value of the metric, or by default to the target."""
        if level is None and not runs[0].training:
            target = self._find_target(runs[0])
            return tuple(target.find_cost(run, column) for run in runs)
        level = self.target if level is None else level
        firsts = (_run.first_reaching(run, self.metric, level, self._sign) for run in runs)
        return tuple(first[column] if first else math.inf for first in firsts)

    def _has_relapsed(self, standing: Standing) -> bool:
        """Return whether a strategy misses the target although most seeds meet it on the way."""
        met = [
            _run.find_hits(run, self.metric, self.target, self._sign).any() for run in standing.runs
        ]
        missed = math.isinf(standing.time_to_target) and math.isfinite(standing.final)
        return missed and 2 * sum(map(bool, met)) > len(met)

    def _standing(self, runs: Sequence[Run]) -> Standing:
        first = runs[0]
        base = self._find_baseline(first)
        finals = list_finals(runs, self.metric)
        times = self._costs(runs, None, "time")
        level = None if median(times) < math.inf else self._worst(runs)
        ours, theirs = (self._costs(group, level, "time") for group in (runs, base))
        if self._is_of_whole_runs:
            ours, theirs = (
                tuple(select_finite([_run.final(run, "time") for run in group])) or (math.inf,)
                for group in (runs, base)
            )
        timed = all(0.0 < median(costs) < math.inf for costs in (ours, theirs))
        base_finals = list_finals(base, self.metric)
        verdict = judge(finals, base_finals, self._sign)
        time, sent, exposed = (
            _median([_run.final(run, name) for run in runs]) for name in _run.COSTS[1:]
        )
        difference = PairedDifference(0.0, 0.0, "baseline")
        time_verdict = verdict if verdict == UNKNOWN else welch(_logs(ours), _logs(theirs), 1)
        steps = self._costs(runs, None, "step")
        if not self._is_comparable(runs):
            times = steps = (math.nan,) * len(runs)  # the target is on the baseline's scale
            level = math.nan
            difference = PairedDifference(math.nan, math.nan, UNDECIDED)
            verdict = time_verdict = UNDECIDED
            timed = False
        elif runs is not base:
            difference = pair(runs, base, self.metric, self._sign, self._find_margin(base))
        return Standing(
            *(first.algorithm, first.topology, first.network, first.compute, first.settings),
            finals=finals,
            times=times,
            steps=steps,
            level=self._find_level(first) if level is None else level,
            speedup=median(theirs) / median(ours)
            if timed and self._has_learned(base)
            else math.nan,
            final_verdict="baseline" if runs is base else verdict,
            time_verdict=time_verdict,
            time=time,
            bytes=sent,
            exposed=exposed / time if time else math.nan,
            runs=tuple(runs),
            difference=difference.mean,
            uncertainty=difference.uncertainty,
            quality=difference.quality,
            length=first.length or (self._about.get("length") or {}).get("value"),
        )

    # -- notes -------------------------------------------------------------------------------------

    def _definitions(self) -> Iterator[str]:
        metric = self.metric
        title = self._title
        sample = next(run for run in self._runs if metric in (run.records or ()))
        yield from self._tuning.describe_rule()
        if not self._own_target:
            if not (sample.training or self._tuning.has_choice):
                target = self._find_target(sample)
                if target.origin:
                    yield f"The target is {target} ({target.origin})."
        elif math.isnan(self.target) and not math.isnan(self._find_level(sample)):
            yield f"The target of each column is the worst final {title} of {self.baseline} there."
        elif math.isnan(self.target):
            yield f"The baseline, {self.baseline}, has no final {title}, so there is no target."
        elif self._is_of_whole_runs:
            margin = self._find_margin(self._baselines[0])
            yield (
                f"The margin is {margin.value:g} ({margin.origin}); --margin or margin= sets it. A "
                f"strategy is as good if its final {title}, paired by seed with the baseline's, "
                "is at most that much worse, with 95% confidence."
            )
        elif self.target != self._worst([run for group in self._baselines for run in group]):
            yield f"The target, {self.target:.4g}, is a level above rounding error."
        else:
            yield (
                f"The target, {self.target:.4g}, is the final {title} of the baseline "
                f"({self.baseline}) in its worst seed."
            )
        if self.maximize:
            yield f"Higher {title} counts as better."
        count = len({run.seed for run in self._runs})
        if count > 1 and self._is_of_whole_runs:
            yield "Times are medians over the seeds, and differences are means."
        elif count > 1:
            yield (
                f"Values are medians over {count} seeds, with their range. A difference is within "
                "noise if Welch's t-test does not find it at the 5% level."
            )
        if not self._is_of_whole_runs and any(
            math.isinf(s.time_to_target) and s.speedup > 0 for s in self
        ):
            yield (
                "For a strategy that misses the target, the speedup is that to its own final "
                "value. A baseline with a shorter learning rate schedule may get there sooner."
            )
        steps = np.diff(_run.curve(sample, metric)["step"])
        if (width := _run.window(sample, metric)) > 1:
            yield f"The {title} is a trailing mean over {width * np.median(steps):g} steps."
        elif len(steps) and np.median(steps) > 1 and not self._is_of_whole_runs:
            yield f"The {title} is logged every {np.median(steps):g} steps; times are no finer."
        lengths = {
            standing.strategy: n for standing in self if (n := _run.count_steps(standing.runs))
        }
        if sample.training and len(set(lengths.values())) > 1:
            yield f"Steps in a run: {listing([f'{n:,} ({name})' for name, n in lengths.items()])}."

    def _caveats(self) -> Iterator[str]:
        is_training = self._runs[0].training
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
            fix = "; make the training depend on the seed" if is_training else ""
            yield (
                f"All seeds of {listing([*dict.fromkeys(same)])} end with the same value, so the "
                f"noise is unknown{fix}."
            )
        relapsed = [
            *dict.fromkeys(standing.strategy for standing in self if self._has_relapsed(standing))
        ]
        if relapsed and not self._is_of_whole_runs:
            yield f"At the target for a while, but not at the end: {listing(relapsed)}."
        if not any(standing.time > 0.0 for standing in self):
            yield "No time elapsed; give the simulation a network and a compute model."
        yield from compare_with_control(self)
        yield from self._tuning.describe_edges()

    def _edges(self, standing: Standing) -> list[str]:
        names = self._tuning.list_edges(standing.runs)
        return [f"{name}={standing.settings[name]}" for name in names]

    # -- output ------------------------------------------------------------------------------------

    def _summarize(self) -> str:
        """Return the answer for a terminal: verdict, short table, bandwidth and next step."""
        return _tables.summarize(self)

    def __repr__(self) -> str:
        return "\n".join([*_tables.format_text(self), "", *map(bullet, self.notes)]).rstrip()

    @display
    def _repr_html_(self) -> str:
        return self._html()

    def _html(self) -> str:
        notes = "".join(f"<li>{escape(note)}</li>" for note in self.notes)
        return f"{_tables.format_html(self)}<ul>{notes}</ul>"

    def to_records(self) -> list[dict[str, Any]]:
        """Return one dict per standing, with medians and the range of the final values."""
        swept = dict.fromkeys((name for standing in self for name in standing.settings), math.nan)
        names = ("time_to_target", "steps_to_target", "level", "speedup", "time_verdict", "final")
        return [
            {
                **{name: getattr(standing, name) for name in ("strategy", *KEYS[1:])},
                **standing.runs[0].across,
                **swept,
                **standing.settings,
                **{name: getattr(standing, name) for name in names},
                "final_min": min(select_finite(standing.finals), default=math.nan),
                "final_max": max(select_finite(standing.finals), default=math.nan),
                **{k: getattr(standing, k) for k in ("final_verdict", "time", "bytes", "exposed")},
                **{
                    k: getattr(standing, k)
                    for k in ("difference", "uncertainty", "quality", "length")
                },
            }
            for standing in self
        ]

    def to_pandas(self) -> pd.DataFrame:
        """Return :meth:`to_records` as a table.

        Raises:
            MissingDependencyError: pandas is not installed.
        """
        pandas = require("pandas", extra="plot", purpose="Ranking.to_pandas")
        table: pd.DataFrame = pandas.DataFrame(self.to_records())
        return table


def check_margin(margin: Any) -> float:
    """Return a margin that is a finite number, at least 0."""
    if (
        isinstance(margin, bool)
        or not isinstance(margin, Real)
        or not 0 <= float(margin) < math.inf
    ):
        raise ArgumentError(
            f"margin={margin!r} (--margin) must be by how much a strategy may end worse, in the "
            "metric's units, such as 0.01"
        )
    return float(margin)


def bullet(note: str) -> str:
    """Return a note as an item of a list in a terminal."""
    return textwrap.fill(f"- {note}", _tables.WIDTH, subsequent_indent="  ", break_long_words=False)


def _logs(times: Sequence[float]) -> list[float]:
    return [math.log(time) for time in times if time > 0.0]


def _median(values: Sequence[float]) -> float:
    return median(select_finite(values) or [math.nan])
