"""The default metrics of a solve, computed for blocks of records.

On a small problem, the calls of NumPy that measure one record cost more than a step. A block takes
the same number of calls, and gives each record bitwise the values that it would have alone.
Distances are measured while the iterates are in the cache. Only their means wait for the objective,
so that one pass over the data serves several records.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, final

import numpy as np

from dectool._solve.arguments._among import Judged
from dectool._solve.records._iterate_rows import Rows
from dectool._utils._types import Array
from dectool.metrics import _has_own_gap, _measure_means, _measure_spread
from dectool.problems import Problem
from dectool.problems._overrides import gap_of
from dectool.problems.objectives._data_problem import DataProblem
from dectool.problems.objectives._tiles import TILE

Columns = dict[str, Array]

_ELEMENTS = 1 << 15
"""Elements of the largest array of a block, which then stays in the processor's cache."""
_RECORDS = 256
"""Records in a block, beyond which there is nothing to gain."""
_OF_MEANS = ("objective", "gap", "grad_norm", "accuracy")
_BOUNDED = ("gap", "grad_norm")
_get_ndim = operator.attrgetter("ndim")
_ROUNDING = 1e-11
"""Generous relative error of an objective."""
_NOBODY = dict.fromkeys(("consensus_error", "distance", "worst_distance", "change"), math.nan)
_NOBODY |= {"worst_rank": -1}


