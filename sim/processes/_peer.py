"""Remote calls between the simulator and the process of a rank.

Each simulated task has a *conversation*: a stack of calls that alternate between the two sides. A
rank may also *tell* the simulator calls whose results it does not wait for; they are executed in
order. Objects of given types, and callbacks, are passed by reference.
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
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, NamedTuple, final

import cloudpickle
import greenlet

from dectool._utils._greenlets import create_greenlet
from dectool._utils._unpickling import create_unpickler, unpickle
from dectool.errors import BackendError
from dectool.sim.processes._output import Files, OutputFiles
from dectool.sim.processes._stopwatch import Stopwatch

_UNMOVED = 2.0
"""Time at one instruction after which a program counts as blocked, as it may be in a lock [s]."""

_SILENT = 30.0
"""Time without a message after which a program counts as polling in a loop of its own [s]."""


class ClockState(NamedTuple):
    """What a process knows of its program in the simulator.

    Attributes:
        now: The program's clock [s].
        sent: The rank's payload so far [byte]; ``None`` if only the simulator knows.
        is_exact: Whether work advances the clock by exactly its duration.
    """

    now: float = 0.0
    sent: int | None = None
    is_exact: bool = False


class Header(NamedTuple):
    """The start of a rank's message.

    Attributes:
        told: Number of calls that follow, which get no answer.
        waits: Whether a call or a result follows these, after which the process waits.
        overlaps: Whether other ranks may run while this one computes.
        released: Keys of the simulator's objects that the process has dropped.
        is_stalled: Whether the program waits for a thread of its process that needs other ranks.
    """

    conversation: int
    told: int
    waits: bool
    overlaps: bool
    output: Files
    released: list[int]
    is_stalled: bool = False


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
        """Send a "call", or the "return" or "raise" that ends one."""

    @abc.abstractmethod
    def _await(self, conversation: int) -> tuple[str, Any]:
        """Return the kind and the content of what the other side sends next."""

    def apply(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a module-level function on the other side; answer its calls meanwhile."""
        conversation = self.conversation()
        self._send(conversation, "call", (function, args))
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
        except (ConnectionClosed, greenlet.GreenletExit):
            raise
        except BaseException as error:
            self._send(conversation, "raise", self._portable(error))

    def _portable(self, error: BaseException) -> BaseException:
        if not isinstance(error, Exception):
            raise error
        return error

    def _dump(self, value: Any, file: io.BytesIO) -> None:
        pickler = cloudpickle.Pickler(file, pickle.HIGHEST_PROTOCOL)
        pickler.persistent_id = self._key_of
        pickler.dump(value)

    def _load(self, file: io.BytesIO) -> Any:
        unpickler = create_unpickler(file, "parent or child")
        unpickler.persistent_load = self._object_of  # type: ignore[method-assign]
        return unpickler.load()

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
        ours, key = pid
        return self._objects[key] if ours else Proxy(self, key)


@final
class RankPeer(Endpoint):
    """The end in a rank's process, where each background task runs in a greenlet.

    Attributes:
        waiting: The greenlet that waits in each conversation.
        main: The conversation of the program.
        stopwatch: Measures the time between a message and the next one sent.
        state: The simulator's latest description, updated by what the program has told it since.
        runs_ahead: Whether calls are told if their effect on that state is known.
        overlaps: As in :class:`Header`.
    """

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.waiting: dict[int, Any] = {}
        self.main = self._current = 0
        self.stopwatch = Stopwatch()
        self.state = ClockState()
        self.runs_ahead = self.overlaps = False
        self.output = OutputFiles()
        self._told: list[tuple[int | None, Callable[..., Any], tuple[Any, ...]]] = []
        self._promises = itertools.count(-1, -1)  # the simulator's own keys are not negative
        self._pid = os.getpid()
        self._thread = threading.get_ident()
        self._writing = threading.RLock()
        self._runs_since: float | None = None
        self._place: object = None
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

    def tell(self, function: Callable[..., Any], *args: Any) -> None:
        """Add a call to the next message; the arguments must not change until then."""
        self._check_process()
        with self._writing:
            self._told.append((None, function, args))

    def promise(self, function: Callable[..., Any], *args: Any) -> Proxy:
        """Tell a call, and return the object that it will return."""
        self._check_process()
        with self._writing:
            self._told.append((key := next(self._promises), function, args))
        return Proxy(self, key)

    def flush(self) -> None:
        """Send the calls that were told."""
        self._write(self._current, None)

    def report_stall(self) -> None:
        """Tell the simulator if the program is blocked; call it from a thread that needs a peer.

        The simulator would wait for the program, which waits for that thread. Each report lets it
        go on with other ranks for one instant of simulated time.
        """
        with self._writing:
            frame = sys._current_frames().get(self._thread)
            if frame is None or (since := self._runs_since) is None:
                return
            now = time.monotonic()
            unseen = now - self._seen_at
            self._seen_at = now
            if (place := (since, id(frame), frame.f_lasti)) != self._place:
                self._place = place
                self._moved_at = now
                if now - since < _SILENT:
                    return
            elif frame.f_globals is vars(threading) or now - self._moved_at > _UNMOVED:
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
            self._runs_since = time.monotonic() if last is None else None

    def _transmit(
        self, conversation: int, last: tuple[str, Any] | None, *, is_stalled: bool = False
    ) -> None:
        body, count = io.BytesIO(), len(self._told)
        for record in self._told if last is None else [*self._told, last]:
            self._dump(record, body)
        self._told.clear()  # only now, so that they survive a last record that cannot be pickled
        output = self.output.measure()
        released = [] if is_stalled else self._take_released()
        header = conversation, count, last is not None, self.overlaps, output, released, is_stalled
        try:
            self.connection.send_bytes(pickle.dumps(header) + body.getbuffer())
        except OSError:
            raise ConnectionClosed from None

    def _receive(self) -> tuple[int, str, Any]:
        try:
            file = io.BytesIO(self.connection.recv_bytes())
        except (EOFError, OSError):
            raise ConnectionClosed from None
        conversation, kind, content, *state = self._load(file)
        # During a background task, the simulator may be behind what the program has told it.
        if conversation == self.main or not self.runs_ahead:
            self.state = ClockState(*state)
        for key in create_unpickler(file, "parent or child").load():
            del self._objects[key]
        self._runs_since = time.monotonic()
        self.stopwatch.resume()
        return conversation, kind, content

    def _await(self, conversation: int) -> tuple[str, Any]:
        self.waiting[conversation] = greenlet.getcurrent()
        message = None
        while message is None:  # a task that has ended leaves the next message to its parent
            message = self._receive()
            if message[0] != conversation:
                line = self.waiting.get(message[0])
                message = (line or create_greenlet(self._begin)).switch(message)
        self._current = conversation
        del self.waiting[conversation]
        return message[1:]

    def _begin(self, message: tuple[int, str, Any]) -> None:
        self._current = message[0]
        try:
            self._answer(message[0], *message[2])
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
