"""Remote calls between the simulator and the process of a rank.

Each simulated task has a *conversation*: a stack of calls that alternate between the two sides. A
rank may also *tell* the simulator calls whose results it does not wait for; those of a conversation
are executed in order. Objects of given types, and callbacks, are passed by reference.
"""

from __future__ import annotations

import abc
import io
import itertools
import os
import pickle
import sys
import threading
import time
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any, NamedTuple, final

import cloudpickle
import greenlet

from dectool._training.processes._output import Files, OutputFiles
from dectool._training.processes._stopwatch import Stopwatch
from dectool._utils._greenlets import create_greenlet
from dectool._utils._unpickling import create_unpickler, unpickle
from dectool.communicator._timeline import Timeline
from dectool.errors import BackendError

_BLOCKED_AFTER = 2.0
"""Time at one instruction after which a program counts as blocked, as it may be in a lock [s]."""

_POLLING_AFTER = 30.0
"""Time without a message after which a program counts as polling in a loop of its own [s]."""


class ClockState(NamedTuple):
    """What a process knows of its program in the simulator.

    Attributes:
        now: The program's clock [s], or an earlier time.
        is_known: Whether it is the clock.
        is_exact: Whether, besides, work advances the clock by exactly its duration.
    """

    now: float = 0.0
    is_known: bool = False
    is_exact: bool = False


class Header(NamedTuple):
    """The start of a rank's message.

    Attributes:
        told: Number of calls that follow, which get no answer.
        has_last: Whether a call or a result follows these.
        waits: Whether the process then waits for the simulator.
        overlaps: Whether other ranks may run while this one computes.
        released: Keys of the simulator's objects that the process has dropped.
        is_stalled: Whether the program waits for a thread of its process that needs other ranks.
    """

    conversation: int
    told: int
    has_last: bool
    waits: bool
    overlaps: bool
    output: Files
    released: list[int]
    is_stalled: bool = False


_STILL_WAITING = Header(0, 0, has_last=False, waits=True, overlaps=True, output=(), released=[])


class _Turn(NamedTuple):
    """What lets a conversation continue in a rank's process."""

    conversation: int
    kind: str
    content: Any


_ToldCall = tuple[int | None, Callable[..., Any], tuple[Any, ...]]
"""The key of its result, if that is kept, a function and its arguments."""


@final
class Reference:
    """Passes an object by reference; it is the object itself again when it comes back."""

    def __init__(self, target: Any) -> None:
        self.target = target


@final
class Proxy:
    """An object of the other side."""

    def __init__(self, peer: Endpoint, key: int) -> None:
        self.peer, self.key = peer, key

    def __call__(self, *args: Any) -> Any:
        return self.call("__call__", *args)

    def call(self, method: str, *args: Any) -> Any:
        """Call a method of the object."""
        return self.peer.apply(call_method, self, method, args)

    def get(self, name: str) -> Any:
        """Return an attribute of the object."""
        return self.peer.apply(getattr, self, name)

    def __del__(self) -> None:
        self.peer.released.append(self.key)


def call_method(target: Any, method: str, args: tuple[Any, ...]) -> Any:
    """Call a method; unlike a bound method, this function can be sent to the other side."""
    return getattr(target, method)(*args)


class ConnectionClosed(BaseException):
    """The other side has ended; programs never catch it."""