@final
class Meter:
    """Measures consecutive iterates, at the latest when their values are asked for.

    Args:
        judged: The ranks to measure, and their problem.
        optimum: Whether to measure against the optimum.
        call: Calls a function that runs the user's code, and returns its result.
        previous: The iterates of the record before the first, (n, dim), if there is one.
        defers: Whether the problem stays the same, so that it may be evaluated later.
    """

    def __init__(
        self,
        evaluated: Judged,
        optimum: bool,
        call: Callable[..., Any],
        previous: Any = None,
        *,
        defers: bool = True,
    ) -> None:
        problem = evaluated.problem
        self._judged = evaluated
        self._optimum = optimum
        self._call = call if problem._has_own_code else None
        defers = defers and problem._takes_batches
        self._most_means = _count_means(problem) if defers else 1
        cached = min(_RECORDS, _ELEMENTS // max(1, problem.size * problem.dim))
        self._most_iterates = max(1, cached) if defers else 1
        self._slope_at_optimum: float | None = None
        # Each stage changes these only after its work, and without a call in between, at which
        # Python would raise an interrupt. An interrupted stage can therefore be repeated.
        self._previous = previous
        self._iterates: list[Any] = []
        self._means: list[Array] = []
        self._spreads: list[Columns] = []
        self._values: list[Columns] = []

    def add(self, X: Any, evaluated: Judged) -> None:
        """Queue the iterates, an array (n, dim) or `Rows`; they must not change afterwards."""
        if evaluated is not self._judged:
            self._flush()
            self._judged = evaluated
            self._slope_at_optimum = None
        self._iterates.append(X)
        if len(self._iterates) >= self._most_iterates:
            self._measure_iterates()
            self._measure_means(self._most_means)

    def extend(self, X: Array, *, at_once: bool) -> Columns:
        """Measure the iterates of several records, (records, n, dim); the caller may reuse them.

        If every call is ``at_once``, each returns the metrics of its records.
        """
        first = len(self._values)
        self._measure_block(X, X[-1].copy())
        self._measure_means(1 if at_once else self._most_means)
        return join_columns(self._values[first:]) | self._spreads[-1] if at_once else {}

    def add_measured(self, values: Mapping[str, float]) -> None:
        """Add a record that has been measured elsewhere."""
        self._flush()
        columns = {name: np.array([value]) for name, value in values.items()}
        self._values.append({name: columns.pop(name) for name in _OF_MEANS if name in values})
        self._spreads.append(columns)

    def add_unjudged(self, X: Array, alive: int) -> None:
        """Add a record at which no model can be evaluated."""
        values = dict.fromkeys(("objective", "gap", "grad_norm"), math.nan)
        self.add_measured(_NOBODY | values | {"alive": alive})
        self._previous = X

    def complete(self) -> Columns:
        """Return the metrics of all records."""
        self._flush()
        self._spreads = [join_columns(self._spreads)]
        self._values = [join_columns(self._values)]
        return self._values[0] | self._spreads[0]

    def complete_last(self) -> dict[str, float]:
        """Return the metrics of the latest record."""
        self._flush()
        columns = self._values[-1] | self._spreads[-1]
        return {name: column.item(-1) for name, column in columns.items()}

    def truncate(self, count: int, last: Array | None) -> None:
        """Keep the first ``count`` records, the last of which has the iterates ``last``."""
        self.complete()
        for parts in (self._spreads, self._values):
            parts[0] = {name: column[:count] for name, column in parts[0].items()}
        self._previous = last

    def exceeds(self, name: str, limit: float, X: Any, before: Array | None) -> bool:
        """Return whether a metric is surely above a limit, if that is cheaper to tell than all."""
        if not (self._iterates or self._means) or isinstance(X, Rows):  # already measured
            return False
        problem = self._judged.problem
        X = np.asarray(self._judged.models(X), np.float64)
        if name == "distance":
            away = X - np.reshape(problem.optimum, -1)
        elif name == "consensus_error":
            away = X - _average_ranks(X)
        elif name == "change" and before is not None:
            away = X - self._judged.models(before)
        elif name == "gap" and self._call is None and _has_own_gap(problem):
            mean = _average_ranks(X)[None, None]
            gap = problem._gap(mean) if self._most_means > 1 else gap_of(problem, mean)
            return gap is not None and bool(gap.item() > limit)
        elif name in _BOUNDED and self._optimum and self._most_means > 1 and problem._takes_tiles:
            return self._bound_below(name, _average_ranks(X)) > limit
        else:
            return False
        # This sum has another order than that of the record.
        return math.sqrt(np.vdot(away, away)) > limit * (1.0 + 1e-9)

    def _bound_below(self, name: str, mean: Array) -> float:
        """Return a lower bound on a metric of a convex linear model, without a pass over its data.

        At a distance r from a point z, f - f(z) ≥ l2 r²/2 - ‖∇f(z)‖ r, and ‖∇f‖ ≥ (f - f(z)) / r.
        The optimum is only nearly exact, so its gradient counts.
        """
        problem = self._judged.problem
        if not (isinstance(problem, DataProblem) and problem.l2):
            return -math.inf
        if self._slope_at_optimum is None:
            self._slope_at_optimum = float(np.linalg.norm(problem.gradient(problem.optimum)))
        distance = float(np.linalg.norm(mean - np.reshape(problem.optimum, -1)))
        exact = (0.5 * problem.l2 * distance - self._slope_at_optimum) * distance
        gap = (1.0 - _ROUNDING) * exact - _ROUNDING * abs(problem.optimal_value)
        if not gap > 0.0:
            return -math.inf
        return gap / distance if name == "grad_norm" else gap

    def _flush(self) -> None:
        self._measure_iterates()
        self._measure_means(1)

    def _measure_iterates(self) -> None:
        if not (waiting := self._iterates):
            return
        X = waiting[0]
        if not isinstance(X, Rows):
            X = np.array(waiting, np.float64) if len(waiting) > 1 else X[None]
        self._measure_block(X, waiting[-1])

    def _measure_block(self, X: Any, last: Any) -> None:
        problem, mask, rank = self._judged
        measure = _measure_rows if isinstance(X, Rows) else _measure_array
        ranks = None if mask is None else np.flatnonzero(mask)
        of_all = {}
        if rank is not None:
            spread = measure(X, ranks, None, None)[1]
            of_all = {name: spread[name] for name in ("consensus_error", "alive")}
            ranks = np.array([rank])
        optimum = np.asarray(problem.optimum, np.float64) if self._optimum else None
        means, columns = measure(X, ranks, self._previous, optimum)
        if ranks is not None:
            columns["worst_rank"] = ranks[columns["worst_rank"]]
        self._spreads += [columns | of_all]
        self._means += [means]
        self._iterates = []
        self._previous = last

    def _measure_means(self, least: int) -> None:
        """Evaluate the problem at the waiting means, as long as there are ``least`` of them."""
        while sum(map(len, self._means)) >= least:
            waiting = np.concatenate(self._means) if len(self._means) > 1 else self._means[0]
            means = waiting[: self._most_means]
            measure = partial(_measure_means, self._judged.problem, means, optimum=self._optimum)
            columns = measure() if self._call is None else self._call(measure)
            self._means = [waiting[self._most_means :]] if len(waiting) > len(means) else []
            self._values += [columns]


def _measure_array(X: Any, ranks: Any, previous: Any, optimum: Any) -> tuple[Array, Columns]:
    """Return the means and the distances of some ranks, or of all, in a block (records, n, dim)."""
    # NumPy widens these without a copy, in chunks that would reorder the sum of one column.
    is_single = X.dtype == np.float32 and X.shape[2] > 1
    X = np.ascontiguousarray(X, None if is_single else np.float64)
    if ranks is not None:
        X = X.take(ranks, axis=1)
        if previous is not None:  # a rank that has restarted since then has not moved
            previous = np.where(np.isnan(previous[ranks]), X[0], previous[ranks])
    return _measure_spread(X, previous, optimum, widens=is_single)


def _measure_rows(X: Any, ranks: Any, previous: Any, optimum: Any) -> tuple[Array, Columns]:
    """Do :func:`_measure_array` for the `Rows` of one record."""
    assert optimum is None
    rows: Rows = X if ranks is None else X[ranks]
    if ranks is not None and previous is not None:
        pairs = zip(rows, previous[ranks], strict=True)
        previous = Rows(row if np.isnan(old[0]) else old for row, old in pairs)
    return rows.measure_spread(previous)


def join_columns(parts: list[Columns]) -> Columns:
    """Return consecutive records as one table; a column is NaN in the parts that lack it."""
    lengths = [len(next(iter(part.values()), ())) for part in parts]
    filled = [(part, length) for part, length in zip(parts, lengths, strict=True) if length]
    table = {}
    for name in dict.fromkeys(name for part, _ in filled for name in part):
        pieces = [part[name] if name in part else np.full(k, math.nan) for part, k in filled]
        if (array := max(pieces, key=_get_ndim)).ndim > 1:  # the others have NaN in its place
            pieces = [
                piece
                if piece.ndim > 1
                else np.full_like(array, math.nan, shape=(len(piece), *array.shape[1:]))
                for piece in pieces
            ]
        table[name] = np.concatenate(pieces)
    return table


def _average_ranks(X: Array) -> Array:
    mean: Array = np.add.reduce(np.ascontiguousarray(X)) / len(X)
    return mean


def _count_means(problem: Problem) -> int:
    """Return the number of points to evaluate at once; an objective has a score per sample."""
    samples = problem.smooth._shard_sizes
    scores = 0 if samples is None else int(samples.max()) * math.prod(problem.shape[1:])
    if problem._has_own_code:  # it divides the work itself, but an interrupt waits for all of it
        scores //= _RECORDS // 2
    count = min(_RECORDS, _ELEMENTS // (problem.size * max(problem.dim, scores, 1)))
    if not problem._takes_tiles:
        return max(1, count)
    # Several tiles share the data while they are in the cache, but an interrupt waits for them.
    is_large = problem.size * scores * problem.dim > 1 << 24
    return max(1 if is_large else 4, count // TILE) * TILE
