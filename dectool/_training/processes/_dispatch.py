"""The simulator's end of the connections, which lets several ranks compute at the same time.

The invariant: the simulator executes the ranks' calls in an order that depends only on simulated
time. Messages that arrive early wait in an inbox, so the number of cores and the speed of a process
change neither results nor times. The exception is a *stalled* program, which waits for a thread of
its own that needs other ranks: those go first, while its clock stands still.
"""

from __future__ import annotations

import io
import pickle
import selectors
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, final

import greenlet

from dectool._training.processes._output import OutputRelay
from dectool._training.processes._remote_calls import (
    ClockState,
    ConnectionClosed,
    Endpoint,
    Header,
    Proxy,
)
from dectool._utils._unpickling import create_unpickler

_OUTPUT_DELAY = 0.2
"""Time without a message after which the output of a computing rank is shown [s]."""

_NO_CONVERSATION = 0


@final
class Dispatcher:
    """Delivers messages to the processes, so that a limited number of them compute at a time.

    A process is *running* from the message that it is sent until it waits for the next one. Only a
    waiting process is written to: a running one may be blocked in a write of its own.

    Args:
        cores: The limit.
    """

    def __init__(self, cores: int) -> None:
        self._cores = cores
        self._running = selectors.PollSelector()
        self._queue: OrderedDict[SimulatorPeer, None] = OrderedDict()

    def deliver(self, peer: SimulatorPeer) -> None:
        """Send a process its next message, at once or when a core is free."""
        if peer.outbox and not peer.is_running:
            if peer.outbox[0][1]:
                self._queue[peer] = None
            else:
                self._start(peer)
        while self._queue and self._count_computing() < self._cores:
            self._start(self._queue.popitem(last=False)[0])

    def _count_computing(self) -> int:
        return sum(not key.data.is_stalled for key in self._running.get_map().values())

    def _start(self, peer: SimulatorPeer) -> None:
        try:
            peer.connection.send_bytes(peer.outbox.popleft()[0])
        except OSError:
            peer.is_closed = True
        else:
            peer.is_running = True
            self._running.register(peer.connection, selectors.EVENT_READ, peer)

    def receive(self, needed: SimulatorPeer) -> None:
        """Wait for messages of any process; the one that the simulator needs gets the next core."""
        if needed in self._queue:
            self._queue.move_to_end(needed, last=False)
        if not (ready := self._running.select(_OUTPUT_DELAY)) and not needed.has_unread:
            # Measured first: what was written before a moment without a message precedes the next.
            files = needed.output.measure()
            if not self._running.select(0):
                needed.output.copy(files)
        for key, _ in ready:
            if not key.data.read():
                self._running.unregister(key.fileobj)
                self.deliver(key.data)
            elif key.data.is_stalled:  # its core is free
                self.deliver(key.data)

    def drain(self, peer: SimulatorPeer) -> None:
        """Read the messages that a running process has already sent."""
        while peer.is_running and peer.connection.poll():
            self.receive(peer)


@dataclass(eq=False)
class _Received:
    """A message of a rank; ``file`` is at its first record."""

    header: Header
    file: io.BytesIO
    is_executed: bool = False


