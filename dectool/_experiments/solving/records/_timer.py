"""The records of a synchronous run with a duration.

Its ranks must end at the same step, so they report every step, and the recorder stops them. That
takes no message of the run, and so changes neither its simulated times nor its counts.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import final

from dectool._experiments.solving.arguments._duration import Duration, Standstill
from dectool.communicator import Observation


@final
class RecordTimer:
    """Selects for the time of each record the last step that all ranks have done by then."""

    def __init__(self, duration: Duration) -> None:
        self._duration = duration
        self._standstill = Standstill("the ranks", duration.most_at_one_time)
        self._latest: Observation | None = None
        self._due = 1
        self._wall_times: dict[int, float] = {}

    @property
    def is_over(self) -> bool:
        """Whether the last record has been selected."""
        return self._due > self._duration.records

    def select(self, observation: Observation) -> Iterator[tuple[int, Observation]]:
        """Yield the records that a new step settles: their steps, and observations by record index.

        Raises:
            LivelockError: Steps take no time.
        """
        latest = self._latest
        if latest is not None and observation.step <= latest.step:
            return  # a run that "stacked" could not finish repeats its first steps
        observation = self._include_waits(observation)
        self._latest = observation
        self._standstill.check(observation.time)
        if latest is None:
            yield observation.step, replace(observation, step=0)
            return
        while not self.is_over and self._duration.is_past(self._due, observation.time):
            yield latest.step, replace(latest, step=self._due)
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
        longest = max(time - self._wall_times.get(rank, 0.0) for rank, time in times.items())
        self._wall_times |= times
        before = 0.0 if self._latest is None else self._latest.time
        return replace(observation, time=before + longest)
