"""The times of a study's runs on faster and slower links, and where the winner changes.

A *factor* divides the bandwidth of a run's network. The run is timed again from its log when a time
is first needed. A saved comparison has no logs, but keeps the times that were computed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool._utils._text import digits
from dectool.comparison import _run
from dectool.comparison._run import Run

if TYPE_CHECKING:
    from dectool.comparison.verdict._ranking import Ranking, Standing

FACTORS = (1e-3, 1e-2, 0.1, 0.3, 1.0, 3.0, 10.0, 100.0, 1e3)
"""Factors at which a report draws the speedup; a change of the winner is sought within them."""

_PRECISION = 1e-4
"""Relative error of the factor at which the winner changes."""

_MOST_ITERATIONS = 40

LIBRARY_CLOCK = "an installed library reads the clock"
"""A doubt for which a study trains again on each network, but that is too weak for a verdict."""


class Speedups(NamedTuple):
    """The speedups on one network, with other bandwidths.

    Attributes:
        baseline: Name of the baseline.
        rate: The network's bandwidth [byte/s], if it has only one.
        curves: By strategy, its speedup at each factor; empty without a log, or if it does worse.
        doubt: Why new runs might differ, or nothing.
    """

    baseline: str
    rate: float | None
    curves: Mapping[str, Mapping[float, float]]
    doubt: str


class NoLogError(Exception):
    """A run cannot be timed at another bandwidth."""


@final
class Bandwidths:
    """The runs of a comparison that can be timed at other bandwidths.

    Attributes:
        jobs: By run, a function of a factor that returns the column "time" [s].
        rates: By network, its bandwidth [byte/s], if it has only one.
        doubts: By run, why a new run might not have the times of its log.
        times: By run, factor and record, the times that have been computed [s].
    """

    def __init__(self, jobs: Any = (), rates: Any = (), doubts: Any = (), times: Any = ()) -> None:
        self.jobs: dict[str, Callable[[float], Any]] = dict(jobs)
        self.rates: dict[str, float | None] = dict(rates)
        self.doubts: dict[str, str] = dict(doubts)
        self.times: dict[str, float] = dict(times)

    def add(self, run: Run, job: Callable[[float], Any], doubt: str) -> None:
        """Add a run."""
        self.jobs[_name(run)] = job
        if doubt and not doubt.startswith(LIBRARY_CLOCK):
            self.doubts[_name(run)] = doubt

    def __or__(self, other: Bandwidths) -> Bandwidths:
        return Bandwidths(**{name: vars(other)[name] | own for name, own in vars(self).items()})

    def to_json(self) -> dict[str, Any]:
        """Return what a saved comparison keeps."""
        return {"rates": self.rates, "doubts": self.doubts, "times": self.times}

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> Bandwidths:
        """Return the times that :meth:`to_json` has kept."""
        return cls(**{name: content.get(name, {}) for name in ("rates", "doubts", "times")})

    def find_doubt(self, standings: Sequence[Standing]) -> str:
        """Return the first doubt about the runs of some standings, or nothing."""
        doubts = (self.doubts.get(_name(run)) for standing in standings for run in standing.runs)
        return next(filter(None, doubts), "")

    def find_time(self, ranking: Ranking, standing: Standing, factor: float) -> float:
        """Return a standing's median time [s] at a factor: to the target if given, else in all.

        Raises:
            NoLogError: One of its runs cannot be timed again.
        """
        if factor == 1.0:
            return ranking._find_time(standing)
        return median(self._time_run(ranking, run, factor) for run in standing.runs)

    def _time_run(self, ranking: Ranking, run: Run, factor: float) -> float:
        first = _run.first_reaching(run, ranking.metric, ranking.target, ranking._sign)
        if ranking._own_target and run.records is not None:
            first = {name: run.records[name][-1] for name in ("step", "time")}
        if first is None or run.records is None:
            return math.inf
        is_first = (run.records["step"] == first["step"]) & (run.records["time"] == first["time"])
        record = int(np.argmax(is_first))
        if (key := f"{_name(run)} {factor!r} {record}") not in self.times:
            if _name(run) not in self.jobs:
                raise NoLogError
            self.times[key] = float(self.jobs[_name(run)](factor)[record])
        return self.times[key]

    def find_crossing(self, ranking: Ranking, ours: Standing, theirs: Standing) -> float | None:
        """Return a factor at which two standings are equally fast, if the winner differs at an end.

        Raises:
            NoLogError: One of their runs cannot be timed again.
        """

        def lead(factor: float) -> float:
            times = (self.find_time(ranking, standing, factor) for standing in (ours, theirs))
            return next(times) - next(times)

        here = lead(1.0)
        ends = [end for end in (FACTORS[0], FACTORS[-1]) if (lead(end) < 0.0) != (here < 0.0)]
        roots = [_find_root(lead, *sorted((1.0, end))) for end in ends if lead(end) != 0.0]
        return min(roots, key=lambda root: abs(math.log(root)), default=None)

    def list_speedups(self, ranking: Ranking, ours: Standing, base: Standing) -> dict[float, float]:
        """Return a standing's speedup at each of :data:`FACTORS`.

        Raises:
            NoLogError: One of the runs cannot be timed again.
        """
        time = partial(self.find_time, ranking)
        return {f: time(base, f) / seconds for f in FACTORS if (seconds := time(ours, f)) > 0.0}

    def describe(self, network: str, factor: float) -> str:
        """Return the links beyond a factor in words, as "links above 120 Mbit/s"."""
        if (rate := self.rates.get(network)) is None:
            speed = "slow" if factor > 1 else "fast"
            return f"links over {digits(float(f'{max(factor, 1 / factor):.3g}'))} times as {speed}"
        return f"links {'below' if factor > 1 else 'above'} {format_bits(rate / factor, 3)}"


def state_assumption(doubt: str) -> str:
    """Return what times from a log assume, given a doubt about them."""
    return f"assuming that the runs stay the same, although {doubt}"


def format_bits(rate: float, precision: int) -> str:
    """Return a bandwidth [byte/s] in Mbit/s or Gbit/s, with some significant digits."""
    unit, scale = ("Gbit/s", 1e9) if 8 * rate >= 1e9 else ("Mbit/s", 1e6)
    return f"{digits(float(f'{8 * rate / scale:.{precision}g}'))} {unit}"


def _name(run: Run) -> str:
    length = [] if run.length is None else [f"length {run.length}"]
    return ", ".join([*run.key, str(run.seed), *length])


def _find_root(function: Callable[[float], float], low: float, high: float) -> float:
    """Return where a function changes its sign, in few evaluations if it is piecewise linear.

    This is the Illinois variant of regula falsi; SciPy's solvers take longer to import.

    Example:
        >>> round(_find_root(lambda x: max(x - 5.0, 1.0) - 3.0, 1.0, 1000.0), 6)
        8.0
    """
    kept = low
    at_kept = function(low)
    latest = high
    at_latest = function(high)
    negligible = 1e-9 * min(abs(at_kept), abs(at_latest))
    for _ in range(_MOST_ITERATIONS):
        if abs(at_latest) <= negligible or abs(latest - kept) <= _PRECISION * latest:
            break
        guess = (kept * at_latest - latest * at_kept) / (at_latest - at_kept)
        if ((value := function(guess)) < 0.0) == (at_latest < 0.0):
            at_kept /= 2
        else:
            kept = latest
            at_kept = at_latest
        latest = guess
        at_latest = value
    return latest
