"""SimPy's event loop, with events that can be canceled."""

from __future__ import annotations

import math
from heapq import heapify, heappop
from typing import final

import simpy

_CANCELED: simpy.events.EventCallbacks = []
"""The callbacks of every canceled event."""


@final
class EventLoop(simpy.Environment):
    """An event loop in which a canceled event does not count as something yet to happen."""

    def __init__(self) -> None:
        super().__init__()
        self._cancellations = 0  # since the queue was last compacted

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
            self._now = time
            event.callbacks = None  # type: ignore[assignment]
            for callback in callbacks:
                callback(event)
        return True

    def peek(self) -> float:
        """Return the time of the next event [s], or ``inf`` if there is none."""
        queue = self._queue
        while queue and queue[0][3].callbacks is _CANCELED:
            heappop(queue)
        return queue[0][0] if queue else math.inf
