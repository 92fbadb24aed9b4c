"""The number of steps between records: its check, its default, and advice where it is too small."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

from dectool._history_columns import COLUMNS
from dectool._utils._checks import check_int
from dectool._utils._memory import ALWAYS_FITS, memory_limit
from dectool._utils._origin import is_builtin
from dectool._utils._warnings import advise
from dectool.errors import ArgumentError
from dectool.history import History
from dectool.problems import Network, Problem
from dectool.problems._oracle import check_batch_size

_COSTLY_RECORDS = 50
"""Default number of records for a problem on which they are expensive."""
_ENOUGH_RECORDS = 200
"""Number of records that give a smooth curve."""
_LEAST_RATIO = 10
"""Samples that a record reads for each one that a step reads, from which records dominate."""
_LEAST_SAMPLES = 2 * 10**7
"""Samples that all records read, from which they take seconds."""
_LEAST_FORWARDS = 10**6
"""The same for a neural network."""
_LARGE_MODEL = 10**5
"""Elements of an iterate, from which the passes over it make a record cost more than a step."""
_LEAST_ELEMENTS = 5 * 10**7
"""Elements of iterates that a process measures in all records, from which they take seconds."""
_UNCHECKED_RECORDS = 10**8
"""Number of records up to which a run may be meant to last until it is interrupted."""
_RECORD_BYTES = 1000
"""Memory of a record while the run goes on [byte]."""
_ARRAY_COPIES = 4
"""Copies of the recorded arrays that exist while a history is built and saved."""


class RecordsTooLargeError(ArgumentError):
    """The records of a run would not fit into memory; it has the ``history`` so far, if any."""


class RecordCount(NamedTuple):
    """The number of a run's records, and the argument that sets their interval, with its value.

    With ``may_stop``, that number is only a limit.
    """

    total: int
    argument: str
    interval: float
    may_stop: bool

    def check_columns(self) -> None:
        """Raise an ``ArgumentError`` if memory cannot hold even the built-in columns."""
        if self.total > _UNCHECKED_RECORDS and not self.may_stop:
            self._check(8 * len(COLUMNS), "a stop= criterion")

    def check_arrays(self, nbytes: int, recorded: int) -> float:
        """Raise if memory cannot hold arrays of this size in each record.

        A run that may stop is checked as its records grow. So it gets the number that the run has
        ``recorded``, and returns the number at which to check again.
        """
        total = min(self.total, recorded + 1 + recorded // 16) if self.may_stop else self.total
        self._replace(total=total)._check(
            _ARRAY_COPIES * nbytes, "metrics that return smaller arrays"
        )
        return total if total < self.total else math.inf

    def _check(self, nbytes: int, alternative: str) -> None:
        needed = self.total * nbytes
        if needed <= ALWAYS_FITS or needed <= (limit := memory_limit()):
            return
        fitting = max(1, limit // (2 * (nbytes + _RECORD_BYTES)))  # the run needs memory too
        interval = self.interval * math.ceil(self.total / fitting)
        raise RecordsTooLargeError(
            f"the {self.total:,} records of this run would take {needed / 1e9:,.1f} GB of memory, "
            f"but only {limit / 1e9:,.1f} GB are available; pass {self.argument}={interval:.15g} "
            f"or more, or {alternative}"
        )


def check_numbers(problem: Problem, steps: Any, record_every: Any, batch_size: Any) -> None:
    """Check the number of steps, of steps between records, and of samples.

    Raises:
        ArgumentError: One of the values is invalid.
    """
    check_int("steps", steps, 0, type_error=ArgumentError)
    check_int("record_every", record_every, 1, type_error=ArgumentError)
    check_batch_size(problem, batch_size)


def usual_interval(problem: Any, steps: Any) -> int:
    """Return the default logging interval in steps.

    Evaluating a neural network takes a full pass over the data, which costs as much as many steps.
    """
    few = isinstance(problem, Problem) and problem._is_costly and isinstance(steps, int)
    return max(1, -(-steps // _COSTLY_RECORDS)) if few else 1


def advise_interval(
    algorithms: Iterable[Any],
    problem: Problem,
    steps: int,
    batch_size: int | None,
    checkpoint_every: int | None,
    ranks_per_meter: int = 0,
) -> None:
    """Warn if the default of one record per step would take most of a long run.

    ``ranks_per_meter`` is the number of ranks that one MPI process measures on its CPU, while it
    takes the steps of only one; it is 0 elsewhere.
    """
    if (every := usual_interval(problem, steps)) > 1:
        # A user's step may read any number of minibatches, which only its run shows.
        if batch_size and all(_reads_one_batch(algorithm) for algorithm in algorithms):
            _advise_passes(problem, steps // every, steps, steps * problem.size * batch_size)
        return
    if any(getattr(algorithm, "oracle", "") == "samples" for algorithm in algorithms):
        batch_size = batch_size or 1  # as in GTSAGA
    cost = _compare_samples(problem, steps, batch_size, ranks_per_meter)
    cost = cost or _compare_iterates(problem, steps, ranks_per_meter)
    if cost is None:
        return
    reason, most = cost
    every = next((k for k in range(most, 1, -1) if (checkpoint_every or k) % k == 0), most)
    multiple = " and a multiple as checkpoint_every" if (checkpoint_every or 0) % every else ""
    advise(
        f"{reason}, so recording will take most of the time. Pass record_every={every}"
        f"{multiple}, or record_every=1 to keep a record of each step"
    )


def review_interval(algorithm: Any, problem: Problem, history: History) -> None:
    """Warn after a run if the default records of a network have taken most of it."""
    read = history.last["gradients"]
    if not _reads_one_batch(algorithm) and usual_interval(problem, history.step) > 1 and read > 0:
        _advise_passes(problem, len(history), history.step, int(read))


def _reads_one_batch(algorithm: Any) -> bool:
    return is_builtin(type(algorithm)) and getattr(algorithm, "oracle", "") == "gradient"


def _advise_passes(problem: Problem, records: int, steps: int, read: int) -> None:
    """Warn if a network's records read many more samples than its steps, which ``read`` some."""
    samples = problem._source._count_evaluated() if isinstance(problem._source, Network) else 0
    # A backward pass costs as much as three forward passes.
    if records * samples >= max(_LEAST_FORWARDS, 3 * _LEAST_RATIO * read):
        advise(
            f"the steps read {read:,} samples, and each of the {records} records reads "
            f"{samples:,}, so recording takes most of the time. Pass record_every={steps // 5}, or "
            "test= to the Network and your own metric 'objective' on fewer samples"
        )


