"""The recent rates of a worker, over whole rounds of its communication.

Invariant: only one thread records, and readers take no lock, so ``dectool status`` never delays a
step.
"""

from __future__ import annotations

import itertools
from collections import deque
from typing import NamedTuple, final

_WINDOW = 10.0
"""Time that a rate covers at least, once the worker is that old [s]."""


class _MeterSample(NamedTuple):
    """The time [s] of a step, the steps recorded before it, and the bytes sent so far."""

    time: float
    steps: int
    nbytes: int


@final
class RateMeter:
    """Follows the steps of one thread; any other may ask for the rates.

    A strategy such as DiLoCo sends nearly everything in one step of many, so a window of fixed
    length would show either nothing or too much. This one begins and ends with such a step.
    """

    def __init__(self) -> None:
        """Keep samples of a worker's steps and traffic, from which its recent rates follow."""
        self._rounds = deque[_MeterSample]()  # the recent steps that sent much: ends of rounds
        # The samples of the first and of the latest step.
        self._first: _MeterSample | None = None
        self._last: _MeterSample | None = None
        self._step = -1  # the run's step at the latest sample

    def record(self, now: float, step: int, nbytes: int) -> None:
        """Note the time [s], the run's step and the bytes sent so far.

        Called after each step; a repeated ``step`` is ignored. The steps that end a round of
        communication are kept, as far back as needed to cover ``_WINDOW``.
        """
        if step == self._step:
            return
        first = self._first
        last = self._last
        rounds = self._rounds
        self._step = step
        # It counts calls, since the run's step jumps when a checkpoint is loaded.
        self._last = reading = _MeterSample(now, 0 if last is None else last.steps + 1, nbytes)
        if first is None or last is None:
            self._first = reading
            rounds.append(reading)
        elif nbytes - last.nbytes > (nbytes - first.nbytes) / reading.steps / 2:
            # A step that sends more than half of the average ends a round.
            rounds.append(reading)
            while rounds[1].time <= now - _WINDOW:
                rounds.popleft()

    def measure_pause(self, now: float) -> float | None:
        """Return the time since the last step [s]."""
        return None if self._last is None else max(0.0, now - self._last.time)

    def measure_rates(self, now: float) -> tuple[float, float] | tuple[None, None]:
        """Return steps per second and bytes per second, once there has been a step.

        The rates cover whole rounds of communication. If the next round is overdue, the interval
        extends to ``now``, so that the rates of a stalled worker fall.
        """
        rounds = [*self._rounds]
        last = self._last
        if last is None or not last.steps:
            return None, None
        # `rounds` has samples of time, steps and bytes from recent rounds, oldest first.
        start = rounds[0]
        end = rounds[-1]
        longest_round = max(
            (later.time - earlier.time for earlier, later in itertools.pairwise(rounds)),
            default=0.0,
        )
        if now - end.time >= longest_round:  # the next round is overdue
            # After a long silence, the earlier rounds no longer count.
            start = end if now - end.time > max(_WINDOW, 2 * longest_round) else start
            end = last._replace(time=now)
        if (seconds := end.time - start.time) <= 0:
            return None, None
        return (end.steps - start.steps) / seconds, (end.nbytes - start.nbytes) / seconds
