"""The records of a simulated run whose ranks step at their own pace: the run at given times.

A simulated clock runs ahead of the event loop, so a rank may already be past the time of the next
record. Holding it back would change the order of simultaneous events, and so the iterates. Instead,
each change is filed under the first record that shows it, and a record applies its changes once the
event loop has passed its time. No rank does any work for a record, and a task whose clock passes
the end is never resumed.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, final

import numpy as np

from dectool._solve.arguments._duration import Duration
from dectool._solve.records._report import Report, Reports
from dectool.communicator import Observation
from dectool.communicator._job import WindowReader

_Lazy = Report | Callable[[], Report] | None
"""A rank's report, or what creates it, since most steps are in no record."""


@dataclass(slots=True)
class _Changes:
    """What has happened between two records.

    Attributes:
        reports: The latest report of each rank that has a new one; ``None`` after a crash.
        steps: The time at which a step has ended [s], its count, and its rounds.
        presence: The time of a start or a crash [s], with 1 or -1.
    """

    reports: dict[int, _Lazy] = field(default_factory=dict)
    steps: list[tuple[float, int, int]] = field(default_factory=list)
    presence: list[tuple[float, int]] = field(default_factory=list)
    messages: int = 0
    bytes: int = 0
    gradients: int = 0


@final
class RunSampler:
    """Implements :class:`dectool.communicator._job.Sampler` for a solve.

    Args:
        duration: The times of the records.
        start: The starting points, (n, dim), which stand for a rank until its ``init`` returns.
        record: Takes the reports and the costs of a record, and returns whether the run stops.
        needs_state: Whether a metric reads the fields of the state, which only ``init`` can name.
    """

    def __init__(
        self,
        duration: Duration,
        start: np.ndarray[Any, Any],
        record: Callable[[Reports, tuple[float, ...]], bool],
        *,
        needs_state: bool,
    ) -> None:
        self._duration = duration
        self._start = start
        self._record = record
        self._needs_state = needs_state
        self._deadlines = [*map(duration.deadline, range(duration.records + 1)), math.inf]
        self.deadline = 0.0
        self.end = duration.deadline(duration.records)
        self._due = 0
        self._changes: defaultdict[int, _Changes] = defaultdict(_Changes)
        self._samples: deque[tuple[Reports, tuple[float, ...]]] = deque()  # with costs
        # What the ranks have reached, each at its own clock.
        self._starting: dict[int, Report] = {}
        self._rounds = [0] * len(start)
        self._reported_at = [-math.inf] * len(start)
        # The run at the time of the record that is due.
        self._reports: list[_Lazy] = [None] * len(start)
        self._spent = _Changes()
        self._alive = 0
        self._steps_by_alive: Counter[int] = Counter()
        self._rounds_by_alive: Counter[int] = Counter()

    def note_start(self, rank: int, time: float) -> None:
        """Note that a rank begins its ``init``."""
        self._starting[rank] = report = Report.create_blank(self._start[rank])
        self._rounds[rank] = 0
        changes = self._file_report(rank, time, report)
        # It has had no part in the steps that end at this very time.
        changes.presence.append((math.nextafter(time, math.inf) if time else time, 1))

    def note_crash(self, rank: int, time: float) -> None:
        """Note that a rank which has started is lost."""
        changes = self._file_report(rank, time, None)
        self._starting.pop(rank, None)
        ends_step = self._reported_at[rank] == time
        changes.presence.append((math.nextafter(time, math.inf) if ends_step else time, -1))

    def note_sent(self, rank: int, time: float, messages: int, nbytes: int) -> None:
        """Note messages that a rank sends."""
        changes = self._changes[self._find_record(rank, time)]
        changes.messages += messages
        changes.bytes += nbytes

    def note_value(
        self, rank: int, time: float, value: tuple[int, Callable[[], Report]] | int
    ) -> None:
        """Note the rounds and the report of a finished ``init`` or step, or finished gradients."""
        if not isinstance(value, tuple):
            self._changes[self._find_record(rank, time)].gradients += value
            return
        rounds, create = value
        changes = self._file_report(rank, time, create)
        blank = self._starting.pop(rank, None)
        if blank is not None and self._needs_state:
            blank.state.update(create().state | blank.state)
        steps = 1 if blank is None else 0
        changes.steps.append((time, steps, rounds - self._rounds[rank]))
        self._rounds[rank] = rounds
        self._reported_at[rank] = time

    def _find_record(self, rank: int, time: float) -> int:
        """Return the first record that shows an event; record 0 precedes all steps."""
        first = self._due if self._due or rank in self._starting else 1
        return bisect.bisect_left(self._deadlines, time, first)

    def _file_report(self, rank: int, time: float, report: _Lazy) -> _Changes:
        record = self._find_record(rank, time)
        changes = self._changes[record]
        if record == self._due:  # this frees the state before it
            self._reports[rank] = report
        else:
            changes.reports[rank] = report
        return changes

    def sample(self, read_window: WindowReader) -> bool:
        """Take the record that is due; return whether the run ends."""
        number = self._due
        costs = self._add_up(self._changes.pop(number, _Changes()))
        self._samples.append((self._read_ranks(read_window), costs))
        self._due += 1
        self.deadline = self._deadlines[self._due]
        coming = self._changes[self._due].reports
        for rank, report in coming.items():
            self._reports[rank] = report
        coming.clear()
        is_last = number == self._duration.records
        while self._samples and (is_last or not self._awaits_init(self._samples[0][0])):
            if self._record(*self._samples.popleft()):
                return True
        return is_last

    def _awaits_init(self, sample: Reports) -> bool:
        """Return whether a metric would miss the fields of a rank that is still in ``init``."""
        reports = sample.observation.values
        starting = self._starting.items()
        return self._needs_state and any(reports[rank] is blank for rank, blank in starting)

    def _read_ranks(self, read_window: WindowReader) -> Reports:
        reports = [report() if callable(report) else report for report in self._reports]
        self._reports = [*reports]
        for rank, report in enumerate(reports if self._due else ()):
            if report is None:
                continue
            for channel in report.model_windows:
                if (x := read_window(rank, channel, self.deadline)) is not None:
                    reports[rank] = report._replace(state=report.state | {"x": x})
        if not self._alive:
            nowhere = Report.create_blank(np.full_like(self._start[0], math.nan))
            reports = [nowhere] * len(reports)
        observation = Observation(
            self._due,
            reports,
            stacked=False,
            time=self._duration.time_of(self._due),
            messages=self._spent.messages,
            bytes=self._spent.bytes,
        )
        return Reports(observation, are_lost=not self._alive)

    def _add_up(self, changes: _Changes) -> tuple[float, ...]:
        """Return the costs of the record that is due.

        A step adds 1 / (live ranks) to the mean, so that no crash or restart lowers that.
        """
        presence = sorted(changes.presence, reverse=True)
        for time, steps, rounds in sorted(changes.steps) if presence else changes.steps:
            while presence and presence[-1][0] <= time:
                self._alive += presence.pop()[1]
            self._steps_by_alive[self._alive] += steps
            self._rounds_by_alive[self._alive] += rounds
        self._alive += sum(change for _, change in presence)
        spent = self._spent
        spent.messages += changes.messages
        spent.bytes += changes.bytes
        spent.gradients += changes.gradients
        return (
            _average(self._steps_by_alive),
            self._duration.time_of(self._due),
            spent.bytes,
            spent.messages,
            spent.gradients,
            _average(self._rounds_by_alive),
        )


def _average(counts_by_alive: Counter[int]) -> float:
    return math.fsum(count / max(alive, 1) for alive, count in counts_by_alive.items())
