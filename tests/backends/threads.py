"""A small backend of threads, as a third party would write one."""

from __future__ import annotations

import contextvars
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Any

from dectool.communicator import (
    ByMessages,
    Clock,
    Communicator,
    Observation,
    Outcome,
    Pending,
    Settings,
    StopRun,
    describe_channel,
)
from dectool.errors import DeadlockError

PATIENCE = 3.0
"""Seconds after which a message that does not come is an error."""


def in_context(work: Callable[..., None], *args: Any) -> threading.Thread:
    """Return a thread in which ``np.errstate`` holds as here."""
    context = contextvars.copy_context()
    return threading.Thread(target=context.run, args=(work, *args), daemon=True)


class Records:
    """Passes the values of all ranks at a step to the run's observer, as ``solve`` requires."""

    def __init__(self, settings: Settings) -> None:
        self.observer: Any = settings.observer
        self.by_rank: list[Any] = [None] * settings.size
        self.everyone = threading.Barrier(settings.size, self.collect)
        self.stops = False

    def collect(self) -> None:
        steps, values, times, messages, sent = zip(*self.by_rank, strict=True)
        totals = {"time": max(times), "messages": sum(messages), "bytes": sum(sent)}
        self.stops = self.observer.collect(Observation(steps[0], values, stacked=False, **totals))


class Mail:
    """Messages between threads, by source, destination and channel."""

    def __init__(self, settings: Settings) -> None:
        self.records = Records(settings)
        self.changed = threading.Condition()
        self.queues: dict[Any, deque[Any]] = defaultdict(deque)
        self.messages: dict[int, int] = defaultdict(int)
        self.bytes: dict[int, int] = defaultdict(int)
        self.start = time.perf_counter()
        self.failed = False

    def fail(self) -> None:
        """Let nobody wait for a rank that has failed."""
        with self.changed:
            self.failed = True
            self.records.everyone.abort()
            self.changed.notify_all()

    def put(self, key: Any, content: Any) -> None:
        with self.changed:
            self.queues[key].append(content)
            self.changed.notify_all()


class Stopped(BaseException):
    """Another rank has failed."""


class Receipt(Pending):
    """The next message with a key, or the result of background work."""

    __slots__ = ("content", "key", "turn")

    def __init__(self, key: Any, turn: list[Receipt]) -> None:
        self.key = key
        self.content: list[Any] = []
        self.turn = turn
        turn.append(self)


class ThreadClock(Clock):
    def __init__(self, mail: Mail, seed: int, rank: int) -> None:
        super().__init__(seed, rank)
        self.mail = mail

    def now(self) -> float:
        return time.perf_counter() - self.mail.start

    def elapse(self, seconds: float) -> None:
        time.sleep(seconds)

    def compute(self, flops: float | None) -> None:
        del flops

    @property
    def bytes_sent(self) -> int:
        return self.mail.bytes[self._me]

    def observe(self, step: int, value: Any) -> None:
        records, me = self.mail.records, self._me
        records.by_rank[me] = step, value, self.now(), self.mail.messages[me], self.bytes_sent
        try:
            records.everyone.wait()
        except threading.BrokenBarrierError:
            raise Stopped(f"rank {me} waits to record step {step}") from None
        if records.stops:
            raise StopRun


class ThreadOperations(ByMessages):
    backend = "threads"

    def __init__(self, mail: Mail, settings: Settings, rank: int) -> None:
        clock = ThreadClock(mail, settings.seed, rank)
        super().__init__(rank, settings.size, clock, local_size=settings.local_size or 1)
        self.mail = mail
        self.expected: dict[Any, list[Receipt]] = defaultdict(list)

    def post(self, message: Any, dest: int, channel: Any) -> None:
        self.mail.messages[self.me] += 1
        self.mail.bytes[self.me] += message.nbytes
        self.mail.put((self.me, self.world(dest), channel), message)

    def expect(self, source: int, channel: Any) -> Receipt:
        key = (self.world(source), self.me, channel)
        return Receipt(key, self.expected[key])

    def wait(self, pending: Sequence[Any]) -> list[Any]:
        with self.mail.changed:
            self.mail.changed.wait_for(lambda: self._come(pending) or self.mail.failed, PATIENCE)
            if not self._come(pending):
                raise (Stopped if self.mail.failed else DeadlockError)(self._waits(pending))
        contents = [receipt.content[0] for receipt in pending]
        for content in contents:
            if isinstance(content, BaseException):
                raise content
        return contents

    def _waits(self, pending: Sequence[Any]) -> str:
        source, me, channel = next(one.key for one in pending if not one.content)
        return f"rank {me} waits in {describe_channel(channel)} for rank {source}"

    def ready(self, pending: Sequence[Any]) -> bool:
        with self.mail.changed:
            return self._come(pending)

    def _come(self, pending: Sequence[Any]) -> bool:
        for receipt in pending:
            queue = self.mail.queues[receipt.key]
            while queue and receipt.turn:
                receipt.turn.pop(0).content.append(queue.popleft())
        return all(receipt.content for receipt in pending)

    def background(self, work: Callable[[Any], Any]) -> Receipt:
        twin, number = self.twin()
        key = (self.me, twin.context, number)

        def run() -> None:
            try:
                self.mail.put(key, work(twin))
            except BaseException as error:
                self.mail.put(key, error)

        in_context(run).start()
        return Receipt(key, [])


def start(program: Callable[..., Any], args: Sequence[Any], settings: Settings) -> Outcome:
    """Run a program on a thread for each rank."""
    mail, size = Mail(settings), settings.size
    values: list[Any] = [None] * size
    times = [0.0] * size
    errors: list[BaseException] = []
    others: list[str] = []

    def run(rank: int, operations: ThreadOperations) -> None:
        try:
            values[rank] = program(Communicator(operations, settings), *args)
        except StopRun:
            pass
        except Stopped as waits:
            others.append(str(waits))
        except BaseException as error:
            errors.append(error)
            mail.fail()
        times[rank] = operations.clock.now()

    threads = [
        in_context(run, rank, ThreadOperations(mail, settings, rank)) for rank in range(size)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        errors[0].add_note("; ".join(others))
        raise errors[0]
    lost = [key for key, queue in mail.queues.items() for _ in queue]
    totals = sum(mail.messages.values()), sum(mail.bytes.values())
    return Outcome(values, times, *totals, unreceived=lost, observer=settings.observer)
