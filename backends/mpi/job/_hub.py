"""An all-gather among processes that have no MPI yet, through a hub in one of them.

If one member leaves early, the hub closes the connections of all, so that they learn of it.
"""

from __future__ import annotations

import errno
import math
import os
import socket
import threading
from contextlib import suppress
from typing import Any, NamedTuple, final

from dectool.backends._interfaces import EVERY_INTERFACE
from dectool.backends._open_files import raise_open_file_limit
from dectool.backends.bulk._connection import Address, Connection, dial
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._listener import Listener

_PATIENCE = 120.0
"""Time for a connection, and for data that the other host does not acknowledge [s]."""

_LARGEST = 1 << 30
"""The longest answer [byte]; it has the MPI addresses of all ranks."""

_OTHER_FILES = 192
"""Open files besides the members' connections: the process's own, and strangers' handshakes."""


class Invitation(NamedTuple):
    """What a member needs to join a hub. Whoever reads it can pose as a member.

    Attributes:
        host: The hub's IPv4 address, or the name of its host.
        port: Its port.
        name: The name of its listener.
        secret: 32 bytes, in hexadecimal.
    """

    host: str
    port: int
    name: str
    secret: str

    def __str__(self) -> str:
        return ",".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Return the invitation that ``str`` has written."""
        host, port, name, secret = text.strip().split(",")
        return cls(host, int(port), name, secret)


@final
class Hub:
    """Serves the members, each in a thread.

    Args:
        interface: The IPv4 address to listen on.
        size: The number of members.

    Attributes:
        invitation: How to join it.

    Raises:
        OSError: The hard limit of open files is too low for that many members.
    """

    def __init__(self, interface: str, size: int) -> None:
        """Start the TCP server through which the tasks of ``srun`` all-gather before MPI is up."""
        needed = 2 * size + _OTHER_FILES
        if (allowed := raise_open_file_limit(needed)) < needed:
            raise OSError(
                errno.EMFILE,
                f"rank 0 needs {needed} open files for {size} tasks, but its limit is {allowed}",
            )
        secret = os.urandom(32)
        self._values: list[Any] = [None] * size  # each member's value in the current all-gather
        self._result: list[Any] = []  # the values of the last complete one
        self._barrier = threading.Barrier(size, self._complete_round)
        self._members_gone = threading.Semaphore(0)  # released once by each member's thread
        self._has_ended = threading.Event()
        self._listener = Listener(Credentials(secret, encrypts=False), _PATIENCE, callers=size)
        # A member uses one connection for all-gathers, and another to learn of the hub's end.
        self._listener.services["gather"] = self._serve
        self._listener.services["watch"] = self._hold
        port = self._listener.listen(interface, 0)  # port 0 lets the system choose
        assert port is not None
        host = socket.gethostname() if interface == EVERY_INTERFACE else interface
        # The address and the secret that a member needs to connect.
        self.invitation = Invitation(host, port, self._listener.name, secret.hex())

    def _complete_round(self) -> None:
        self._result = self._values.copy()

    def _serve(self, connection: Connection, hello: dict[str, Any]) -> None:
        """Answer one member's all-gathers; if it leaves before the last, end the hub for all."""
        try:
            is_last = False
            while not is_last:
                self._values[hello["rank"]], is_last = connection.read_json()
                # The barrier's action copies all members' values to `_result` before any thread
                # resumes.
                self._barrier.wait()
                connection.write_json(self._result)
        except OSError, threading.BrokenBarrierError:
            self._barrier.abort()
            self._has_ended.set()
        finally:
            self._members_gone.release()

    def _hold(self, connection: Connection, hello: dict[str, Any]) -> None:
        """Keep a connection open until the hub ends."""
        self._has_ended.wait()

    def close(self) -> None:
        """Wait until every member has been sent the result of its last all-gather, and end."""
        # Each member's thread releases the semaphore once, when it ends.
        for _ in self._values:
            self._members_gone.acquire()
        self._has_ended.set()
        self._listener.close()


@final
class HubClient:
    """A process's connections to a hub.

    Raises:
        OSError: The hub cannot be reached, or has another secret.
    """

    def __init__(self, invitation: Invitation, rank: int) -> None:
        self._invitation = invitation
        self._connection = self._connect({"service": "gather", "rank": rank})
        self._watch = self._connect({"service": "watch"})

    def _connect(self, hello: dict[str, Any]) -> Connection:
        """Return an authenticated connection to the service that ``hello`` names."""
        host, port, name, secret = self._invitation
        connection = dial(Address(host, port, name), _PATIENCE, _PATIENCE)
        try:
            connection.greet(Credentials(bytes.fromhex(secret), encrypts=False), name, hello)
        except OSError:
            connection.close()
            raise
        return connection

    def allgather(
        self, value: Any, *, deadline: float = math.inf, is_last: bool = False
    ) -> list[Any]:
        """Return the JSON values of all members, by rank.

        Args:
            value: This member's.
            deadline: The reading of ``time.monotonic`` until which to wait.
            is_last: Whether all members leave afterwards.

        Raises:
            TimeoutError: The deadline has passed.
            OSError: A member has left early.
        """
        self._connection.deadline = deadline
        self._connection.write_json([value, is_last])
        values: list[Any] = self._connection.read_json(_LARGEST)
        return values

    def await_end(self) -> None:
        """Block until a member has left early, or the hub's process has ended."""
        with suppress(OSError, ValueError):  # the second, if another thread has closed it
            self._watch.read(1)

    def close(self) -> None:
        """Leave; before the last all-gather, that ends the hub for all members."""
        for connection in (self._connection, self._watch):
            connection.interrupt()
            connection.close()