def _compare_samples(
    problem: Problem, steps: int, batch_size: int | None, ranks_per_meter: int
) -> tuple[str, int] | None:
    """Return a reason and an interval if records read many more samples than the steps do."""
    shards = problem.smooth._shard_sizes
    if shards is None or (batch_size is None and ranks_per_meter <= 1):
        return None
    samples = int(shards.sum())
    per_step = int(shards.max()) if batch_size is None else problem.size * batch_size
    if samples < _LEAST_RATIO * per_step or samples * steps < _LEAST_SAMPLES:
        return None
    interval = min(samples // per_step, steps // _ENOUGH_RECORDS)  # at least one record per epoch
    where = " in each process" if batch_size is None else ""
    reason = (
        f"each of the {steps:,} steps reads {per_step:,} samples{where}, and its record reads all "
        f"{samples:,}"
    )
    return (reason, interval) if interval > 1 else None


def _compare_iterates(problem: Problem, steps: int, ranks_per_meter: int) -> tuple[str, int] | None:
    """Return a reason and an interval if a real process measures large iterates for records."""
    elements = ranks_per_meter * problem.dim
    if problem.dim < _LARGE_MODEL or elements * steps < _LEAST_ELEMENTS:
        return None
    reason = (
        f"after each of the {steps:,} steps, a process measures {elements:,} elements in float64"
    )
    interval = min(steps // 2, _LEAST_RATIO * ranks_per_meter)
    return (reason, interval) if interval > 1 else None
