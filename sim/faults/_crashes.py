"""Crashes, restarts and late starts of ranks, and the notification of ranks that wait for them.

Invariant: unless its view is revoked, a receive from a rank that is down fails only when no message
for it is in flight and its sender can send no more.

Crash times are known in advance. Since clocks run ahead of the event loop, a task ends when its own
clock reaches the crash. The crash is also an event: it ends the rank's waiting tasks, empties its
mailbox and notifies ranks that wait for it. No rank is notified earlier, because the crashing rank
may be behind them and still send. A rank whose program has returned counts as unavailable too;
otherwise a rank that restarts late would wait for it in a deadlock.

A fault that is given in steps gets its time from the task that completes the step, once the event
loop has reached that task's clock.
"""

from __future__ import annotations

import math
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import greenlet

from dectool.communicator import Channel, Message, Observer
from dectool.communicator.operations import Missing
from dectool.communicator.operations._membership import STEP, Reliable, Ticket
from dectool.errors import UnsupportedOperation
from dectool.sim._engine import Engine
from dectool.sim._mailbox import MISSING, Key, Mailbox, Receipt
from dectool.sim._task import RankState, Task
from dectool.sim.compute import _ComputeTimes
from dectool.sim.faults._counters import Account
from dectool.sim.faults._fault import Steps
from dectool.sim.faults._incarnation import Incarnation
from dectool.sim.faults._joining import Joining
from dectool.sim.faults._membership import MembershipService
from dectool.sim.faults._messages import Partition
from dectool.sim.faults._plan import FaultPlan, Gap, make_gap
from dectool.sim.faults._ranks import Crash, LateJoin
from dectool.sim.network import NetworkModel
from dectool.sim.trace import Trace

REVOKED = "whose group has lost a member"

_RESTART = 1e-3
"""Shortest time after which a rank that was left out starts again [s]."""


