"""State of a simulated rank, its tasks, and the values that ranks report at a step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import greenlet
import simpy

from dectool.communicator import Observation
from dectool.sim._global_rng import RNGState
from dectool.sim._isolation import Own

if TYPE_CHECKING:
    from dectool.sim._device import SimDevice


class RankState:
    """State that the tasks of one rank share: ports, counters, random generators and own data."""

    __slots__ = (
        "bytes",
        "computations",
        "device",
        "finished_at",
        "messages",
        "own",
        "rank",
        "receive_port",
        "rng_state",
        "send_port",
        "tasks",
    )

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.rng_state: RNGState | None = None
        self.device: SimDevice | None = None
        self.own: Own | None = None
        self.send_port = 0.0
        self.receive_port = 0.0
        self.messages = 0
        self.bytes = 0
        self.computations = 0
        self.tasks = 0
        self.finished_at = 0.0


class CallbackEvent(simpy.Event):
    """An event that runs its callbacks when due; each task reuses one to be resumed."""

    def __init__(self, env: simpy.Environment, callbacks: list[Callable[[Any], Any]]) -> None:
        self.env = env
        self.callbacks = callbacks
        self._value = None
        self._ok = True


class Task:
    """One thread of control of a rank, with its own clock: program or non-blocking operation."""

    __slots__ = (
        "clock",
        "greenlet",
        "line",
        "missing",
        "name",
        "polls",
        "receipt",
        "resume",
        "state",
        "untimed",
        "waits",
        "wake",
        "wake_at",
    )

    def __init__(self, state: RankState, clock: float, name: str) -> None:
        self.state = state
        self.clock = clock
        self.name = name
        self.greenlet: greenlet.greenlet
        self.wake: CallbackEvent
        self.line: greenlet.greenlet
        self.resume: Callable[[Any], Any]
        self.missing = 0
        self.wake_at = 0.0
        self.waits: Sequence[Any] | None = None
        self.receipt: object = None  # that of a non-blocking operation's result
        self.polls = 0
        self.untimed = False  # inside a calibrated collective, whose messages take no time

    def kill(self) -> None:
        """Unwind it now; left to the collector, a greenlet would set another rank's modes."""
        for line in (self.line, self.greenlet):
            if not line.dead:
                line.throw(greenlet.GreenletExit)

    def go_on_with(self, line: greenlet.greenlet) -> None:
        """Set the greenlet to resume next: a program may block in a greenlet that it created."""
        self.line, self.resume = line, line.switch


class Gathering:
    """Values, latest clock and counters of one step, collected from ranks as they reach it."""

    def __init__(self, size: int, expected: int) -> None:
        self.left = expected
        self.values: list[Any] = [None] * size
        self.time = 0.0
        self.messages = 0
        self.bytes = 0

    def add(self, task: Task, value: Any) -> None:
        """Add one rank's value, clock and counters."""
        self.values[task.state.rank] = value
        self.time = max(self.time, task.clock)
        self.messages += task.state.messages
        self.bytes += task.state.bytes
        self.left -= 1

    def observation(self, step: int) -> Observation:
        """Return the observation of all ranks at the step."""
        return Observation(
            step,
            self.values,
            stacked=False,
            time=self.time,
            messages=self.messages,
            bytes=self.bytes,
        )