class Endpoint(abc.ABC):
    """One end of the connection.

    Args:
        connection: The pipe.
        by_reference: Types whose instances stay on this side.
    """

    def __init__(self, connection: Connection, by_reference: tuple[type, ...] = ()) -> None:
        self.connection = connection
        self.released: list[int] = []
        self._by_reference = by_reference
        self._by_value: set[type] = set()
        self._objects: dict[int, Any] = {}
        self._keys = itertools.count()

    @abc.abstractmethod
    def conversation(self) -> int:
        """Return the conversation of the running code."""

    @abc.abstractmethod
    def _send(self, conversation: int, kind: str, content: Any) -> None:
        """Send a "call", the "return" or "raise" that ends one, or a rank's "park"."""

    @abc.abstractmethod
    def _await(self, conversation: int) -> tuple[str, Any]:
        """Return the kind and the content of what the other side sends next."""

    def apply(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a module-level function on the other side; answer its calls meanwhile."""
        conversation = self.conversation()
        self._send(conversation, "call", (function, args))
        return self.follow(conversation)

    def follow(self, conversation: int) -> Any:
        """Answer the other side's calls until it ends the open one; return that result."""
        while True:
            kind, content = self._await(conversation)
            if kind == "return":
                return content
            if kind == "raise":
                raise content
            self._answer(conversation, *content)

    def _answer(self, conversation: int, function: Callable[..., Any], args: Any) -> None:
        try:
            self._send(conversation, "return", function(*args))
        except ConnectionClosed, greenlet.GreenletExit:
            raise
        except BaseException as error:
            self._send(conversation, "raise", self._portable(error))

    def _portable(self, error: BaseException) -> BaseException:
        if not isinstance(error, Exception):
            raise error
        return error

    def _dump(self, records: Sequence[Any], file: io.BytesIO) -> None:
        """Write the records of a message, which share the functions and classes that they name."""
        pickler = cloudpickle.Pickler(file, pickle.HIGHEST_PROTOCOL)
        pickler.persistent_id = self._key_of
        for record in records:
            pickler.dump(record)

    def _open(self, file: io.BytesIO) -> pickle.Unpickler:
        """Return what loads the records of a message, one at a time."""
        unpickler = create_unpickler(file, "parent or child")
        unpickler.persistent_load = self._object_of  # type: ignore[method-assign]
        return unpickler

    def _take_released(self) -> list[int]:
        released, self.released = self.released, []
        return released

    def _key_of(self, value: Any) -> tuple[bool, int] | None:
        if type(value) in self._by_value:  # called for every object; isinstance is slow with ABCs
            return None
        if type(value) is Proxy:
            return True, value.key
        if type(value) is not Reference and not isinstance(value, self._by_reference):
            self._by_value.add(type(value))
            return None
        self._objects[key := next(self._keys)] = value.target if type(value) is Reference else value
        return False, key

    def _object_of(self, pid: Any) -> Any:
        is_local, key = pid
        return self._objects[key] if is_local else Proxy(self, key)


@final
class RankPeer(Endpoint):
    """The end in a rank's process, where each background task runs in a greenlet.

    Attributes:
        waiting: The greenlet that waits in each conversation.
        main: The conversation of the program.
        stopwatch: Measures the time between a message and the next one sent.
        timeline: The program's stamps, whose values come with later messages.
        state: The simulator's latest description, updated by what the program has told it since.
        runs_ahead: Whether calls are told if the rank does not need their results.
        overlaps: As in :class:`Header`.
    """

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.waiting: dict[int, Any] = {}
        self.main = 0
        self._current = 0
        self.stopwatch = Stopwatch()
        self.timeline = Timeline(self.synchronize)
        self.state = ClockState()
        self.runs_ahead = False
        self.overlaps = False
        self.output = OutputFiles()
        self._told: defaultdict[int, list[_ToldCall]] = defaultdict(list)
        self._local: deque[_Turn] = deque()  # turns that need no message of the simulator
        self._numbers = itertools.count(-1, -1)  # the simulator's own are not negative
        self._pid = os.getpid()
        self._thread = threading.get_ident()
        self._writing = threading.RLock()
        self._runs_since: float | None = None
        self._location: object = None
        self._moved_at = 0.0
        self._seen_at = 0.0

    def serve(self) -> None:
        """Answer calls until the simulator closes the connection."""
        self.main, _, content = self._receive()
        while True:
            self._current = self.main
            self._answer(self.main, *content)
            _, content = self._await(self.main)

    def conversation(self) -> int:
        return self._current

    def tell(self, function: Callable[..., Any], *args: Any, result: Proxy | None = None) -> None:
        """Add a call to the next message; the arguments must not change until then.

        Args:
            function: A module-level function.
            args: Its arguments.
            result: A :meth:`promise` that its result fulfils.
        """
        self._check_process()
        with self._writing:
            self._told[self._current].append((result and result.key, function, args))

    def promise(self) -> Proxy:
        """Return an object that the simulator has yet to create."""
        return Proxy(self, next(self._numbers))

    def synchronize(self) -> None:
        """Wait until the simulator has executed all calls of the program; that takes no time."""
        with self.stopwatch.set_aside():
            self.apply(tuple)

    # -- background tasks --------------------------------------------------------------------------

    def open_conversation(self) -> int:
        """Return the conversation of a new background task."""
        return next(self._numbers)

    def start(self, conversation: int, work: Callable[[], None]) -> None:
        """Run a task until it first waits; its end is the "return" of its conversation."""
        self._local.appendleft(_Turn(self._current, "return", None))
        self._local.appendleft(_Turn(conversation, "call", (work, ())))
        self._await(self._current)

    def park(self, function: Callable[..., Any], *args: Any) -> None:
        """Tell a call, and wait for :meth:`wake`, or for that call's exception."""
        self._send(self._current, "park", (function, args))
        self.follow(self._current)

    def wake(self, conversation: int) -> None:
        """Let a parked conversation continue when the running one next waits or ends."""
        self._local.append(_Turn(conversation, "return", None))

    # -- messages ----------------------------------------------------------------------------------

    def flush(self) -> None:
        """Send the calls that were told."""
        self._write(self._current, None)

    def report_stall(self) -> None:
        """Tell the simulator if the program is blocked; call it from a thread that needs a peer.

        The simulator would wait for the program, which waits for that thread. Each report lets it
        continue with other ranks for one instant of simulated time.
        """
        with self._writing:
            frame = sys._current_frames().get(self._thread)
            if frame is None or (since := self._runs_since) is None:
                return
            now = time.monotonic()
            unseen = now - self._seen_at
            self._seen_at = now
            if (location := (since, id(frame), frame.f_lasti)) != self._location:
                self._location = location
                self._moved_at = now
                if now - since < _POLLING_AFTER:
                    return
            elif frame.f_globals is vars(threading) or now - self._moved_at > _BLOCKED_AFTER:
                self.stopwatch.exclude(unseen)
            else:
                return
            # Other ranks may need what the program has told, such as its last send.
            self._transmit(self._current, None, is_stalled=True)

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise BackendError(
                "a process that a simulated rank has started tried to communicate; only the rank's "
                "own process can. Start workers with torch.multiprocessing.spawn"
            )

    def _send(self, conversation: int, kind: str, content: Any) -> None:
        self._write(conversation, (kind, content))

    def _write(self, conversation: int, last: tuple[str, Any] | None) -> None:
        self._check_process()
        with self._writing:
            self.stopwatch.pause()
            self._transmit(conversation, last)
            if last is None:
                self._runs_since = time.monotonic()

    def _transmit(
        self, conversation: int, last: tuple[str, Any] | None, *, is_stalled: bool = False
    ) -> None:
        body = io.BytesIO()
        told = self._told.get(conversation, [])
        self._dump(told if last is None else [*told, last], body)
        # Only now, so that they survive a last record that cannot be pickled.
        self._told.pop(conversation, None)
        # A task's messages are executed out of order with the program's, unless they end the run.
        shows_output = conversation == self.main or (last is not None and last[0] == "raise")
        header = Header(
            conversation,
            len(told),
            has_last=last is not None,
            waits=last is not None and not self._local,
            overlaps=self.overlaps,
            output=self.output.measure() if shows_output else (),
            released=[] if is_stalled else self._take_released(),
            is_stalled=is_stalled,
        )
        self._post(header, body.getbuffer())

    def _post(self, header: Header, body: bytes | memoryview) -> None:
        if header.waits:
            self._runs_since = None
        try:
            self.connection.send_bytes(pickle.dumps(tuple(header)) + body)
        except OSError:
            raise ConnectionClosed from None

    def _next_turn(self) -> _Turn:
        while not self._local:
            turn = self._receive()
            if turn.kind != "notice":
                return turn
            function, argument = turn.content
            function(argument)
            if not self._local:  # it has woken nobody
                with self._writing:
                    self._post(_STILL_WAITING, b"")
        return self._local.popleft()

    def _receive(self) -> _Turn:
        try:
            file = io.BytesIO(self.connection.recv_bytes())
        except EOFError, OSError:
            raise ConnectionClosed from None
        turn = _Turn(*self._open(file).load())
        state, stamps, released = create_unpickler(file, "parent or child").load()
        # During a background task, the simulator may be behind what the program has told it.
        if turn.conversation == self.main or not self.runs_ahead:
            self.state = ClockState(*state)
        self.timeline.deliver(stamps)
        for key in released:
            del self._objects[key]
        self._runs_since = time.monotonic()
        return turn

    def _await(self, conversation: int) -> tuple[str, Any]:
        self.waiting[conversation] = greenlet.getcurrent()
        turn = None
        with self.stopwatch.set_aside():
            while turn is None:  # a task that has ended leaves the next turn to its parent
                turn = self._next_turn()
                if turn.conversation != conversation:
                    task = self.waiting.get(turn.conversation)
                    turn = (task or create_greenlet(self._begin)).switch(turn)
        self.stopwatch.resume()
        self._current = conversation
        del self.waiting[conversation]
        return turn.kind, turn.content

    def _begin(self, turn: _Turn) -> None:
        self._current = turn.conversation
        self.stopwatch.resume()
        try:
            self._answer(turn.conversation, *turn.content)
        finally:
            greenlet.getcurrent().parent = self.waiting[self.main]

    def _portable(self, error: BaseException) -> BaseException:
        """Return an exception that can be sent, with its traceback as a note."""
        if not isinstance(error, SystemExit) and not hasattr(error, "remote_traceback"):
            error.remote_traceback = "".join(traceback.format_exception(error))  # type: ignore[attr-defined]
        try:
            unpickle(cloudpickle.dumps(error), "this process")
        except Exception:
            return BackendError("".join(traceback.format_exception(error)))
        return error
