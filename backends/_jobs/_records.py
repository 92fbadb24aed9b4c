"""The clock of a real rank, and what it records for the run's observer."""

from __future__ import annotations

import itertools
import time
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple, Protocol

from dectool.backends._jobs._deadlock_report import Awaited, waiting
from dectool.communicator import Clock, Observation, Settings

_OVERSLEEP = 1e-4
"""Time by which a sleep exceeds its duration [s]."""
_STALL = 0.5
"""Time after which ranks that all wait, while no data move, are taken to be in a deadlock [s]."""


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


class Alarm(Protocol):
    """Takes a rank's records at given times, whatever step it is in."""

    @property
    def is_over(self) -> bool:
        """Whether the rank has taken its last record."""
        ...

    def take_records(self) -> None:
        """Pass the records that are due to :meth:`Clock.observe`."""
        ...

    def hold_costs(self) -> None:
        """Hear that the rank is about to count a message, in any thread."""
        ...

    def get_sent(self, record: int) -> tuple[int, int]:
        """Return the messages and payload bytes that the rank had sent at the time of a record."""
        ...


class WallClock(Clock):
    """Wall-clock time, in which a rank sleeps for the computations of the run's compute model.

    Attributes:
        start: Reading of ``time.perf_counter`` at time 0 [s].
        delay: Time by which this rank was behind the earliest at the last record [s]. All ranks
            have left that record together, so it must wait this long before it communicates.
        alarm: That of :meth:`ringing`.
        stall: With an alarm, the line for the report of a deadlock, while the rank has long waited.
    """

    def __init__(self, settings: Settings, rank: int) -> None:
        super().__init__(settings.seed, rank)
        self.start = time.perf_counter()
        self.delay = 0.0
        self._paused_at: float | None = None
        self._draw = _draw_compute_times(settings, rank)
        self.alarm: Alarm | None = None
        self.stall = ""
        self._is_ringing = False
        self._world_rank = rank
        self._wait: Callable[[], Sequence[Awaited]] = tuple
        self._waits_since = 0.0

    def now(self) -> float:
        """Return the seconds since the run began."""
        return time.perf_counter() - self.start if self._paused_at is None else self._paused_at

    @property
    def bytes_sent(self) -> int:
        return self.sent[1]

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

    @property
    @abstractmethod
    def sent(self) -> tuple[int, int]:
        """Messages and payload bytes that this rank has sent."""

    @property
    @abstractmethod
    def has_stopped(self) -> bool:
        """Whether the observer has ended a run with an alarm."""

    @abstractmethod
    def ringing(self, alarm: Alarm) -> AbstractContextManager[None]:
        """Return a context in which the rank calls :meth:`ring` as it waits, polls or sleeps."""

    @abstractmethod
    def ring(self) -> None:
        """Let the alarm, if any, take its records; after the last, wait for those of all ranks.

        Raises:
            StopRun: The observer has ended the run.
        """

    def keep_work(self, steps: int, gradients: int, rounds: int) -> None:
        """Keep the rank's counters where they outlive it, if the run goes on after a crash."""

    def get_sent(self, record: int) -> tuple[int, int]:
        """Return the messages and payload bytes that belong in the record being taken."""
        return self.sent if self.alarm is None else self.alarm.get_sent(record)

    def _note_wait(self, missing: Callable[[], Sequence[Awaited]]) -> None:
        """Note the wait that only another rank's program can end, or ``tuple`` if there is none."""
        if missing is not self._wait:
            self._wait = missing
            self._waits_since = self.now()
            self.stall = ""
        elif not (awaited := missing()):
            self.stall = ""
        elif not self.stall and self.now() > self._waits_since + _STALL:
            self.stall = waiting(self._world_rank, awaited, ())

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
    from dectool.sim.compute import _ComputeTimes

    times = _ComputeTimes(settings.compute, settings.size, settings.seed)
    numbers = itertools.count()
    return lambda flops: times.one_rank(rank, next(numbers), flops)
