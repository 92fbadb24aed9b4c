"""Waits for a message from any rank.

Clocks run ahead of the event loop, so a rank that is behind may yet send a message that arrives
before all known ones. A wait is therefore decided only after all other events of its time.

Without latency, the end of one wait can cause a message for another at the same time. So they end
one by one, in rank order, and those that have a message before those that time out.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import final

from dectool.communicator import Channel
from dectool.communicator._wait_report import ANY_RANK
from dectool.errors import LivelockError
from dectool.sim._arrivals import Address, Arrivals
from dectool.sim._mailbox import MISSING, Mailbox, Receipt
from dectool.sim._scheduler import LAST, MOST_POLLS, Scheduler
from dectool.sim._task import CallbackEvent, Task


@dataclass(eq=False, slots=True)
class _Wait:
    """One call, which ends at ``time`` [s] unless an earlier message becomes known."""

    task: Task
    address: Address
    to_group: Callable[[int], int]
    receipt: Receipt
    time: float
    times_out: bool = True
    alarm: CallbackEvent | None = None


@final
class AnySource:
    """The tasks of a run that wait for any rank; it is created when the first one does."""

    def __init__(self, scheduler: Scheduler, mailbox: Mailbox) -> None:
        self._scheduler = scheduler
        self._env = scheduler.env
        self._waits: dict[Address, _Wait] = {}
        # A heap of the waits whose time has come; `_end_next` is scheduled while it has any.
        self._due: list[tuple[float, bool, int, int, int, _Wait]] = []
        self._numbers = itertools.count()
        self._arrivals = Arrivals(self._bring_forward)
        mailbox.index_in(self._arrivals)

    def will_end(self, task: Task) -> bool:
        """Return whether a task's wait has a timeout, or a message that is on its way."""
        return any(wait.task is task and wait.time < math.inf for wait in self._waits.values())

    def find_sender(
        self, task: Task, channel: Channel, until: float, to_group: Callable[[int], int]
    ) -> int | None:
        """Block until a message arrives, and return its source; ``None`` at time ``until`` [s].

        The source is a rank of the channel's group, to which ``to_group`` maps those of the run.

        Raises:
            LivelockError: The task keeps polling while its clock stands still.
        """
        rank = task.state.rank
        address = rank, channel
        receipt = Receipt((ANY_RANK, rank, channel), 0.0)
        wait = _Wait(task, address, to_group, receipt, max(until, task.clock))
        self._waits[address] = wait
        self._bring_forward(address)
        if wait.times_out and until < math.inf:
            self._set_alarm(wait)
        try:
            source: int | None = self._scheduler.wait(task, [receipt])[0]
        finally:  # also if the rank crashes
            del self._waits[address]
            self._cancel_alarm(wait)
        task.polls = task.polls + 1 if source is None else 0
        if task.polls > MOST_POLLS:
            raise LivelockError(
                f"rank {rank} called recv_any(timeout=0) {MOST_POLLS} times at t = "
                f"{task.clock:.4g} s: virtual time does not advance while polling. Call "
                "comm.elapse(seconds) between polls, or pass a longer timeout"
            )
        return source

    def _bring_forward(self, address: Address) -> None:
        """Let the wait at an address end with the first known message, if that is in time."""
        wait = self._waits.get(address)
        if wait is None:
            return
        time = max(self._arrivals.find_first(address, wait.to_group)[0], wait.task.clock)
        if time < wait.time or (wait.times_out and time == wait.time < math.inf):
            wait.time = time
            wait.times_out = False
            self._set_alarm(wait)

    def _set_alarm(self, wait: _Wait) -> None:
        self._cancel_alarm(wait)
        wait.alarm = CallbackEvent(self._env, [lambda event: self._enqueue(wait)])
        self._env.schedule(wait.alarm, delay=max(0.0, wait.time - self._env.now))

    def _cancel_alarm(self, wait: _Wait) -> None:
        if wait.alarm is not None:
            self._env.cancel(wait.alarm)

    def _enqueue(self, wait: _Wait) -> None:
        if not self._due:
            self._schedule_next(0.0)
        # A rank that polls repeatedly must let the others have their turn.
        polls = wait.task.polls if wait.times_out and wait.time == wait.task.clock else 0
        rank = wait.task.state.rank
        heappush(self._due, (wait.time, wait.times_out, polls, rank, next(self._numbers), wait))

    def _schedule_next(self, delay: float) -> None:
        self._env.schedule(CallbackEvent(self._env, [self._end_next]), LAST, delay)

    def _end_next(self, event: object) -> None:
        env = self._env
        # SimPy adds a delay to its time, so events of one instant can differ in the last bit.
        if env.now < env.peek() <= math.nextafter(self._due[0][0], math.inf):
            self._schedule_next(env.peek() - env.now)
            return
        wait = heappop(self._due)[-1]
        if self._waits.get(wait.address) is wait and wait.receipt.content is MISSING:
            _, source = self._arrivals.find_first(wait.address, wait.to_group)
            self._scheduler.complete(wait.receipt, None if wait.times_out else source, wait.time)
        if self._due:
            self._schedule_next(0.0)