@final
class SimulatorPeer(Endpoint):
    """The simulator's end of the connection to one process.

    Args:
        connection: The pipe.
        by_reference: Types whose instances stay in the simulator.
        dispatcher: That of all processes.

    Attributes:
        main: The conversation of the rank's program.
        describe_clock: Returns what each message tells the process about that program's clock.
        give_way: Suspends that program until all other events up to its clock have happened.
        stand_aside: Suspends the rank's running task until the next events have happened.
        is_stalled: Whether its latest message has said so.
        outbox: Messages not yet sent, each with whether the process needs a core for it.
        stamps: Values of the program's stamps, for the next message.
    """

    def __init__(
        self, connection: Connection, by_reference: tuple[type, ...], dispatcher: Dispatcher
    ) -> None:
        super().__init__(connection, by_reference)
        self.main = 0
        self.stamps: list[tuple[float, int]] = []
        self.describe_clock: Callable[[], ClockState] = ClockState
        self.give_way: Callable[[], None] = lambda: None
        self.stand_aside: Callable[[], None] = lambda: None
        self.is_stalled = False
        self._stall: Header | None = None
        self.outbox: deque[tuple[bytes, bool]] = deque()
        self.output = OutputRelay()
        self.is_running = False
        self.is_closed = False
        self._overlaps = False
        self._dispatcher = dispatcher
        self._inboxes: defaultdict[int, deque[_Received]] = defaultdict(deque)
        self._received: deque[_Received] = deque()
        self._answered: set[int] = set()

    @property
    def has_unread(self) -> bool:
        """Whether a message has not been executed yet."""
        return bool(self._received)

    def conversation(self) -> int:
        task = greenlet.getcurrent()
        return getattr(task, "conversation", id(task))

    def follow_task(self, conversation: int, promises: dict[int, Any]) -> None:
        """Execute the calls of a rank's background task, with the objects that it was promised."""
        vars(greenlet.getcurrent())["conversation"] = conversation
        self._objects.update(promises)
        self.follow(conversation)

    def answer_early(self, conversation: int, result: Any) -> None:
        """Send the result of a running call, which then continues only to let its time pass."""
        self._answered.add(conversation)
        self._enqueue(conversation, "return", result, ClockState(self.describe_clock().now))

    def notify(self, function: Proxy, argument: Any) -> None:
        """Call a function in the process when it next waits, outside of any conversation."""
        self._enqueue(_NO_CONVERSATION, "notice", (function, argument), self.describe_clock())

    def read(self) -> bool:
        """Put the next message into its inbox; return whether the process is still running."""
        try:
            file = io.BytesIO(self.connection.recv_bytes())
        except EOFError, OSError:
            self.is_running = False
            self.is_closed = True
        else:
            header = Header(*create_unpickler(file, "parent or child").load())
            self.is_stalled = header.is_stalled
            self._stall = header if header.is_stalled else None
            if header.told or header.has_last or not (header.is_stalled or header.waits):
                self._received.append(message := _Received(header, file))
                self._inboxes[header.conversation].append(message)
            self.is_running = not header.waits
        return self.is_running

    def _send(self, conversation: int, kind: str, content: Any) -> None:
        if conversation in self._answered:
            self._answered.remove(conversation)
            if kind == "raise":
                raise content
            return
        # The rank's background tasks go first, since they need the process while it still waits.
        if self._overlaps and conversation == self.main:
            self.give_way()
        self._enqueue(conversation, kind, content, self.describe_clock())

    def _enqueue(self, conversation: int, kind: str, content: Any, state: ClockState) -> None:
        file = io.BytesIO()
        self._dump([(conversation, kind, content)], file)
        pickle.dump((tuple(state), self.stamps, self._take_released()), file)
        self.stamps.clear()
        self.outbox.append((file.getvalue(), self._overlaps))
        self._dispatcher.deliver(self)

    def _await(self, conversation: int) -> tuple[str, Any]:
        while True:
            if self._overlaps and conversation == self.main:
                self.give_way()  # other ranks that are due get their answers, and compute too
            message = self._take_message(conversation)
            header = message.header
            self._overlaps = header.overlaps
            self.output.copy(header.output)
            records = self._open(message.file)
            failure = self._execute_told(records, header.told)
            kind, content = records.load() if header.has_last else ("", None)
            del records  # which keeps all that it has loaded
            self._release(message)
            if failure is not None and kind != "call":
                raise failure
            if failure is not None:
                self._send(conversation, "raise", failure)
            elif kind == "park":
                self._execute_parked(conversation, content)
            elif kind:
                return kind, content

    def _execute_told(self, records: pickle.Unpickler, count: int) -> Exception | None:
        """Execute the told calls of a message up to the first that fails; return its exception."""
        failure = None
        for _ in range(count):
            key, function, args = records.load()
            result = None
            try:
                result = None if failure else function(*args)
            except Exception as error:
                failure = error
            if key is not None:
                self._objects[key] = result
        return failure

    def _execute_parked(self, conversation: int, call: Any) -> None:
        function, args = call
        try:
            function(*args)
        except Exception as error:
            self._send(conversation, "raise", error)

    def _release(self, message: _Received) -> None:
        """Drop the objects that the rank has released before its first unexecuted message."""
        message.is_executed = True
        while self._received and self._received[0].is_executed:
            for key in self._received.popleft().header.released:
                self._objects.pop(key, None)  # the promises of a task that never began are absent

    def _take_message(self, conversation: int) -> _Received:
        while conversation not in self._inboxes:
            if self.is_closed:
                raise ConnectionClosed
            if self._stall is None:
                self._dispatcher.receive(self)
                continue
            if not self.has_unread:
                self.output.copy(self._stall.output)
            self.stand_aside()
            # The thread may have got its message meanwhile, so only a later report counts.
            self._dispatcher.drain(self)
            self._stall = None
        message = (inbox := self._inboxes[conversation]).popleft()
        if not inbox:
            del self._inboxes[conversation]
        return message
