"""The length of a solve in time, and what the pace of an algorithm allows."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, final

from dectool._utils._checks import check_seconds
from dectool._utils._origin import is_builtin
from dectool.backends._registry import backend_of
from dectool.errors import ArgumentError, LivelockError, UnsupportedOperation

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm

_MOST_AT_ONE_TIME = 1_000
_ROUNDING = 1e-9
"""Relative rounding error allowed in a time that is the sum of many steps."""
_RECORDS = 100


@dataclass(frozen=True)
class Duration:
    """The end of a timed run, which records at equal intervals.

    Args:
        interval: Time between records [s].
        records: Number of intervals.
        end: Time of the last record [s], whose interval may be shorter.
        most_at_one_time: Number of steps in a row that may take no time.
    """

    interval: float
    records: int
    end: float
    most_at_one_time: int = _MOST_AT_ONE_TIME

    def time_of(self, record: int) -> float:
        """Return the time [s] of the record with this index."""
        return record * self.interval if record < self.records else self.end

    def deadline(self, record: int) -> float:
        """Return the latest time [s] of an event that a record shows, allowing for rounding."""
        return self.time_of(record) / (1.0 - _ROUNDING)

    def is_past(self, record: int, time: float) -> bool:
        """Return whether a step that ends at ``time`` is too late for a record, beyond rounding."""
        return time > self.deadline(record)


@final
class Standstill:
    """Notices that more than ``most`` steps in a row take no time."""

    def __init__(self, who: str, most: int) -> None:
        self._who = who
        self._most = most
        self._time = 0.0
        self._steps = 0

    def check(self, time: float) -> None:
        """Note the time at the end of a step.

        Raises:
            LivelockError: Steps take no time, so the run would never end.
        """
        self._steps = self._steps + 1 if time == self._time else 0
        self._time = time
        if self._steps > self._most:
            raise LivelockError(
                f"{self._who} took {self._steps} steps at t = {time:.4g} s: its steps take no "
                "time, and duration= never elapses; pass compute=, or network= if a step waits for "
                "messages"
            )


def check_duration(
    algorithm: Any, steps: Any, duration: Any, interval: Any, others: Mapping[str, Any]
) -> Duration | None:
    """Return the duration, or ``None`` if steps are counted.

    Args:
        algorithm: The algorithm, not checked yet.
        steps: Number of steps, as given to ``solve``.
        duration: Length of the run [s], as given to ``solve``.
        interval: Time between records [s], as given to ``solve``.
        others: Arguments that count steps, by name; a duration excludes them.

    Raises:
        ArgumentError: Both or neither of steps and duration are given, or others exclude them.
    """
    from dectool.algorithms import Algorithm

    if (steps is None) == (duration is None):
        raise ArgumentError(
            f"steps={steps} and duration={duration}: specify exactly one, such as steps=500 or "
            "duration=10.0 seconds"
        )
    if duration is None:
        if interval is not None:
            raise ArgumentError(
                f"record_interval={interval} requires duration=; with steps=, use record_every="
            )
        return None
    if not isinstance(algorithm, Algorithm):
        return None
    is_unstated = _declares(algorithm, "asynchronous") and not _declares(algorithm, "waits")
    if algorithm.asynchronous and algorithm.waits and is_unstated:
        raise ArgumentError(
            f"duration={duration}: {algorithm.name} has asynchronous = True, but does not say "
            "whether a step waits for another rank's step. Set waits = False in the class to let "
            "each rank take as many steps as it can, or waits = True for equal numbers of steps"
        )
    for name, value in others.items():
        if value is not None:
            raise ArgumentError(
                f"{name}={value!r} counts steps and cannot be combined with duration="
            )
    seconds = check_seconds("duration", duration, above=0)
    each = seconds / _RECORDS
    if interval is not None:
        each = check_seconds("record_interval", interval, above=0)
    if each > seconds:
        raise ArgumentError(f"record_interval={interval} is longer than duration={duration}")
    records = math.ceil(seconds / each - _ROUNDING)
    # Without a compute model, local steps take no time.
    return Duration(each, records, seconds, _MOST_AT_ONE_TIME + count_period(algorithm))


def count_period(algorithm: Algorithm) -> int:
    """Return the steps in an algorithm's period; 1 if it has none that is a whole number."""
    try:
        period: Any = algorithm.period
    except ArgumentError:  # its own graphs are random
        return 1
    return period if isinstance(period, int) else 1


def _declares(algorithm: Algorithm, attribute: str) -> bool:
    """Return whether a class of the user sets an attribute."""
    return any(attribute in vars(kind) for kind in type(algorithm).__mro__ if not is_builtin(kind))


def check_pace(algorithm: Algorithm, backend: Any, resume: Any, checkpoint: Any) -> None:
    """Check that an asynchronous algorithm can run as asked.

    Raises:
        UnsupportedOperation: The backend moves all ranks in step, or the run is to be resumed or
            checkpointed although a part of its state is in windows.
    """
    name = algorithm.name
    if algorithm.asynchronous and isinstance(backend, str):
        backend_of(backend).require("windows", name)
    for argument, value in (("resume", resume), ("checkpoint", checkpoint)):
        if value is not None and not algorithm.resumable:
            raise UnsupportedOperation(
                f"{argument}= is not supported with {name}: checkpoints do not store its windows "
                f"or messages in flight; omit {argument}"
            )
