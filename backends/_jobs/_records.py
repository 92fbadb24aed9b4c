"""The clock of a real rank, and what it records for the run's observer."""

from __future__ import annotations

import itertools
import time
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

from dectool.communicator import Clock, Observation, Settings

_OVERSLEEP = 1e-4
"""Time by which a sleep exceeds its duration [s]."""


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
        delay: Time by which this rank was behind the earliest at the last record [s]. All ranks
            have left that record together, so it must wait this long before it communicates.
    """

    def __init__(self, settings: Settings, rank: int) -> None:
        super().__init__(settings.seed, rank)
        self.start = time.perf_counter()
        self.delay = 0.0
        self._paused_at: float | None = None
        self._draw = _draw_compute_times(settings, rank)

    def now(self) -> float:
        """Return the seconds since the run began."""
        return time.perf_counter() - self.start if self._paused_at is None else self._paused_at

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the clock for a block."""
        if self._paused_at is not None:
            yield
            return
        self._paused_at = now = self.now()
        try:
            yield
        finally:
            self.start = time.perf_counter() - now
            self._paused_at = None

    @abstractmethod
    def uncounted(self) -> AbstractContextManager[None]:
        """Return a context whose messages are left out of the run's counts."""

    def await_turn(self) -> None:
        """Wait for :attr:`delay`, with the clock stopped."""
        seconds, self.delay = self.delay - _OVERSLEEP, 0.0
        if seconds > 0.0:
            with self.paused():
                self.elapse(seconds)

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
