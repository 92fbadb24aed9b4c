"""The records of a synchronous run with a duration.

Its ranks must end at the same step, so they report every step, and the recorder stops them. That
takes no message of the run, and so changes neither its simulated times nor its counts.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, final

from dectool._solve.arguments._duration import Duration, Standstill
from dectool._solve.records._shard_meter import ShardMeter, Summary
from dectool.communicator import Observation


@final
class RecordTimer:
    """Selects for the time of each record the last step that all ranks have done by then.

    Args:
        duration: The times of the records.
        is_measured: Whether the reports have the time and the summaries of a :class:`TimedMeter`.

    Attributes:
        latest: The observation of the last step.
    """

    def __init__(self, duration: Duration, *, is_measured: bool) -> None:
        self._duration = duration
        self._is_measured = is_measured
        self._standstill = Standstill("the ranks", duration.most_at_one_time)
        self.latest: Observation | None = None
        self._due = 1
        self._wall_times: dict[int, float] = {}

    @property
    def is_over(self) -> bool:
        """Whether the last record has been selected."""
        return self._due > self._duration.records

    @property
    def is_behind(self) -> bool:
        """Whether a selected record has not been taken, as after an error."""
        return self.latest is not None and self._duration.is_past(self._due, self.latest.time)

    def select(self, observation: Observation) -> Iterator[tuple[int, Observation]]:
        """Yield the records that a new step settles: their steps, and observations by record index.

        Raises:
            LivelockError: Steps take no time.
        """
        latest = self.latest
        if latest is not None and observation.step <= latest.step:
            return  # a run that "stacked" could not finish repeats its first steps
        observation = self._include_waits(observation)
        self.latest = observation
        self._standstill.check(observation.time)
        if latest is None:
            yield observation.step, replace(observation, step=0)
            return
        while not self.is_over and self._duration.is_past(self._due, observation.time):
            values = _attach_summaries(latest, observation) if self._is_measured else latest.values
            yield latest.step, replace(latest, step=self._due, values=values)
            self._due += 1

    def _include_waits(self, observation: Observation) -> Observation:
        """Charge a step of real processes the time of the slowest.

        They wait for it while they report, which their own clocks leave out.
        """
        reports = () if observation.stacked else observation.values
        times = {
            rank: report.wall_time
            for rank, report in enumerate(reports)
            if report is not None and report.wall_time is not None
        }
        if not times:
            return observation
        if self._is_measured:
            return replace(observation, time=max(times.values()))
        longest = max(time - self._wall_times.get(rank, 0.0) for rank, time in times.items())
        self._wall_times |= times
        before = 0.0 if self.latest is None else self.latest.time
        return replace(observation, time=before + longest)


def _attach_summaries(selected: Observation, following: Observation) -> list[Any]:
    """Return the reports of a step with their summaries, which come with the next step."""
    summaries = [report and report.summary for report in following.values]
    common = next(filter(None, summaries))  # for a rank that has been lost meanwhile
    pairs = zip(selected.values, summaries, strict=True)
    return [report and report._replace(summary=summary or common) for report, summary in pairs]


@final
class TimedMeter:
    """Lets real processes measure only the steps that the :class:`RecordTimer` selects.

    Attributes:
        time: When the last step has ended, if each took as long as its slowest rank [s].
    """

    def __init__(self, meter: ShardMeter, duration: Duration) -> None:
        self._meter = meter
        self._duration = duration
        self._model: tuple[Any, Any] | None = None
        self._wall_time = 0.0
        self._due = 1
        self.time = 0.0

    def measure(self, step: int, x: Any, extras: Any, wall_time: float) -> Summary | None:
        """Return the summary of the previous step if a record shows it, or that of step 0.

        It is collective, and gets this rank's iterate, extras and clock [s] after every step.
        """
        # A rank that has just joined learns from the others when the step began.
        start = self.time
        start, self.time = self._meter.find_latest(start, start + wall_time - self._wall_time)
        self._wall_time = wall_time
        previous = self._model or (x, extras)
        self._model = x, extras
        if step == 0:
            return self._meter.measure(x, extras)
        self._pass_records(start if step > 1 else 0.0)
        return self._meter.measure(*previous) if self._pass_records(self.time) else None

    def _pass_records(self, time: float) -> bool:
        """Skip the records before a time [s]; return whether there was one."""
        first = self._due
        while self._due <= self._duration.records and self._duration.is_past(self._due, time):
            self._due += 1
        return self._due > first