class MortalEngine(Engine):
    """Engine whose ranks may crash, restart and join late.

    Args:
        size: Number of ranks.
        network: Network model, which determines the arrival times.
        compute: Compute times of all ranks.
        trace: Record of spans and messages, or ``None``.
        observer: Receives the observation of each complete step, or ``None``.
        plan: All faults of the run.
        detection: Failure detection delay [s].
        min_workers: Number of ranks below which the others pause.

    Attributes:
        begun: Highest number that a rank has begun, on each channel of neighbor operations.
        highest: The highest of these, except for the numbers of non-blocking operations.
        joining: The steps of the ranks, and the ranks that are about to join them.
        training: The ranks that have a distributed optimizer.
    """

    def __init__(
        self,
        size: int,
        network: NetworkModel,
        compute: _ComputeTimes,
        trace: Trace | None,
        observer: Observer | None,
        plan: FaultPlan,
        detection: float,
        min_workers: int,
    ) -> None:
        super().__init__(size, network, compute, trace, observer)
        self._mailbox = Mailbox(network.receive_overhead, by_rank=True)
        self.plan = plan
        self.account = Account()
        self.begun: dict[Channel, int] = {}
        self.highest = -1
        self.joining = Joining(self)
        self.training: set[int] = set()
        self._detection = detection
        self._ends: dict[tuple[int, int], Gap] = {}
        self.lives = [Incarnation(rank, plan.next_death(rank, 0.0)) for rank in range(size)]
        self.ranks = list[RankState](self.lives)
        self.membership = MembershipService(self, self.lives, plan, min_workers)
        self._in_flight: Counter[Key] = Counter()
        self._awaited: Counter[int] = Counter()
        self._by_greenlet: weakref.WeakKeyDictionary[greenlet.greenlet, Task] = (
            weakref.WeakKeyDictionary()
        )
        self._programs: dict[int, tuple[Callable[[Task], Any], list[Any]]] = {}

    # -- life and death ------------------------------------------------------------------------

    def _begin(self, state: RankState, program: Callable[[Task], Any], values: list[Any]) -> None:
        rank = state.rank
        self._programs[rank] = (program, values)
        for gap in self.plan.list_timed_gaps(rank):
            self._schedule_gap(rank, gap)
        absent = self.plan.gap(rank, 0.0)
        if absent is None:
            super()._begin(state, program, values)
        else:
            self.lives[rank].dies_at = 0.0
            self.lives[rank].over = True
            self._ends[rank, 0] = absent
            self.joining.leave(self.lives[rank], 0.0)
            self._record_departure(self.lives[rank], absent)

    def _schedule_gap(self, rank: int, gap: Gap, *, has_begun: bool = False) -> None:
        # An event cannot be cancelled, and `leave_out` may merge its gap into another meanwhile.
        def unless_absorbed(act: Callable[[int, Gap], None]) -> Callable[[], None]:
            return lambda: act(rank, gap) if gap in self.plan.gaps[rank] else None

        if gap.crashed and not has_begun:
            self.at(gap.start, unless_absorbed(self._crash))
        if gap.stop < math.inf:
            self.at(gap.stop, unless_absorbed(self._restart))
            self.joining.expect_return(gap.stop)

    def expel(self, task: Task, until: float = 0.0) -> NoReturn:
        """End a task's incarnation. Its rank restarts when it is connected, from ``until`` on."""
        self.catch_up(task)
        life = self._life(task)
        soonest = max(until, task.clock + max(self._detection, _RESTART))
        gap = self.plan.leave_out(life.rank, task.clock, self.plan.reconnects(life.rank, soonest))
        self._end_now(task, gap)

    def _end_now(self, task: Task, gap: Gap) -> NoReturn:
        life = self._life(task)
        life.dies_at = gap.start
        self._schedule_gap(life.rank, gap)
        self._end_task(task, life)
        raise greenlet.GreenletExit

    def reach_step(self, task: Task, steps: int) -> None:
        """Begin and end the faults that wait for the task's rank to complete this many steps."""
        plan, rank = self.plan, task.state.rank
        if not plan.triggers.find_due(rank, steps):
            return
        self.catch_up(task)  # another rank may get there at an earlier time
        crash = None
        for trigger in plan.triggers.find_due(rank, steps):
            plan.fire(trigger, task.clock)
            fault, ends = trigger.fault, trigger.argument in ("stop", "restart_after")
            if isinstance(fault, Crash) and not ends:
                crash = fault
            elif isinstance(fault, Partition) and ends:
                self._end_gaps(fault.ranks, task.clock, own=False)
            elif isinstance(fault, Crash | LateJoin) and plan.triggers.has_fired(fault, "at"):
                self._end_gaps([fault.rank], task.clock, own=True)
        if crash is not None:
            gap = make_gap(crash, task.clock)
            if isinstance(crash.restart_after, Steps):
                # A faster rank may have passed the step of the restart already.
                restart = plan.triggers.get_time(crash, "restart_after")
                gap = gap._replace(stop=max(restart, task.clock + _RESTART))
            self._end_now(task, plan.add_gap(rank, gap))

    def _end_gaps(self, ranks: Sequence[int], time: float, *, own: bool) -> None:
        """Restart those of some ranks, and of their units, that are left out for ever.

        With ``own``, the given ranks also return from a crash or join.
        """
        mates = (mate for rank in ranks for mate in self.membership.unit(rank))
        for rank in sorted({*ranks, *mates}):
            life, gap = self.lives[rank], self.plan.gap(rank, time)
            if gap is None or gap.stop < math.inf or life.finished:
                continue
            if gap.left_out:
                stop = self.plan.reconnects(rank, max(time, gap.start + _RESTART))
            elif own and rank in ranks:
                stop = max(time, gap.start + _RESTART)
            else:
                continue
            gap = self.plan.end_gap(rank, gap, stop)
            if life.gone and gap.stop < math.inf:
                self._main_left += 1  # the run had stopped waiting for it
            self._schedule_gap(rank, gap, has_begun=life.over)

    def _launch(self, task: Task, body: Callable[[Any], None]) -> None:
        super()._launch(task, body)
        self._by_greenlet[task.greenlet] = task
        life = self._life(task)
        life.launched = [*self._list_tasks(life), task]

    def _list_tasks(self, life: Incarnation) -> list[Task]:
        return [task for task in life.launched if task in self._tasks]

    def _main_body(
        self, task: Task, program: Callable[[Task], Any], values: list[Any]
    ) -> Callable[[Any], None]:
        def whole(task: Task) -> Any:
            value = program(task)
            self._exit_if_crashed(task)
            life = self._life(task)
            if life.has_worked_alone and not life.joined:
                raise UnsupportedOperation(
                    f"rank {life.rank} started again, and its program returned before it reached "
                    "the step of the other ranks, so it has worked alone; write the loop as "
                    "`for step in comm.steps(...)`, or give a script a --strategy"
                )
            life.finished = True
            life.finished_at = max(life.finished_at, task.clock)
            self._notify_if_silent(life)
            self.joining.leave(life, task.clock)
            self.membership.update()
            return value

        return super()._main_body(task, whole, values)

    def _current_task(self) -> Task:
        """Return the running task, even from a greenlet its program created."""
        current = greenlet.getcurrent()
        while current not in self._by_greenlet:
            current = current.parent
        return self._by_greenlet[current]

    def _life(self, task: Task) -> Incarnation:
        life = task.state
        assert isinstance(life, Incarnation)
        return life

    def _notify_if_silent(self, life: Incarnation) -> None:
        """Notify ranks that wait for this one if its last task is about to return."""
        if not life.finished or life.tasks > 1:
            return
        life.silent = True
        if not self._awaited[life.rank]:
            return
        for receipt in self._mailbox.sweep(self._waits_for(life.rank, math.inf), life.rank):
            self._fail_receive(receipt, life.reason, life.finished_at + self._detection)

    def _waits_for(self, rank: int, before: float) -> Callable[[Receipt], bool]:
        """Return a predicate for receipts that wait on ``rank`` for a message it never sent.

        Messages in flight when the rank stopped still arrive, so as many receipts are left out.
        ``before``: only receipts that have waited since before this time [s].
        """
        seen: Counter[Key] = Counter()

        def waits(receipt: Receipt) -> bool:
            if receipt.key[0] != rank or receipt.content is not MISSING:
                return False
            seen[receipt.key] += 1
            tag = receipt.key[2][0]
            of_life = type(tag) is Reliable and tag.lives is not None
            if of_life and tag.lives[rank] != self.lives[rank].number:
                return False  # it waits for another incarnation of the rank
            return seen[receipt.key] > self._in_flight[receipt.key] and (
                of_life or receipt.arrival < before
            )

        return waits

    def _complete_background(self) -> None:
        """Do nothing: failures after all programs have returned are irrelevant."""

    def _exit_if_crashed(self, task: Task) -> None:
        """End a task whose clock has reached the crash of its rank."""
        life = self._life(task)
        if task.clock >= life.dies_at:
            self._end_task(task, life)
            raise greenlet.GreenletExit

    def _end_task(self, task: Task, life: Incarnation) -> None:
        """Remove a task; the end of the main task is that of its rank's program."""
        if task in self._tasks:
            self._tasks.discard(task)
            life.tasks -= 1
            if not task.name and not life.gone:
                gap = self.plan.gap(life.rank, life.dies_at)
                assert gap is not None
                if self.sampler is not None:
                    self.sampler.note_crash(life.rank, gap.start)
                self._record_departure(life, gap)

    def _record_departure(self, life: Incarnation, gap: Gap) -> None:
        """Stop waiting for a terminated rank, in observations and at the end of the run."""
        life.gone = True
        if gap.crashed:
            self.account.event(life.rank, "left out" if gap.left_out else "crash", gap.start)
            life.finished_at = max(life.finished_at, gap.start)
        for step in sorted(self._observations):
            gathering = self._observations.get(step)
            if gathering is None or gathering.values[life.rank] is not None:
                continue
            if life.is_observed_at(step):
                gathering.left -= 1
                if not gathering.left and self._hand_over(step):
                    return
        if gap.stop == math.inf:
            self._main_left -= 1
            if not self._main_left and not self._finished.triggered:
                self._finished.succeed()

    def _crash(self, rank: int, gap: Gap) -> None:
        """Handle the crash event: end the rank's tasks and notify ranks that wait for it."""
        life = self.lives[rank]
        if life.over and gap.left_out:
            return  # the crash of another rank of its unit has ended it before this event
        if self._traffic is not None:
            self._traffic.abort(rank, gap.start)
        life.over = True
        self._ends.setdefault((rank, life.number), gap)
        # Its program has returned, so there is no main task whose end would record the crash.
        if life.finished and life.dies_at == gap.start and not gap.left_out:
            self.account.event(rank, "crash", gap.start)
        for task in sorted(self._list_tasks(life), key=lambda task: task.name):
            self._trace_open_wait(task, gap.start)
            task.clock = max(task.clock, gap.start)
            self._end_task(task, life)
            task.kill()
        for receipt in self._mailbox.sweep(lambda one: self._is_lost_with(one, rank, gap), rank):
            source, _, _ = receipt.key
            if receipt.content is MISSING:
                self._awaited[source] -= 1
            elif isinstance(receipt.content, Message):
                self.account.lose(source, rank, "receiver crashed", receipt.content.nbytes)
        for mate in (self.lives[other] for other in self.membership.unit(rank)):
            if not (mate.over or mate.gone or mate.finished):
                shared = self.plan.leave_out(mate.rank, gap.start, gap.stop)
                mate.dies_at = gap.start
                self._crash(mate.rank, shared)
                self._schedule_gap(mate.rank, shared)
        for receipt in self._mailbox.sweep(self._waits_for(rank, gap.stop), rank):
            self._fail_receive(receipt, gap.reason, gap.start + self._detection)
        for window in self.windows.values():
            window.lose(rank, gap.reason, gap.start + self._detection)
        self.joining.leave(life, gap.start)
        self.membership.update()

    def revoke(self, tag: Reliable, time: float) -> None:
        """Fail all receives of a view, so that no member waits for one that has given up."""
        if tag in self.membership.revoked:
            return
        self.membership.revoked[tag] = time
        for receipt in self._mailbox.sweep(
            lambda one: one.content is MISSING and one.key[2][0] == tag
        ):
            self._fail_receive(receipt, REVOKED, time)

    def _is_lost_with(self, receipt: Receipt, rank: int, gap: Gap) -> bool:
        """Return whether a receipt belongs to the incarnation of ``rank`` that crashed."""
        if receipt.key[1] != rank:
            return False
        if receipt.key[0] in self.membership.unit(rank):
            return True
        late = self._detection if isinstance(receipt.content, Missing) else 0.0
        return receipt.content is MISSING or receipt.arrival - late < gap.stop

    def _restart(self, rank: int, gap: Gap) -> None:
        """Start the program of a rank that restarts or joins late."""
        old = self.lives[rank]
        if old.finished:
            return
        self.account.event(rank, "restart" if gap.crashed else "join", gap.stop)
        life = old.successor(self.plan.next_death(rank, gap.stop), crashed=gap.crashed)
        life.missed = self.highest
        life.started_at = gap.stop
        # In a loop over steps, it takes part in nothing until it has entered one or is admitted.
        if self.training or self.joining.steps.max() >= 0:
            life.first_step = life.floor = math.inf
        else:
            life.joins = {channel: number + 1 for channel, number in self.begun.items()}
        self.lives[rank] = self.ranks[rank] = life
        self.training.discard(rank)
        self.joining.start(life)
        if not self._is_synchronous:
            self.joining.steps[rank] = -1
        self.fail_earlier_receives(life)
        program, values = self._programs[rank]
        task = Task(life, gap.stop, "")
        self._launch(task, self._main_body(task, program, values))

    def fail_earlier_receives(self, life: Incarnation) -> None:
        """Notify ranks that wait for this one in operations before its first."""
        waits = self._waits_for(life.rank, math.inf)
        early = self._mailbox.sweep(
            lambda one: waits(one) and life.joined_after(one.key[2]), life.rank
        )
        for receipt in early:
            self._fail_receive(receipt, life.reason, receipt.arrival)

    @property
    def _is_synchronous(self) -> bool:
        """Whether the steps of the ranks are matched."""
        return not (self.windows or getattr(self._observer, "asynchronous", False))

    def enter(self, task: Task, step: int) -> int:
        """Begin a step and return it; a restarted rank continues as :class:`Joining` says."""
        life = self._life(task)
        if not life.joined:
            self.catch_up(task)
            if self.training:
                return step  # it rejoins when it creates its optimizer
            step = self._join(task, step)
        elif self._is_synchronous and self._may_have_joiner(task.clock):
            self.catch_up(task)
        if life.step < 0:
            # The rank takes part in no operation from before its first step, even if others still
            # do.
            life.floor = (step + 1) * STEP
            if self._awaited[life.rank]:
                self.fail_earlier_receives(life)
        life.step = step
        self.joining.begin(life, task.clock)
        return step

    def _may_have_joiner(self, time: float) -> bool:
        """Return whether a rank may join before a time [s]; a fault in steps has no time yet."""
        plan = self.plan
        return self.joining.is_expected(time) or bool(plan.returns and plan.triggers.pending)

    def _join(self, task: Task, step: int) -> int:
        life, is_synchronous = self._life(task), self._is_synchronous
        if is_synchronous:
            self.give_way(task)  # a step that begins at this very time has begun
        step = self.joining.join(life, step, is_synchronous=is_synchronous)
        life.joined = True
        life.first_step = step + 1
        for observed, gathering in self._observations.items():
            # An early rank has begun it; that may have been an earlier incarnation of this one.
            if is_synchronous and life.is_observed_at(observed):
                gathering.expect(life)
        self.membership.enroll(life, Ticket((step + 1) * STEP))
        return step

    def _fail_receive(self, receipt: Receipt, reason: str, time: float) -> None:
        """Complete a receive with a :class:`Missing` at a time [s], but not before it began."""
        time = max(time, receipt.arrival)
        self._awaited[receipt.key[0]] -= 1
        self.complete(receipt, Missing(receipt.key, reason, time, peer=True), time)

    def absent(self, clock: float) -> frozenset[int]:
        """Return the ranks known to be down at a rank's clock."""
        return self.plan.absent(clock, self._detection)

    # -- observing -----------------------------------------------------------------------------

    def observe(self, task: Task, step: int, value: object) -> None:
        """Add one rank's value to the observation of a step."""
        self._exit_if_crashed(task)
        super().observe(task, step, value)

    def _expected(self, step: int) -> int:
        return sum(not life.gone and life.is_observed_at(step) for life in self.lives)

    def _hand_over(self, step: int) -> bool:
        gathering = self._observations[step]
        for rank, value in enumerate(gathering.values):
            if value is None:
                gathering.messages += self.ranks[rank].messages
                gathering.bytes += self.ranks[rank].bytes
        return super()._hand_over(step)
