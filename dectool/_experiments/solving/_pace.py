"""Pace of a solve: a number of steps for each rank, or steps until a time.

With ``steps`` records compare ranks at one step. With a duration they compare them at one time:
each has the state after the last step that a rank had done by then. If steps wait for other ranks
(``Algorithm.waits``), the first rank to stop would leave them waiting, so a record has the last
step that all ranks had done; see :mod:`._timer`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._utils._checks import check_seconds
from dectool._utils._origin import is_builtin
from dectool.backends import backend_of
from dectool.communicator import Communicator
from dectool.communicator.altered._access import unaltered
from dectool.communicator.operations._membership import Membership
from dectool.errors import ArgumentError, LivelockError, UnsupportedOperation

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm, State

Step = Callable[[int, "State"], "State"]
Observe = Callable[[int, "State"], None]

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
        return min(record * self.interval, self.end)

    def is_past(self, record: int, time: float) -> bool:
        """Return whether a step that ends at ``time`` is too late for a record, beyond rounding."""
        return self.time_of(record) < time * (1.0 - _ROUNDING)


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
                f"{self._who} took {self._steps} steps at t = {time:.4g} s: without compute= or "
                "network= steps take no time, and duration= never elapses"
            )


def by_steps(
    comm: Communicator,
    step: Step,
    observe: Observe,
    state: State,
    *,
    first: int,
    stop: int,
    record_every: int,
    fresh: bool,
) -> None:
    """Do steps ``first`` to ``stop``; observe a fresh state, and every ``record_every``-th one."""
    begun = comm._operations.enter(first)
    if fresh and begun == 0:
        observe(0, state)
    for k in range(begun, stop):
        if k > begun:
            comm._operations.enter(k)
        state = step(k, state)
        if (k + 1) % record_every == 0 or k + 1 == stop:
            observe(k + 1, state)


def by_common_time(
    comm: Communicator, step: Step, observe: Observe, state: State, duration: Duration
) -> None:
    """Do and observe steps until the recorder stops the run.

    A simulated rank that needs no message runs ahead of the recorder, so it must end by itself.

    Raises:
        LivelockError: Steps take no time, so the run would never end.
    """
    # One rank may be idle for long while others communicate, as in gossip between random pairs.
    standstill = Standstill("a rank", duration.most_at_one_time * comm.size)
    k = comm._operations.enter(0)
    if k == 0:
        observe(0, state)
    while True:
        state = step(k, state)
        k += 1
        time = float(np.max(comm.now()))
        observe(k, state)
        if duration.is_past(duration.records, time):
            return
        standstill.check(time)
        comm._operations.enter(k)


def by_time(
    comm: Communicator, step: Step, observe: Observe, state: State, duration: Duration
) -> None:
    """Do steps until the time is over; observe, at each interval, the state after the last step.

    A step that ends at the time of a record, to rounding, belongs to it.

    Raises:
        LivelockError: Steps take no time, so the run would never end.
    """
    observe(0, state)
    due, k = 1, 0
    ops = unaltered(comm)._operations
    standstill = Standstill(f"rank {comm.rank}", duration.most_at_one_time)
    while due <= duration.records:
        later = step(k, state)
        k += 1
        time = comm.now()
        while due <= duration.records and duration.is_past(due, time):
            observe(due, state)
            due += 1
        state = later
        if isinstance(ops, Membership):
            ops.reach_step(k)
        standstill.check(time)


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
    if algorithm.waits:
        records = math.ceil(seconds / each - _ROUNDING)
        # Without a compute model, local steps take no time.
        return Duration(each, records, seconds, _MOST_AT_ONE_TIME + count_period(algorithm))
    records = math.floor(seconds / each + _ROUNDING)
    return Duration(each, records, records * each)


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
