"""State of a simulated rank, its tasks, and the values that ranks report at a step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import greenlet
import simpy

from dectool.communicator import Channel, Observation
from dectool.sim._global_rng import RNGState
from dectool.sim._isolation import RankCopies

if TYPE_CHECKING:
    from dectool.sim._device import SimDevice

type _Greenlet = greenlet.greenlet  # in Task, a field hides the module


@dataclass(eq=False, repr=False, slots=True)
class RankState:
    """State that the tasks of one rank share: ports, counters, random generators and local data."""

    rank: int
    rng_state: RNGState | None = None
    device: SimDevice | None = None
    own: RankCopies | None = None
    send_port: float = 0.0
    receive_port: float = 0.0
    messages: int = 0
    bytes: int = 0
    computations: int = 0
    tasks: int = 0
    started_at: float = 0.0
    finished_at: float = 0.0
    windows: dict[Channel, Any] = field(default_factory=dict)  # its open parts, in a sampled run


class CallbackEvent(simpy.Event):
    """An event that runs its callbacks when due; each task reuses one to be resumed."""

    def __init__(self, env: simpy.Environment, callbacks: list[Callable[[Any], Any]]) -> None:
        self.env = env
        self.callbacks = callbacks
        self._value = None
        self._ok = True


@dataclass(eq=False, repr=False, slots=True)
class Task:
    """One thread of control of a rank, with its own clock: program or non-blocking operation."""

    state: RankState
    clock: float
    name: str
    greenlet: _Greenlet = field(init=False)
    wake: CallbackEvent = field(init=False)
    line: _Greenlet = field(init=False)
    resume: Callable[[Any], Any] = field(init=False)
    missing: int = 0
    wake_at: float = 0.0
    waits: Sequence[Any] | None = None
    receipt: object = None  # that of a non-blocking operation's result
    polls: int = 0
    untimed: bool = False  # inside a calibrated collective, whose messages take no time
    frame: Any = None  # where its calls are logged, if the run has an EngineLog

    def kill(self) -> None:
        """Unwind it now; left to the collector, a greenlet would set another rank's modes."""
        for line in (self.line, self.greenlet):
            if not line.dead:
                line.throw(greenlet.GreenletExit)

    def go_on_with(self, line: _Greenlet) -> None:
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

    def expect(self, state: RankState) -> None:
        """Wait for one more rank, whose value replaces any that it has given before a crash."""
        self.left += 1
        if self.values[state.rank] is not None:
            self.values[state.rank] = None
            self.messages -= state.messages
            self.bytes -= state.bytes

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
