"""The times of faults that are given in steps, which become known only during the run.

Invariant: a trigger fires at most once, and keeps the time that it gets then.

Until its step is reached, such a time is infinite: the fault has not begun, or it lasts for ever.
So a run whose ranks stop short of the step ends as it would without that part of the fault.
So does a run that takes no time, for a fault that is given in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple, final

from dectool._utils._warnings import Advice, warn
from dectool.errors import ArgumentError
from dectool.fault_report import FaultReport
from dectool.sim.faults._fault import Fault, Steps
from dectool.sim.faults._messages import RandomLinkDown, SlowLink
from dectool.sim.faults._ranks import Crash, RandomCrashes, RandomSlowPeriods, SlowPeriod


class Trigger(NamedTuple):
    """An argument of a fault that waits for ``rank``, or for any rank, to complete some steps."""

    fault: Fault
    argument: str
    rank: int | None
    steps: int


@final
class Triggers:
    """The triggers of a run's faults.

    Attributes:
        pending: Those whose steps have not been completed.
    """

    def __init__(self, faults: Sequence[Fault]) -> None:
        self.pending = [trigger for fault in faults for trigger in _list_triggers(fault)]
        self._times: dict[tuple[Fault, str], float] = {}
        self._most_steps = -1  # until a rank counts its steps

    def get_time(self, fault: Fault, argument: str) -> float:
        """Return an argument of a fault as a time [s]; ``inf`` while its trigger is pending."""
        value: float | Steps = getattr(fault, argument)
        return self._times.get((fault, argument), math.inf) if isinstance(value, Steps) else value

    def has_fired(self, fault: Fault, argument: str) -> bool:
        """Return whether the step of an argument has been reached."""
        return (fault, argument) in self._times

    def find_due(self, rank: int, steps: int) -> list[Trigger]:
        """Note that a rank has completed some steps; return the triggers that wait for that."""
        self._most_steps = max(self._most_steps, steps)
        return [one for one in self.pending if one.rank in (None, rank) and one.steps <= steps]

    def fire(self, trigger: Trigger, time: float) -> None:
        """Record the time of a pending trigger [s]."""
        self.pending.remove(trigger)
        self._times[trigger.fault, trigger.argument] = time

    def review_unreached(self, *, has_steps: bool) -> None:
        """Give advice on each fault that begins, or restarts its rank, beyond the end of the run.

        Args:
            has_steps: Whether the program is known to count its steps, even if it has ended none.

        Raises:
            ArgumentError: The program counts no steps, so that no run of it has such a fault.
        """
        for fault, argument, _, steps in self.pending:
            is_restart = argument == "restart_after" and self.has_fired(fault, "at")
            if (argument in ("at", "start") or is_restart) and steps > self._most_steps:
                unreached = f"step {steps} of {fault!r} was never reached"
                if self._most_steps < 0 and not has_steps:
                    raise ArgumentError(
                        f"{unreached}: the program has neither a distributed optimizer nor "
                        "comm.steps; write its loop as `for step in comm.steps(...)`, or give the "
                        "time of the fault in seconds"
                    )
                warn(Advice(f"{unreached}: the run ended after {max(self._most_steps, 0)} steps"))


def begins_from(fault: Fault, steps: int) -> bool:
    """Return whether a fault is given in steps, and begins after at least this many."""
    begin = getattr(fault, "at", getattr(fault, "start", None))
    return isinstance(begin, Steps) and begin.count >= steps


def needs_time(fault: Fault, report: FaultReport, end: float) -> bool:
    """Return whether a fault has not happened because computation and messages took no time.

    Args:
        fault: A fault of such a run.
        report: What has happened in it.
        end: Its last time [s], which the detection of other faults may have advanced.
    """
    begin = getattr(fault, "at", getattr(fault, "start", 0.0))
    if isinstance(begin, Steps) or isinstance(getattr(fault, "stop", None), Steps):
        return False
    if isinstance(fault, SlowPeriod | RandomSlowPeriods | SlowLink):
        return True  # they multiply times that are zero
    if isinstance(fault, RandomCrashes):
        return not any(event.kind == "crash" for event in report.events)
    if isinstance(fault, RandomLinkDown):
        return not report.lost
    return begin > end


def _list_triggers(fault: Fault) -> Iterator[Trigger]:
    rank = fault.rank if isinstance(fault, Crash | SlowPeriod) else None
    for argument in ("at", "start", "stop"):
        if isinstance(value := getattr(fault, argument, None), Steps):
            yield Trigger(fault, argument, rank, value.count)
            if isinstance(away := getattr(fault, "restart_after", None), Steps):
                yield Trigger(fault, "restart_after", None, value.count + away.count)
