"""Discrete-event engine with faults.

Invariant: no task acts at or after the crash of its rank. Clocks run ahead of the crash event, so
the calls that a task makes check its clock.

Crashes, link failures and losses are functions of the seed and time
(:mod:`dectool.sim.faults._plan`), so whether a message is lost is decided when it is sent,
regardless of event order. A lost message is replaced by a :class:`Missing`, which is matched like a
message and raises when it is read, unless the operation handles it. A receive from a crashed rank
also completes with one.

Fault injection is implemented in a subclass, because checks in the base engine's hot path would
slow every run by a few percent.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, final

from dectool._utils._text import listing
from dectool.communicator import Channel, Message, Pending
from dectool.communicator._wait_report import ANY_RANK
from dectool.communicator.operations import Missing
from dectool.communicator.operations._membership import Reliable
from dectool.errors import MessageLostError
from dectool.fault_report import FaultReport
from dectool.sim._mailbox import MISSING, Key, Receipt
from dectool.sim._task import Task
from dectool.sim.faults._crashes import REVOKED, MortalEngine
from dectool.sim.faults._plan import Loss


def _is_internal(key: Key) -> bool:
    return key[0] == key[1] and type(key[2][0]) is Reliable


@final
class FaultyEngine(MortalEngine):
    """Runs the programs of all ranks with fault injection.

    Takes the arguments of :class:`MortalEngine`.
    """

    faulty = True

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.expect = self._expect
        self._sent: Counter[tuple[int, int]] = Counter()

    def run(self, programs: Sequence[Callable[[Task], Any]]) -> list[Any]:
        """Run one program per rank to completion; return their values."""
        values = super().run(programs)
        has_lasted = self.sampler is not None and self.sampler.deadline > self.end
        if has_lasted or not self._stopped:
            self.plan.triggers.review_unreached(has_steps=self._observer is not None)
        return values

    def _close(self) -> None:
        end = self._find_end()
        for fault, time in self.plan.suppressed.items():
            if time <= end:
                self.account.notes.append(
                    f"most={fault.most} of RandomCrashes has suppressed crashes from t = "
                    f"{time:.4g} s on; for no limit, pass most=None"
                )
        for task in () if self.sampler is None else self._blocked():
            self._note_starvation(task, end)
        super()._close()

    def _note_starvation(self, task: Task, end: float) -> None:
        """Report a task that has waited for longer than ever, after a message was lost."""
        life = self._life(task)
        sources = {receipt.key[0] for receipt in task.waits or () if receipt.content is MISSING}
        peers = self.account.unanswered[life.rank]
        if peers and ANY_RANK in sources:
            assert self._any_source is not None
            sources = peers
            has_others = any(self._sent[j, life.rank] for j in range(self.size) if j not in peers)
            if has_others or self._any_source.will_end(task):
                return
        peers = peers & sources
        if peers and end - task.clock > life.longest_wait:
            self.account.notes.append(
                f"rank {life.rank} has waited since t = {task.clock:.4g} s, after a message to or "
                f"from rank {listing(sorted(peers))} was lost"
            )

    # -- what tasks do -----------------------------------------------------------------------

    def wait(self, task: Task, pending: Sequence[Pending]) -> list[Any]:
        """Block a task until all receipts are complete; raise the error of a background task."""
        self._exit_if_crashed(task)
        began = task.clock
        contents = super().wait(task, pending)
        self._exit_if_crashed(task)
        if pending and self.sampler is not None:
            life = self._life(task)
            life.longest_wait = max(life.longest_wait, task.clock - began)
            self.account.unanswered.pop(life.rank, None)
        for content in contents:
            if isinstance(content, MessageLostError):
                raise content
        return contents

    def ready(self, task: Task, pending: Sequence[Pending]) -> bool:
        """Let other ranks catch up; return whether all receipts are then complete."""
        self._exit_if_crashed(task)
        return super().ready(task, pending)

    def catch_up(self, task: Task) -> None:
        """Suspend a task until every event before its clock has happened."""
        self._exit_if_crashed(task)
        super().catch_up(task)
        self._exit_if_crashed(task)

    def elapse(self, task: Task, seconds: float, kind: str) -> None:
        """Advance a task's clock, by more than ``seconds`` while its rank is slow."""
        self._exit_if_crashed(task)
        if self._life(task).replaying:
            return
        delay = self.plan.delay(task.state.rank, task.clock, seconds)
        if delay:
            self.account.slow(task.state.rank, delay)
        super().elapse(task, seconds + delay, kind)
        self._exit_if_crashed(task)

    def background(self, parent: Task, name: str, work: Callable[[Task], object]) -> Receipt:
        """Start a background task; a lost message raises in the task that waits for it."""

        def guarded(task: Task) -> object:
            try:
                return work(task)
            except MessageLostError as error:
                return error
            finally:
                life = self._life(task)
                life.finished_at = max(life.finished_at, task.clock)
                self._notify_if_silent(life)

        self._exit_if_crashed(parent)
        return super().background(parent, name, guarded)

    # -- messages ------------------------------------------------------------------------------

    def post(self, task: Task, message: Message, keys: Sequence[Key]) -> None:
        """Send a message, or drop it according to the fault plan."""
        self._exit_if_crashed(task)
        state, nbytes, factor = task.state, message.nbytes, 1.0
        for key in keys:
            source, dest, _ = key
            if _is_internal(key):  # from one task of the rank to another
                self._deliver(key, message, task.clock)
                continue
            if self.halves or self._efficiency < 1.0:
                nbytes, factor = self._on_wire(message, key)
            if state.tasks > 1:  # they share the send port, and must take it in order of time
                self.catch_up(task)
            if self._send_overhead and not task.untimed:
                task.clock += self._send_overhead
                self._exit_if_crashed(task)
            self.count_sent(task, 1, nbytes)
            at, token = task.clock, (key, message)
            self._in_flight[key] += 1
            if task.untimed:
                self._on_posted(token, at, at, at)
            elif self._traffic is None:
                self._on_posted(token, *self._set_out(source, dest, nbytes, at))
            else:
                slowdown = factor * self._slowdown(source, dest, at)
                self._traffic.send(source, dest, nbytes, at, self._on_posted, token, slowdown)

    def _on_posted(
        self, token: tuple[Key, Message], start: float, released: float, arrival: float
    ) -> None:
        """Deliver or drop a message whose times are known."""
        key, message = token
        source, dest, channel = key
        loss = self._find_loss(key, start, released, arrival)
        if loss is not None and loss.is_reported and channel[-2:-1] == ("window",):
            loss = None  # a handshake is repeated until it arrives; simulated as one message
        if loss is None and self._serial_receive and self._traffic is None:
            self._take_in(key, message.nbytes, start, arrival, self._for_mailbox(key, message))
            return
        self._end_flight(key)
        if loss is not None:
            self._lose(key, message.nbytes, loss, arrival)
            return
        if self.trace is not None:
            self.trace.message(source, dest, message.nbytes, start, arrival, channel)
        self._deliver_to_incarnation(key, message, arrival, arrival)

    def _end_flight(self, key: Key) -> None:
        """Stop counting a message as in flight."""
        left = self._in_flight.pop(key) - 1
        if left:
            self._in_flight[key] = left

    def _slowdown(self, source: int, dest: int, at: float) -> float:
        return self.plan.slowness(source, dest, at)

    def _for_mailbox(self, key: Key, message: Message) -> Callable[[float], None]:
        def come(arrival: float) -> None:
            self._end_flight(key)
            if self.plan.gap(key[1], arrival) is None:
                self._deliver_to_incarnation(key, message, arrival, arrival)
            else:
                self.account.lose(key[0], key[1], "receiver crashed", message.nbytes)

        return come

    def _deliver(self, key: Key, content: Message | Missing, arrival: float) -> None:
        """Deliver a message, or the :class:`Missing` of a lost one."""
        receipt = self._mailbox.put(key, content, arrival)
        if receipt is not None:
            self.account.received += isinstance(content, Message)
            self._awaited[key[0]] -= 1
            self.complete(receipt, content, arrival)

    def omit(self, key: Key, time: float) -> None:
        """Tell a receiver at a time [s] that a message will not be sent."""
        self._deliver(key, Missing(key, "which has started late", time, peer=True), time)

    def _deliver_to_incarnation(
        self, key: Key, content: Message | Missing, arrival: float, seen: float
    ) -> None:
        """Deliver now, or after the restart if the receiver will have crashed by the arrival.

        Args:
            key: Source, destination and channel.
            content: The message, or the :class:`Missing` of a lost one.
            arrival: Arrival time [s]; for a lost message, when it would have arrived.
            seen: Time from which the receiver may see it [s].
        """
        dest = key[1]
        if arrival < self.lives[dest].dies_at:
            self._deliver(key, content, seen)
            return
        number = self._messages_taken = self._messages_taken + 1

        def come() -> None:
            del self._incoming[number]
            self._deliver(key, content, seen)

        self._incoming[number] = come
        self.at(self.plan.last_start(dest, arrival), come)

    def _expect(self, keys: Sequence[Key]) -> list[Receipt]:
        """Return a receipt per key, completed with :class:`Missing` if no message can arrive."""
        clock = self._current_task().clock
        return [self._expect_one(key, clock) for key in keys]

    def _expect_one(self, key: Key, clock: float) -> Receipt:
        source, _, channel = key
        if channel[0] in self.membership.revoked:
            return self._failed_receipt(
                key, REVOKED, max(clock, self.membership.revoked[channel[0]])
            )
        waiting = self._mailbox.waiting(key)
        # A message that is in flight arrives even if its sender has crashed since.
        if waiting >= self._in_flight[key]:
            if type(channel[0]) is Reliable and channel[0].lives is not None:
                end = self._ends.get((source, channel[0].lives[source]))
                if end is not None:
                    return self._failed_receipt(
                        key, end.reason, max(clock, end.start + self._detection)
                    )
            gap, life = self.plan.gap(source, clock), self.lives[source]
            # Clocks run ahead: until the crash event, the other rank may still send.
            if gap is not None and life.over and life.dies_at == gap.start:
                return self._failed_receipt(
                    key, gap.reason, max(clock, gap.start + self._detection)
                )
            if life.silent:
                time = max(clock, life.finished_at + self._detection)
                return self._failed_receipt(key, life.reason, time)
            if life.joined_after(channel):
                return self._failed_receipt(key, life.reason, clock)
        (receipt,) = self._mailbox.take((key,))
        if receipt.content is MISSING:
            self._awaited[source] += 1
            receipt.arrival = clock  # start of waiting, until something arrives
        elif isinstance(receipt.content, Message):
            self.account.received += 1
        return receipt

    def _failed_receipt(self, key: Key, reason: str, time: float) -> Receipt:
        return Receipt(key, 0.0, Missing(key, reason, time, peer=True), time)

    def _lose(self, key: Key, nbytes: int, loss: Loss, arrival: float) -> None:
        source, dest, _ = key
        self.account.lose(source, dest, loss.kind, nbytes)
        if loss.is_reported:
            time = arrival + self._detection
            missing = Missing(key, loss.reason, time, peer=False)
            self._deliver_to_incarnation(key, missing, arrival, time)

    def _find_loss(self, key: Key, start: float, released: float, arrival: float) -> Loss | None:
        """Return why a message is lost, or ``None`` if it arrives."""
        source, dest, channel = key
        tag, within = channel[0], source in self.membership.unit(dest)
        if type(tag) is Reliable or within:
            # Not numbered, so that a checkpoint does not change which other messages are lost.
            loss = self.plan.loss(source, dest, None, start, released, arrival)
            # A partition stops only messages whose tag names their sender, and none within a unit.
            return None if loss and loss.is_reported and (within or tag.lives is None) else loss
        number = self._sent[source, dest]
        self._sent[source, dest] = number + 1
        return self.plan.loss(source, dest, number, start, released, arrival)

    def _set_out(
        self, source: int, dest: int, nbytes: int, at: float
    ) -> tuple[float, float, float]:
        """Return when the port starts to send, when it is free again, and the arrival [s]."""
        start, released, arrival = super()._set_out(source, dest, nbytes, at)
        factor = self.plan.slowness(source, dest, start)
        if factor != 1.0:
            released = start + (released - start) * factor
            arrival = start + (arrival - start) * factor
            self.ranks[source].send_port = released
        return start, released, arrival

    def _goes_astray(
        self,
        key: Key,
        nbytes: int,
        start: float,
        released: float,
        arrival: float,
        lost: Callable[[str, float], None],
    ) -> bool:
        source, dest, _ = key
        loss = self._find_loss(key, start, released, arrival)
        if loss is None:
            return False
        self.account.lose(source, dest, loss.kind, nbytes)
        lost(loss.reason, arrival + self._detection)
        return True

    def _if_there(
        self,
        key: Key,
        nbytes: int,
        come: Callable[[float], None],
        lost: Callable[[str, float], None],
    ) -> Callable[[float], None]:
        def taken_in(arrival: float) -> None:
            gap = self.plan.gap(key[1], arrival)
            if gap is None:
                come(arrival)
            else:
                self.account.lose(key[0], key[1], "receiver crashed", nbytes)
                lost(gap.reason, arrival + self._detection)

        return taken_in

    def unreceived(self) -> list[tuple[int, int, Channel]]:
        """Return the unreceived messages, or none if a fault occurred that can explain them."""
        if self._stopped:
            return []
        for come_in in list(self._incoming.values()):
            come_in()
        self._mailbox.sweep(lambda one: isinstance(one.content, Missing) or _is_internal(one.key))
        if not self.account.has_faults:
            return super().unreceived()
        for receipt in self._mailbox.sweep(lambda one: one.content is not MISSING):
            source, dest, channel = receipt.key
            life = self.lives[dest]
            reason = "receiver crashed" if life.gone else "not received"
            if not life.gone and life.joined_after(channel):
                reason = "not taking part yet"
            self.account.lose(source, dest, reason, receipt.content.nbytes)
        return []

    @property
    def report(self) -> FaultReport:
        """Return the fault report up to now."""
        return self.account.report(self.messages, self.bytes)
