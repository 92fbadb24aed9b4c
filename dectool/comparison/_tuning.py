"""The rule that picks a method's best setting, for every figure and table.

An algorithm's best setting has the lowest cost to the target, and the best final value only if no
setting gets there. A training strategy's has the best final value.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple, final

import numpy as np

from dectool._history_columns import ALIASES, COSTS, KNOWN, read_error, select_numbers
from dectool._utils._grouping import group_by
from dectool._utils._text import listing, nearest
from dectool._utils._warnings import advise
from dectool.comparison import _run
from dectool.comparison._quality import list_finals, names_direction
from dectool.comparison._run import Run
from dectool.comparison._significance import select_finite
from dectool.errors import ArgumentError

TOLERANCE = {"gap": 1e-6, "consensus_error": 1e-3}
"""When a run of ``compare`` has converged by default; the gap is about the square of a distance."""
OWN_TOLERANCE = {"distance": 1e-3}
"""The same, if the distance is the user's."""

_ROUNDING = "a level above rounding error"
_ERRORS = ("distance", "worst_distance", "gap", "grad_norm", "consensus_error", "change")
"""Metrics that an exact method brings to zero."""


class Target(NamedTuple):
    """What the runs of one column of a table are to reach.

    Attributes:
        limits: The value that each of some metrics must have reached; empty if there is no target.
        sign: 1 if the limits are upper bounds, -1 for lower ones.
        cost: The column by which settings are compared.
        origin: Where the limits come from, in words; empty if the user has passed them.
    """

    limits: Mapping[str, float]
    sign: int
    cost: str
    origin: str = ""

    def __str__(self) -> str:
        limits = self.limits.items()
        return " and ".join(f"{_run.spell(name)} {limit:.4g}" for name, limit in limits)

    @property
    def is_requested(self) -> bool:
        """Whether the user has set it, as a target, a tolerance or ``stop``."""
        return bool(self.limits) and self.origin != _ROUNDING

    @property
    def unit(self) -> str:
        """What the cost counts, in words."""
        return COSTS.get(self.cost, _run.spell(self.cost))

    def find_cost(self, run: Run, column: str | None = None) -> float:
        """Return a column of :meth:`find_record`; infinite if there is none."""
        return (self.find_record(run) or {}).get(column or self.cost, math.inf)

    def find_record(self, run: Run) -> dict[str, float] | None:
        """Return the first record on target, if the run ends there too."""
        records = run.records or {}
        if run.status == "diverged" or not self.limits or self.limits.keys() - records.keys():
            return None
        values = self.sign * np.array([read_error(records, name) for name in self.limits], float).T
        logged = np.flatnonzero(~np.isnan(values).any(axis=1))
        bounds = self.sign * np.array([*self.limits.values()])
        hits = np.asarray((values[logged] <= bounds).all(axis=1))
        if len(hits) > 1:  # ranks that start at one point agree without having done anything
            hits[0] &= hits[1]
        if not hits[-1:].any():
            return None
        first = logged[hits.argmax()]
        return {
            name: np.asarray(column)[first].item()
            for name, column in select_numbers(records).items()
        }


