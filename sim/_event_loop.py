"""SimPy's event loop, with events that can be canceled."""

from __future__ import annotations

import math
from heapq import heapify, heappop
from typing import final

import simpy

PASSED = 1.0 - 2.0**-49
"""Fraction of an event's time that every clock has passed, allowing for rounding error."""

_CANCELED: simpy.events.EventCallbacks = []
"""The callbacks of every canceled event."""


@final
class EventLoop(simpy.Environment):
    """An event loop in which a canceled event does not count as something yet to happen."""

    def __init__(self) -> None:
        super().__init__()
        self._cancellations = 0  # since the queue was last compacted
        self._callbacks: simpy.events.EventCallbacks = []  # of the event being processed
        self._deadline = 0.0

    def cancel(self, event: simpy.Event) -> None:
        """Cancel a scheduled event, unless it has happened."""
        if not event.callbacks:
            return
        event.callbacks = _CANCELED
        self._cancellations += 1
        queue = self._queue
        if 2 * self._cancellations > len(queue):
            queue[:] = [entry for entry in queue if entry[3].callbacks is not _CANCELED]
            heapify(queue)
            self._cancellations = 0

    def step_until(self, deadline: float) -> bool:
        """Process the next event if it is due by a time [s]; return whether there was one."""
        queue = self._queue
        if not queue or queue[0][0] > deadline:
            return False
        time, _, _, event = heappop(queue)
        if (callbacks := event.callbacks) is not _CANCELED:
            self._now, self._callbacks, self._deadline = time, callbacks, deadline
            event.callbacks = None  # type: ignore[assignment]
            for callback in callbacks:
                callback(event)
        return True

    def skip_to(self, time: float, running: object) -> bool:
        """Advance to a time [s] if nothing can happen until then; return whether it did.

        Args:
            time: The time, which is rounded as that of a scheduled event would be.
            running: The callback that asks; others of the same event may have yet to run.
        """
        now, queue = self._now, self._queue
        if time > now:
            now += time - now
        is_idle = now <= self._deadline and (not queue or queue[0][0] * PASSED > now)
        if not is_idle or self._callbacks[-1] is not running:
            return False
        self._now = now
        return True

    def peek(self) -> float:
        """Return the time of the next event [s], or ``inf`` if there is none."""
        queue = self._queue
        while queue and queue[0][3].callbacks is _CANCELED:
            heappop(queue)
        return queue[0][0] if queue else math.inf
