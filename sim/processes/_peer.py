"""Remote calls between the simulator and the process of a rank.

Exactly one side runs at any time. Each simulated task has a *conversation*: a stack of calls that
alternate between the two sides. Objects of given types, and callbacks, are passed by reference.
"""

from __future__ import annotations

import io
import itertools
import os
import pickle
import time
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, final

import cloudpickle
import greenlet

from dectool._utils._greenlets import create_greenlet
from dectool.errors import BackendError
from dectool.sim.processes._stopwatch import Stopwatch

_now = time.perf_counter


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
        return self.peer.apply(_call, self, method, args)

    def get(self, name: str) -> Any:
        """Return an attribute of the object."""
        return self.peer.apply(getattr, self, name)

    def __del__(self) -> None:
        self.peer.released.append(self.key)


def _call(target: Any, method: str, args: tuple[Any, ...]) -> Any:
    return getattr(target, method)(*args)


class ConnectionClosed(BaseException):
    """The other side has ended; programs never catch it."""


class Endpoint:
    """One end of the connection; this class is the simulator's.

    Args:
        connection: The pipe.
        by_reference: Types whose instances stay on this side.

    Attributes:
        stamp: Returns a value that goes with every message.
        latest: The other side's latest such value.
        blocked: Total time spent waiting for the other side [s].
    """

    def __init__(self, connection: Connection, by_reference: tuple[type, ...] = ()) -> None:
        self.connection = connection
        self.released: list[int] = []
        self.stamp: Callable[[], Any] = lambda: None
        self.latest: Any = None
        self.blocked = 0.0
        self._by_reference = by_reference
        self._objects: dict[int, Any] = {}
        self._keys = itertools.count()

    def conversation(self) -> int:
        """Return the conversation of the running code."""
        return id(greenlet.getcurrent())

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

    def _await(self, conversation: int) -> tuple[str, Any]:
        return self._receive()[1:]

    def _send(self, conversation: int, kind: str, content: Any) -> None:
        file = io.BytesIO()
        pickler = cloudpickle.Pickler(file, pickle.HIGHEST_PROTOCOL)
        pickler.persistent_id = self._key_of
        pickler.dump((conversation, kind, content, self.stamp()))
        released, self.released = self.released, []
        pickle.dump(released, file)
        start = _now()
        try:
            self.connection.send_bytes(file.getbuffer())
        except OSError:
            raise ConnectionClosed from None
        self.blocked += _now() - start

    def _receive(self) -> tuple[int, str, Any]:
        start = _now()
        try:
            file = io.BytesIO(self.connection.recv_bytes())
        except (EOFError, OSError):
            raise ConnectionClosed from None
        unpickler = pickle.Unpickler(file)
        unpickler.persistent_load = self._object_of  # type: ignore[method-assign]
        conversation, kind, content, self.latest = unpickler.load()
        for key in pickle.load(file):
            del self._objects[key]
        self.blocked += _now() - start
        return conversation, kind, content

    def _key_of(self, value: Any) -> tuple[bool, int] | None:
        if type(value) is Proxy:
            return True, value.key
        if type(value) is not Reference and not isinstance(value, self._by_reference):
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
    """

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.waiting: dict[int, Any] = {}
        self.main = self._current = 0
        self.stopwatch = Stopwatch()
        self._pid = os.getpid()

    def serve(self) -> None:
        """Answer calls until the simulator closes the connection."""
        self.main, _, content = self._receive()
        while True:
            self._current = self.main
            self._answer(self.main, *content)
            _, content = self._await(self.main)

    def conversation(self) -> int:
        return self._current

    def _send(self, conversation: int, kind: str, content: Any) -> None:
        if os.getpid() != self._pid:
            raise BackendError(
                "a process that a simulated rank has started tried to communicate; only the rank's "
                "own process can. Start workers with torch.multiprocessing.spawn"
            )
        self.stopwatch.pause()
        super()._send(conversation, kind, content)

    def _receive(self) -> tuple[int, str, Any]:
        message = super()._receive()
        self.stopwatch.resume()
        return message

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
            pickle.loads(cloudpickle.dumps(error))
        except Exception:
            return BackendError("".join(traceback.format_exception(error)))
        return error
