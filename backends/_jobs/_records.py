"""The clock of a real rank, and what it records for the run's observer."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from dectool.communicator import Clock, Observation, Settings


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


class WallClock(Clock):
    """Wall-clock time, in which a rank sleeps for the computations of the run's compute model.

    Attributes:
        start: Reading of ``time.perf_counter`` at time 0 [s].
    """

    def __init__(self, settings: Settings, rank: int) -> None:
        super().__init__(settings.seed, rank)
        self.start = time.perf_counter()
        self._draw = _draw_compute_times(settings, rank)

    def now(self) -> float:
        """Return the seconds since the run began."""
        return time.perf_counter() - self.start

    def compute(self, flops: float | None) -> None:
        """Sleep for a time sampled from the run's compute model, if it has one."""
        if self._draw is not None:
            self.elapse(self._draw(flops))

    def draw(self, flops: float | None) -> float:
        """Return the next duration [s] of the run's compute model, or 0."""
        return 0.0 if self._draw is None else self._draw(flops)


def _draw_compute_times(settings: Settings, rank: int) -> Callable[[float | None], float] | None:
    """Return a function that samples this rank's compute times [s]; ``None`` without a model."""
    if settings.compute is None:
        return None
    from dectool.sim.compute import ComputeTimes

    times = ComputeTimes(settings.compute, settings.size, settings.seed)
    numbers = itertools.count()
    return lambda flops: times.one_rank(rank, next(numbers), flops)