@final
class Tuning:
    """The best setting of each method in each column.

    Args:
        runs: All runs.
        metric: The column that is judged.
        sign: 1 if lower values are better, else -1.
        about: The metadata of their comparison.
        target: The value to reach; default: ``stop`` or the tolerance, or else a level above
            rounding error.
        cost: A column; default: time, if it passes in all runs, or else steps.

    Attributes:
        best: The runs of each best setting, one per seed.
    """

    def __init__(
        self,
        runs: Sequence[Run],
        metric: str,
        sign: int,
        about: Mapping[str, Any] | None = None,
        target: float | None = None,
        cost: str | None = None,
    ) -> None:
        self.metric = metric
        self.sign = sign
        self._about = about or {}
        self._runs = runs
        dtypes = [
            self._about.get("dtype"),
            *(x.dtype for x in map(_run.peek_x, runs) if x is not None),
        ]
        self._resolution = 1e-4 if "float32" in map(str, dtypes) else 1e-10
        columns = group_by(runs, lambda run: tuple(run.across.items()))
        self._targets = {
            across: self._find_target([run for run in column if run.records], target, cost)
            for across, column in columns.items()
        }
        self._cells = group_by(runs, _run.get_cell)
        self.best = [self.choose(cell) for cell in self._cells.values()]

    def get_target(self, run: Run) -> Target:
        """Return the target of a run."""
        target = self._targets[tuple(run.across.items())]
        if target.cost:
            return target
        # Time may pass on only some of a comparison's networks.
        cell = [other for other in self._cells[_run.get_cell(run)] if _run.final(other, "step") > 0]
        is_timed = cell and all(map(self.is_timed, cell))
        return target._replace(cost="time" if is_timed else "step")

    def is_timed(self, run: Run) -> bool:
        """Return whether time passes in a run, other than for the detection of failures."""
        is_untimed = [run.network, run.compute] in self._about.get("untimed", ())
        return not is_untimed and _run.final(run, "time") > 0.0

    @property
    def has_choice(self) -> bool:
        """Whether any method has, or had, several settings."""
        count = len({run.key for run in self._runs})
        return count > len(self.best) or bool(self._about.get("tuning", {}).get("notes"))

    # -- the target ------------------------------------------------------------------------------

    def _find_target(self, runs: Sequence[Run], given: float | None, cost: str | None) -> Target:
        metric = self.metric
        cost = "" if cost is None else _check_cost(cost, runs)
        if not runs or runs[0].training:
            return Target({}, self.sign, cost)
        if given is not None:
            return Target({metric: float(given)}, self.sign, cost)
        stop: dict[str, float] = {}
        for run in runs:  # the loosest, since no run goes on after its own
            for name, limit in (run.stop or {}).items():
                stop[name] = max(limit, stop.get(name, limit))
        tolerance = self._about.get("tolerance", {})
        usual = OWN_TOLERANCE if "distance" in self._about.get("replaced", ()) else TOLERANCE
        is_own = metric in tolerance and tolerance != usual
        if is_own and tolerance[metric] > stop.get(metric, -math.inf):
            return Target({metric: tolerance[metric]}, self.sign, cost, "the tolerance")
        if stop:
            return Target(stop, 1, cost, "from stop")
        level = self.find_rounding_level(runs)
        inferred = _infer_stop(runs, metric, cost)
        if inferred is not None and not inferred.limits.get(metric, math.inf) < level:
            return inferred
        return Target({metric: level} if level > 0.0 else {}, 1, cost, _ROUNDING)

    def find_rounding_level(self, runs: Sequence[Run]) -> float:
        """Return the power of ten below which an error may be due to rounding; NaN if unknown."""
        if self.metric not in _ERRORS or self.sign < 0:
            return math.nan
        level = self._resolution * self._find_scale(runs, 0.0)
        if self.metric == "gap":  # a difference of two objectives
            sizes = np.abs(select_finite(list_finals(runs, "objective")))
            level = max(level, 1e-14 * min(sizes, default=0.0))
        return float(f"1e{math.ceil(math.log10(level))}") if level > 0.0 else math.nan

    def _find_scale(self, runs: Sequence[Run], end: float) -> float:
        """Return how far from ``end`` the metric starts, in the median over the runs."""
        starts: list[float] = []
        for run in runs:
            values = np.abs(_run.curve(run, self.metric)[self.metric][:2] - end)
            # The consensus error of equal initial points is zero, up to rounding.
            starts += select_finite(values[values > 1e-12 * values.max(initial=0.0)].tolist())[:1]
        return float(np.median(starts)) if starts else 0.0

    # -- the choice ------------------------------------------------------------------------------

    def choose(self, cell: Sequence[Run]) -> list[Run]:
        """Return the best setting among some runs of one method in one column."""
        groups = list(group_by(cell, lambda run: run.key).values())
        if len(groups) == 1:
            return groups[0]
        target = self.get_target(cell[0])
        scores = [(self._count_lost(group), *_score_costs(group, target)) for group in groups]
        groups = [g for g, score in zip(groups, scores, strict=True) if score == min(scores)]
        best = min(groups, key=self._average_finals)
        if cell[0].training or self._count_lost(best):
            return best
        # Settings that end at the same value differ only by rounding, so the first there is best.
        ends = {}
        for run in best:
            end = self._read_final(run)
            slack = self._resolution * self._find_scale([run], end) + 1e-14 * abs(end)
            ends[run.seed] = Target({self.metric: end + self.sign * slack}, self.sign, target.cost)

        def sum_costs(group: Sequence[Run]) -> float:
            return sum(ends[r.seed].find_cost(r) if r.seed in ends else math.inf for r in group)

        return min([best, *(group for group in groups if len(group) == len(best))], key=sum_costs)

    def list_leading(self, count: int) -> Iterator[list[Run]]:
        """Yield the ``count`` best settings of each method in each column, the best first."""
        for cell in self._cells.values():
            left = group_by(cell, lambda run: run.key)
            for _ in range(min(count, len(left))):
                yield left.pop(self.choose([run for runs in left.values() for run in runs])[0].key)

    def _count_lost(self, group: Sequence[Run]) -> float:
        """Return the fraction of the runs that have diverged or failed."""
        return 1 - len(select_finite(list_finals(group, self.metric))) / len(group)

    def _average_finals(self, group: Sequence[Run]) -> float:
        finals = select_finite([self._read_final(run) for run in group if run.status != "diverged"])
        return self.sign * sum(finals) / max(1, len(finals))

    def _read_final(self, run: Run) -> float:
        """Return the final value of the metric, as it is compared with a target."""
        last = {name: _run.final(run, name) for name in (self.metric, "objective")}
        return last[self.metric] if run.training else float(read_error(last, self.metric))

    def reaches(self, group: Sequence[Run]) -> bool:
        """Return whether most seeds of a setting reach the target."""
        return self.average_cost(group) < math.inf

    def average_cost(self, group: Sequence[Run]) -> float:
        """Return the mean cost of a setting to its target; infinite unless most seeds reach it."""
        return _score_costs(group, self.get_target(group[0]))[1]

    # -- notes -----------------------------------------------------------------------------------

    def list_edges(self, group: Sequence[Run]) -> list[str]:
        """Return the names of a setting's values that are the smallest or largest of their grid."""
        first = group[0]
        if "tuning" in self._about:
            return list(self._about["tuning"]["edges"].get(", ".join(first.key), ()))
        edges = []
        for name, value in first.settings.items():
            tried = {run.settings.get(name, value) for run in self._cells[_run.get_cell(first)]}
            are_numbers = len(tried) > 1 and all(type(other) in (int, float) for other in tried)
            if are_numbers and self._count_lost(group) < 1 and value in (min(tried), max(tried)):
                edges.append(name)
        return edges

    def describe_rule(self) -> Iterator[str]:
        """Yield the sentences that say how the settings of algorithms were chosen."""
        if "tuning" in self._about:
            yield from self._about["tuning"]["notes"]
            return
        if not self.has_choice or self._runs[0].training:
            return
        if unused := self._list_unused():
            yield (
                f"Your metrics play no part in the choice; pass one, as in table({unused[0]!r}), "
                "or name it 'distance'."
            )
        best_final = f"the {'lowest' if self.sign > 0 else 'highest'} final "
        best_final += _run.spell(self.metric)
        targets = [self.get_target(group[0]) for group in self.best if group[0].records]
        if not (targets := [target for target in targets if target.limits]):
            yield f"The best setting has {best_final}; pass target= to choose the fastest instead."
            return
        costs = " or ".join(dict.fromkeys(target.unit for target in targets))
        goals = [*dict.fromkeys(map(str, targets))]
        goal = " or ".join(goals)
        if len(goals) > 1:
            goal += ", by column"
        origin = targets[0].origin and f" ({targets[0].origin})"
        yield (
            f"The best setting needs the fewest {costs} to {goal}{origin}. If none gets there, it "
            f"has {best_final}."
        )
        if missed := [_name(group[0]) for group in self.best if not self.reaches(group)]:
            names = listing([*dict.fromkeys(missed)], most=8)
            yield (
                f"Chosen by the final value: {'all' if len(missed) == len(self.best) else names}. "
                "target= sets another target."
            )

    def _list_unused(self) -> list[str]:
        """Return the user's metrics, if settings are chosen and none of them plays a part."""
        added = (name for name in _run.list_columns(self._runs) if name not in KNOWN)
        own = [name for name in (*self._about.get("replaced", ()), *added) if name not in COSTS]
        used = {name for goal in self._targets.values() for name in (*goal.limits, goal.cost)}
        is_chosen = self.has_choice and "tuning" not in self._about and not self._runs[0].training
        return own if is_chosen and {*own}.isdisjoint([self.metric, *used]) else []

    def check_agreement(self) -> None:
        """Raise if the consensus error would choose settings, but the user has other metrics."""
        if self.metric != "consensus_error" or not self.has_choice or "tuning" in self._about:
            return
        missed = (self.get_target(g[0]) for g in self.best if g[0].records and not self.reaches(g))
        unreached = [name for target in missed for name in target.limits if name not in KNOWN]
        if unused := self._list_unused() or unreached:
            raise ArgumentError(
                "the runs have no problem, so the best setting would be the one whose ranks agree "
                f"best, whatever they agree on; choose the metric with best({unused[0]!r}) or "
                "best('consensus_error'), pass it to table or plot, or name yours 'distance'"
            )

    def describe_limits(self) -> Iterator[str]:
        """Yield what else a reader of a table must know: early stops, and the runs' warnings."""
        cut = (
            group
            for group in self.best
            if any(run.stop and run.status == "stopped" for run in group)
        )
        if any(not self.get_target(group[0]).origin and not self.reaches(group) for group in cut):
            yield "stop has ended runs before the target, which they may have reached later."
        yield from self._about.get("assumptions", ())

    def check_direction(self) -> None:
        """Raise if the runs contradict the assumed direction of a user's metric.

        If its name states the direction, as with a loss that rises, that only causes advice.
        """
        runs = [run for run in self._runs if run.status != "diverged" and not run.training]
        curves = [_run.curve(run, self.metric)[self.metric] for run in runs]
        has_target = any(self.metric in target.limits for target in self._targets.values())
        is_chosen = len({run.key for run in self._runs}) > len(self.best)
        if self.metric in KNOWN or not (has_target or is_chosen):
            return
        # A disagreement between ranks starts at zero, and can only rise.
        moves = [c[-1] - c[0] for c in curves if len(c) and (has_target or abs(c[0]) > 1e-12)]
        if 2 * sum(self.sign * move > 0.0 for move in moves) > len(curves):
            better, move = ("lower", "raise") if self.sign > 0 else ("higher", "lower")
            text = (
                f"{better} {self.metric} counts as better, but most runs {move} it; pass "
                "maximize=True or maximize=False"
            )
            if not names_direction(self.metric):
                raise ArgumentError(text)
            advise(text)

    def describe_edges(self) -> Iterator[str]:
        """Yield a sentence if any best value is at the edge of its grid."""
        edges = [
            _name(group[0], f"{name}={group[0].settings[name]}")
            for group in self.best
            for name in self.list_edges(group)
        ]
        if edges:
            listed = listing([*dict.fromkeys(edges)])
            yield f"The best value is at an end of the sweep, so a better may lie beyond: {listed}."


