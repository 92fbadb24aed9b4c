"""The step at which a restarted or late rank joins a loop over steps.

It joins at the first step that no running rank has begun by then. Until one of them begins that
step, the rank is *early*: it may compute, but it does not count as running, and its neighbor
operations and collectives wait. So no later joiner misses a message, and any number of ranks join
at the same step.

In an asynchronous run, steps are not matched between ranks. No rank is early there, and each
continues after the highest step of the others.
"""

from __future__ import annotations

import math
from heapq import heappop, heappush
from typing import final

import numpy as np

from dectool.sim._mailbox import Receipt
from dectool.sim._scheduler import Scheduler
from dectool.sim._task import Task
from dectool.sim.faults._incarnation import Incarnation


@final
class Joining:
    """Which ranks are running, and which are about to join.

    Args:
        scheduler: Scheduler of the run.

    Attributes:
        steps: The step that each rank has last begun while running; -1 before any.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.steps = np.full(scheduler.size, -1)
        self._running = set(range(scheduler.size))
        self._starting: set[int] = set()
        self._early: dict[Incarnation, list[Receipt]] = {}
        self._first_step = 0
        self._returns = [math.inf]

    def expect_return(self, time: float) -> None:
        """Note that a rank will start at a time [s]."""
        heappush(self._returns, time)

    def start(self, life: Incarnation) -> None:
        """Note that a rank has started, and is on its way to its first step."""
        self._starting.add(life.rank)

    def is_expected(self, time: float) -> bool:
        """Return whether a rank may join before a time [s], so that no step may run ahead of it."""
        while self._returns[0] < self._scheduler.env.now:
            heappop(self._returns)
        return bool(self._starting or self._early) or self._returns[0] < time

    def join(self, life: Incarnation, step: int, *, is_synchronous: bool) -> int:
        """Return the first step of a rank that would begin at ``step``."""
        self._starting.discard(life.rank)
        latest = int(self.steps.max())
        step = max(step, latest + 1)
        if is_synchronous and latest >= 0 and self._running:
            self._early[life] = []
            self._first_step = step
        else:
            self._running.add(life.rank)
        return step

    def begin(self, life: Incarnation, time: float) -> None:
        """Note that a rank begins its ``step`` at a time [s]."""
        if life in self._early:
            return
        self.steps[life.rank] = life.step
        if self._early and life.step >= self._first_step:
            self._release(time)

    def leave(self, life: Incarnation, time: float) -> None:
        """Note that a rank has crashed, has finished, or is absent from the start."""
        self._running.discard(life.rank)
        self._starting.discard(life.rank)
        self._early.pop(life, None)
        if self._early and not self._running:
            self._release(time)

    def wait_if_early(self, life: Incarnation, task: Task) -> None:
        """Block a task that is about to communicate until its rank is running."""
        if life in self._early:
            receipt = Receipt((life.rank, life.rank, ("its first step",)), 0.0)
            self._early[life].append(receipt)
            self._scheduler.wait(task, [receipt])

    def _release(self, time: float) -> None:
        early, self._early = self._early, {}
        for life, receipts in early.items():
            self._running.add(life.rank)
            self.steps[life.rank] = life.step
            for receipt in receipts:
                self._scheduler.complete(receipt, None, time)
