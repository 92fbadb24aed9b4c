"""The number of steps between records: its check, its default, and advice where it is too small."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dectool._utils._checks import check_int
from dectool._utils._warnings import advise
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems._oracle import check_batch_size

_COSTLY_RECORDS = 50
"""Default number of records for a problem on which they are expensive."""
_ENOUGH_RECORDS = 200
"""Number of records that give a smooth curve."""
_LEAST_RATIO = 10
"""Samples that a record reads for each one that a step reads, from which records dominate."""
_LEAST_SAMPLES = 2 * 10**7
"""Samples that all records read, from which they take seconds."""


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
) -> None:
    """Warn if the default of one record per step would take most of a long run with minibatches."""
    if any(getattr(algorithm, "oracle", "") == "samples" for algorithm in algorithms):
        batch_size = batch_size or 1  # as in GTSAGA
    shards = problem.smooth._shard_sizes
    if batch_size is None or shards is None or usual_interval(problem, steps) > 1:
        return
    samples, per_step = int(shards.sum()), problem.size * batch_size
    if samples < _LEAST_RATIO * per_step or samples * steps < _LEAST_SAMPLES:
        return
    most = min(samples // per_step, steps // _ENOUGH_RECORDS)  # at least one record per epoch
    every = next((k for k in range(most, 1, -1) if (checkpoint_every or k) % k == 0), most)
    if every > 1:
        multiple = " and a multiple as checkpoint_every" * bool((checkpoint_every or 0) % every)
        advise(
            f"each of the {steps:,} steps reads {per_step:,} samples, and its record reads all "
            f"{samples:,}, so recording will take most of the time. Pass record_every={every}"
            f"{multiple}, or record_every=1 to keep a record of each step"
        )
