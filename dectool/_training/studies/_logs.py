"""What the ranks of a training run have logged, and its curves."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool.comparison._run import COSTS

if TYPE_CHECKING:
    from dectool.communicator._timeline import Tape
    from dectool.optim import Curves


class RankLog(NamedTuple):
    """One rank's log.

    Attributes:
        marks: Its time [s], bytes sent and exposed communication [s] when training began, and after
            each step; shape (steps + 1, 3).
        values: The values of each metric, by the number of steps taken.
        first: The steps before the first mark, in a run that has resumed.
        tape: If the run is logged, how the marks, flattened, follow from the rank's stamps. The
            time and bytes of each record of an ``optim.Record`` come after them.
    """

    marks: Any
    values: Mapping[str, Mapping[int, float]]
    first: int = 0
    tape: Tape | None = None


def since_start(logs: Sequence[RankLog]) -> list[Any]:
    """Return the marks of each rank, counted from when the last rank began to train."""
    marks: list[Any] = [np.asarray(log.marks, np.float64) for log in logs]
    start = max(rows[0, 0] for rows in marks)
    return [np.maximum(0.0, rows - [start, *rows[0, 1:]]) for rows in marks]


def curves_of(logs: Sequence[RankLog], name: str) -> Curves:
    """Return the curves at the steps with a value, up to the rank that took the fewest."""
    from dectool.optim import Curves

    metrics = list(dict.fromkeys(metric for log in logs for metric in log.values))
    logged = {step for log in logs for values in log.values.values() for step in values}
    first = max(log.first for log in logs)
    stop = min(log.first + len(log.marks) for log in logs)
    steps = sorted(step for step in logged if first <= step < stop)
    costs = [
        marks[[step - log.first for step in steps]]
        for log, marks in zip(logs, since_start(logs), strict=True)
    ]
    time, sent, exposed = np.moveaxis(np.stack(costs), 2, 0)
    ranks = {"step": np.tile(np.array(steps, float), (len(logs), 1)), "time": time, "bytes": sent}
    masks = {}
    for metric in metrics:
        table = [[log.values.get(metric, {}).get(step) for step in steps] for log in logs]
        ranks[metric] = np.array(table, np.float64)
        masks[metric] = np.array([[value is not None for value in row] for row in table], bool)
    return Curves({**ranks, "exposed": exposed}, name, masks)


def records_of(curves: Curves) -> dict[str, Any]:
    """Return the records of a run, in which NaN means "not logged" and nothing else."""
    records = {name: curves[name] for name in (*COSTS, *curves.ranks) if name in curves.ranks}
    for name in records.keys() - {*COSTS}:
        records[name][curves.logged[name].any(axis=0) & ~np.isfinite(records[name])] = np.inf
    return records