def _name(run: Run, *more: str) -> str:
    values = ", ".join([*(f"{name}={value}" for name, value in run.across.items()), *more])
    return f"{run.algorithm} ({values})" if values else run.algorithm


def _score_costs(group: Sequence[Run], target: Target) -> tuple[float, float]:
    """Return the fraction of the seeds that miss a target, and the mean cost of the others."""
    costs = select_finite([target.find_cost(run) for run in group])
    if 2 * len(costs) <= len(group):
        return 1.0, math.inf
    return 1 - len(costs) / len(group), fmean(costs)


def _check_cost(cost: str, runs: Sequence[Run]) -> str:
    recorded = _run.list_columns(runs)
    column = cost if cost in recorded else ALIASES.get(cost, cost)
    known = [*COSTS, *ALIASES, *recorded]
    if runs and column not in known:
        raise ArgumentError(f"cost={cost!r} is unknown; {nearest(cost, {*known})}")
    totals = [_run.final(run, column) for run in runs]
    if runs and (any(map(math.isnan, totals)) or not any(totals)):
        fix = "pass network= or compute= to solve" if column == "time" else "use cost='step'"
        raise ArgumentError(f"cost={cost!r}, but the runs have not counted it; {fix}")
    return column


def _infer_stop(runs: Sequence[Run], metric: str, cost: str) -> Target | None:
    """Return the threshold at which a function ``stop`` has ended several settings, if any.

    Such runs end beyond every value at which a run went on. Those that end on a budget do not.
    """
    stopped = [run for run in runs if run.status == "stopped"]
    best: tuple[int, Target | None] = (1, None)
    for name in dict.fromkeys([metric, *_run.list_columns(stopped)]):
        if name in (*COSTS, *ALIASES, cost) or not stopped:
            continue
        for sign in (1,) if name in (*_ERRORS, "objective") else (1, -1):
            curves = (sign * _run.curve(run, name)[name][:-1] for run in runs)
            floor = min(np.min(curve.astype(float), initial=math.inf) for curve in curves)
            beyond = [run for run in stopped if sign * _run.final(run, name) < floor]
            if len({run.key for run in beyond}) > 1 and len(beyond) > best[0]:
                limit = sign * max(sign * _run.final(run, name) for run in beyond)
                best = len(beyond), Target({name: limit}, sign, cost, "where stop has ended runs")
    return best[1]
