"""State of a rank between one start and its crash.

Invariant: a restart creates a new :class:`Incarnation`, which inherits only counters and ports. The
tasks of the old one keep theirs, so they can never act for the restarted rank.
"""

from __future__ import annotations

from typing import Self, final

from dectool.communicator import Channel
from dectool.communicator.operations._membership import Numbered, first_number
from dectool.sim._task import RankState, Task


@final
class Incarnation(RankState):
    """State of a rank from a start to the next crash.

    Args:
        rank: The rank.
        dies_at: Time of its crash [s]; ``inf`` for never.

    Attributes:
        gone: Whether the crash has ended its program.
        over: Whether the crash event has happened, so that the rank cannot send any more.
        finished: Whether its program has returned.
        silent: Whether its non-blocking operations have ended too, so that it sends no more.
        restarts: Number of its crashes so far.
        step: The step that it is in; see :meth:`Communicator.steps`.
        first_step: The first step at which it is observed.
        joined: Whether its first step is known.
        floor: Number of the first neighbor operation that it participates in.
        joins: The same for each channel, where the program does not use ``steps``.
        number: Number of its earlier incarnations, with the absence before a late join.
        admitted: Whether it is a member, or has been admitted and will be.
        trained: Optimizer steps of the run at its position; -1 without a distributed optimizer.
        optimizer_steps: The same as ``trained``, but also counted if no rank can return.
        missed: Highest number of a neighbor operation whose messages it may have missed.
        replaying: Whether its loop is catching up with the others, which takes no time.
        has_worked_alone: Whether it has run a collective or a step by itself, before it joined.
        own_steps, earlier_steps: Those that it and its predecessors have taken at their own pace.
        longest_wait: The longest of its waits that have ended [s].
        launched: Its tasks, of which some may have ended.
    """

    __slots__ = (
        "admitted",
        "dies_at",
        "earlier_steps",
        "finished",
        "first_step",
        "floor",
        "gone",
        "has_worked_alone",
        "joined",
        "joins",
        "launched",
        "longest_wait",
        "missed",
        "number",
        "optimizer_steps",
        "over",
        "own_steps",
        "replaying",
        "restarts",
        "silent",
        "step",
        "trained",
    )

    def __init__(self, rank: int, dies_at: float) -> None:
        super().__init__(rank)
        self.dies_at = dies_at
        self.gone = False
        self.over = False
        self.finished = False
        self.silent = False
        self.restarts = 0
        self.number = self.optimizer_steps = 0
        self.admitted = True
        self.trained = self.missed = -1
        self.replaying = self.has_worked_alone = False
        self.own_steps = self.earlier_steps = 0
        self.longest_wait = 0.0
        self.launched: list[Task] = []
        self.step = -1
        self.first_step = 0.0
        self.joined = True
        self.floor = 0.0
        self.joins: dict[Channel, int] = {}

    def successor(self, dies_at: float, *, crashed: bool) -> Self:
        """Return the state after the next start, with the counters of this one."""
        life = type(self)(self.rank, dies_at)
        life.send_port, life.receive_port = self.send_port, self.receive_port
        life.messages, life.bytes = self.messages, self.bytes
        life.computations = self.computations
        life.restarts = self.restarts + crashed
        life.earlier_steps = self.earlier_steps + self.own_steps
        life.number = self.number + 1
        life.joined = life.admitted = False
        return life

    @property
    def base(self) -> int:
        """Number of the first neighbor operation after its latest optimizer step; 0 before any."""
        return first_number(self.trained)

    @property
    def reason(self) -> str:
        """Text that follows "rank 3" in errors of ranks that wait for a message it never sends."""
        if self.silent:
            return f"whose program returned at t = {self.finished_at:.4g} s"
        return "which only participates in later operations"

    def is_observed_at(self, step: int) -> bool:
        """Return whether the rank is observed at a step."""
        return self.first_step <= step

    def first_number(self, channel: Channel) -> float:
        """Return the number of the first operation on a channel that the rank participates in."""
        return max(self.floor, self.joins.get(channel, 0))

    def joined_after(self, channel: Channel) -> bool:
        """Return whether a channel belongs to an operation before the rank's first one."""
        last = channel[-1]
        return isinstance(last, Numbered) and last.number < self.first_number(channel[:-1])
