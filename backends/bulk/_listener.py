"""Accepts connections, and serves each that is authenticated in a thread of its own."""

from __future__ import annotations

import math
import os
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, final

from dectool.backends.bulk._connection import Connection, inherited
from dectool.backends.bulk._credentials import Credentials

Service = Callable[[Connection, dict[str, Any]], None]
"""Serves a connection, given its hello. An ``OSError`` or ``ValueError`` only ends that."""

_MAX_UNAUTHENTICATED = 128
"""Connections in the handshake; a further one ends the oldest, so idle ones keep nobody out."""

_HANDSHAKE = 30.0
"""Time limit of a handshake [s]."""


@final
class Listener:
    """The listening sockets of a process.

    Args:
        credentials: What callers must prove.
        patience: See :class:`Connection`.
        callers: The number of callers that are expected to connect at the same time.

    Attributes:
        name: Random; callers must know it.
        services: By the name under ``"service"`` in a hello.
    """

    def __init__(self, credentials: Credentials, patience: float, callers: int = 0) -> None:
        """Create a server that passes authenticated connections to services; it has no port yet."""
        self.credentials = credentials
        self.patience = patience
        self._callers = callers
        # A caller must state this name, so that it cannot reach another listener by mistake.
        self.name = os.urandom(8).hex()
        # The function that serves a connection, by the service that its first message names.
        self.services: dict[str, Service] = {}
        self._lock = threading.Lock()
        self._is_closed = False
        self._connections: set[Connection] = set()
        # An ordered set of the connections that are still in the handshake, oldest first.
        self._unauthenticated: dict[Connection, None] = {}
        self._threads: list[threading.Thread] = []
        # Closing the writing end wakes the threads that wait for connections.
        self._wake_read, self._wake_write = socket.socketpair()

    def listen(self, host: str, port: int | None) -> int | None:
        """Listen on a TCP port (0: any), or with ``None`` at a path; return the port.

        Raises:
            OSError: The port is taken, or the host is not this machine.
        """
        family, where = (socket.AF_UNIX, host) if port is None else (socket.AF_INET, (host, port))
        server = socket.create_server(where, family=family, backlog=1024 + self._callers)
        server.setblocking(False)
        # A forked child closes its copies of the sockets in this set.
        inherited.add(server)
        port = None if port is None else server.getsockname()[1]
        self._threads.append(start_thread("listener", self._accept, server))
        return port

    def close(self) -> None:
        """Free the ports, and end all connections."""
        with self._lock:
            self._is_closed = True
            for connection in self._connections:
                connection.interrupt()
        # Closing this end wakes the accepting threads, which poll the other.
        self._wake_write.close()
        for thread in self._threads:
            thread.join()
        self._wake_read.close()

    def _accept(self, server: socket.socket) -> None:
        """Accept the connections to a listening socket until :meth:`close`."""
        poller = select.poll()
        for source in (server, self._wake_read):
            poller.register(source, select.POLLIN)
        with server:
            # The poll only sleeps, for up to a second; it never returns None.
            while poller.poll(1000) is not None and not self._is_closed:
                try:
                    self._admit(Connection(server.accept()[0], self.patience))
                except BlockingIOError:
                    pass
                except OSError, RuntimeError:  # out of descriptors or threads, for now
                    time.sleep(0.01)

    def _admit(self, connection: Connection) -> None:
        """Start a thread for a new connection; if too many are in the handshake, end the oldest."""
        with self._lock:
            if len(self._unauthenticated) >= _MAX_UNAUTHENTICATED + self._callers:
                del self._unauthenticated[oldest := next(iter(self._unauthenticated))]
                oldest.interrupt()
            # `close` has missed this connection. Its thread then fails at once, and cleans up.
            if self._is_closed:
                connection.interrupt()
            self._unauthenticated[connection] = None
            self._connections.add(connection)
        start_thread("receiver", self._serve, connection)

    def _serve(self, connection: Connection) -> None:
        """Authenticate a connection, run the service that its hello names, and close it."""
        try:
            # A broken connection or a malformed request ends only this connection.
            with suppress(OSError, ValueError, KeyError, TypeError):
                # Only the handshake has a time limit. The hello is the caller's first message.
                connection.deadline = time.monotonic() + _HANDSHAKE
                hello = connection.answer(self.credentials, self.name)
                connection.deadline = math.inf
                with self._lock:
                    self._unauthenticated.pop(connection, None)
                self.services[hello["service"]](connection, hello)
        finally:
            with self._lock:
                self._unauthenticated.pop(connection, None)
                self._connections.discard(connection)
            connection.close()


def start_thread(name: str, target: Callable[..., None], *args: Any) -> threading.Thread:
    """Start a thread that does not keep the process alive."""
    thread = threading.Thread(target=target, args=args, name=f"dectool {name}", daemon=True)
    thread.start()
    return thread
