"""The default metrics of a solve, computed for many records at once.

On a small problem, the calls of NumPy that measure one record cost more than a step. A batch of
records takes the same number of calls, and gives each record the values that it would have alone.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, final

import numpy as np

from dectool._experiments.solving._among import Judged
from dectool.metrics import AGAINST_OPTIMUM, _measure_batch
from dectool.problems import Problem

_Array = np.ndarray[Any, Any]

_MEASURED = ("objective", "consensus_error", "change", *AGAINST_OPTIMUM)
_ELEMENTS = 1 << 15
"""Elements of the largest array of a batch, which then stays in the processor's cache."""
_RECORDS = 256
"""Records in a batch, beyond which there is nothing to gain."""


@final
class Meter:
    """Adds the default metrics to records, at the latest when :meth:`flush` is called.

    Args:
        problem: The problem of all ranks.
        optimum: Whether to measure against the optimum.
        previous: The iterates of the record before the first, (n, dim), if there is one.
        call: Calls a function that runs the user's code, and returns its result.
    """

    def __init__(
        self, problem: Problem, optimum: bool, previous: _Array | None, call: Callable[..., Any]
    ) -> None:
        self._optimum, self._previous = optimum, previous
        self._call = call if problem._has_own_code else None
        self._size = _batch_size(problem)
        self._judged = Judged(problem, None)
        self._waiting: list[tuple[dict[str, float], _Array]] = []

    def add(self, record: dict[str, float], X: _Array, judged: Judged | None) -> None:
        """Queue a record.

        Args:
            record: The record to complete.
            X: Its iterates of all ranks, (n, dim), contiguous; they must not change afterwards.
            judged: The ranks to measure; ``None`` if none of them is alive.
        """
        if judged is not self._judged:
            self.flush()
        if judged is None:
            record |= dict.fromkeys(_MEASURED, math.nan) | {"worst_rank": -1, "alive": 0}
            self._previous = X
            return
        self._judged = judged
        self._waiting.append((record, X))
        if len(self._waiting) >= self._size:
            self.flush()

    def flush(self) -> None:
        """Complete all queued records. After an interrupt, it can be called again."""
        if not self._waiting:
            return
        records, iterates = zip(*self._waiting, strict=True)
        measure = partial(self._measure, iterates)
        columns = measure() if self._call is None else self._call(measure)
        for record, row in zip(records, zip(*columns.values(), strict=True), strict=True):
            record.update(zip(columns, row, strict=True))
        self._previous, self._waiting = iterates[-1], []

    def drop_after(self, step: float) -> None:
        """Remove the records of later steps from the queue."""
        self._waiting = [one for one in self._waiting if one[0]["step"] <= step]

    def _measure(self, iterates: tuple[_Array, ...]) -> dict[str, list[Any]]:
        (problem, mask), previous = self._judged, self._previous
        X = np.array(iterates) if len(iterates) > 1 else iterates[0][None]
        if mask is None:
            return _measure_batch(problem, X, previous, optimum=self._optimum)
        ranks = np.flatnonzero(mask)
        X = X.take(ranks, axis=1)
        if previous is not None:  # a rank that has restarted since then has not moved
            previous = np.where(np.isnan(previous[ranks]), X[0], previous[ranks])
        columns = _measure_batch(problem, X, previous, optimum=self._optimum)
        return {**columns, "worst_rank": ranks[columns["worst_rank"]].tolist()}


def _batch_size(problem: Problem) -> int:
    """Return the number of records to measure at once; an objective has a score per sample."""
    if not problem._takes_batches:
        return 1
    samples = problem.smooth._shard_sizes
    scores = 0 if samples is None else int(samples.max()) * math.prod(problem.shape[1:])
    return max(1, min(_RECORDS, _ELEMENTS // (problem.size * max(problem.dim, scores, 1))))
