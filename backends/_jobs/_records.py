"""What a real rank draws from the compute model, and records for the run's observer."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from dectool.communicator import Observation, Settings


class StepRecord(NamedTuple):
    """The value of one rank at a step, with the time [s], messages and payload bytes up to then."""

    step: int
    value: Any
    time: float
    messages: int
    bytes: int


def observation(records: Sequence[StepRecord]) -> Observation:
    """Combine the records of all ranks at one step."""
    return Observation(
        records[0].step,
        [record.value for record in records],
        stacked=False,
        time=max(record.time for record in records),
        messages=sum(record.messages for record in records),
        bytes=sum(record.bytes for record in records),
    )


def draw_compute_times(settings: Settings, rank: int) -> Callable[[float | None], float] | None:
    """Return a function that samples this rank's compute times [s]; ``None`` without a model."""
    if settings.compute is None:
        return None
    from dectool.sim.compute import ComputeTimes

    times = ComputeTimes(settings.compute, settings.size, settings.seed)
    numbers = itertools.count()
    return lambda flops: times.one_rank(rank, next(numbers), flops)
