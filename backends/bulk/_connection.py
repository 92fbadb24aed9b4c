"""A connection whose ends have proved that they know the secret.

After the TLS handshake, if there is one, each end answers the other's random challenge with an
HMAC. The caller's answer also covers its *hello*, a JSON object that names a service. Until then
the listener reads at most 4 KiB.

Sockets are non-blocking, so that a thread never sleeps while the kernel holds a caller's memory.
"""

from __future__ import annotations

import hmac
import json
import math
import os
import select
import socket
import ssl
import struct
import sys
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple, final

from dectool.backends.bulk._credentials import Credentials

_NONCE = 32
_LARGEST_JSON = 1 << 12
_LENGTH = struct.Struct("<I")

_RECORD = (1 << 14) + 256
"""Largest TLS record [byte]; the library may have read a part of one already."""

_MAX_VIEWS = 512
"""Buffers in one system call; POSIX systems allow 1,024."""

_IS_LINUX = sys.platform == "linux"

inherited: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""Sockets that a forked child closes, so that they end with the process that uses them."""


class AuthenticationError(ConnectionError):
    """The other end has another secret, or speaks another protocol."""


class Address(NamedTuple):
    """Where a listener is.

    Attributes:
        host: Its host, or the path of its Unix socket.
        port: Its TCP port; ``None`` for a Unix socket.
        name: Tells it from other listeners that have had the same port.
    """

    host: str
    port: int | None
    name: str

    def __str__(self) -> str:
        return self.host if self.port is None else f"{self.host}:{self.port}"


@final
class Connection:
    """A connected socket. One thread uses it, and any may :meth:`interrupt` that one.

    Args:
        raw: The socket.
        patience: Time after which unacknowledged data end the connection [s].

    Attributes:
        deadline: Reading of ``time.monotonic`` after which waits raise a ``TimeoutError``.
        round_trip: The latency of a connection from :func:`dial` [s].
    """

    def __init__(self, raw: socket.socket, patience: float) -> None:
        """Take over a connected socket, on which TCP gives up after ``patience`` seconds."""
        self._socket = raw
        self._is_tcp = raw.family != socket.AF_UNIX
        # The reading of time.monotonic after which waits raise, and the latency [s].
        self.deadline = math.inf
        self.round_trip = 0.0
        # Keeps `interrupt`, from another thread, apart from closing or replacing the socket.
        self._lock = threading.Lock()
        # The socket's SO_RCVLOWAT: the number of bytes that must arrive before a poll wakes.
        self._low_water = 1
        # A forked child closes its copies of the sockets in this set.
        inherited.add(raw)
        raw.setblocking(False)
        if self._is_tcp:
            _configure_tcp(raw, patience)
        else:
            # A Unix socket does not grow its buffer as TCP does, so it gets 2 MiB.
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 21)

    def interrupt(self) -> None:
        """Make all reads and writes raise."""
        with self._lock, suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # SSLSocket's would drop TLS

    def close(self) -> None:
        """Release the socket."""
        with self._lock:
            self._socket.close()

    # -- without blocking --------------------------------------------------------------------------

    def read_some(self, view: memoryview) -> int:
        """Receive what has arrived, and return its size [byte].

        Raises:
            OSError: The connection has ended.
        """
        source = self._socket
        done = 0
        size = len(view)
        with suppress(BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            if isinstance(source, ssl.SSLSocket):
                read: Any = source.read  # which returns one record of 16 KiB
                while done < size and (count := read(size - done, view[done:])):
                    done += count
            else:
                done = source.recv_into(view)
            # A socket without data raises one of the suppressed errors; zero bytes mean its end.
            if not done:
                raise ConnectionResetError("closed by the other end")
        return done

    def write_some(self, views: Sequence[memoryview]) -> int:
        """Send what fits into the socket, and return its size [byte].

        TLS may have encrypted more, so the next call must continue with the same bytes, in a first
        view that is no shorter.
        """
        target = self._socket
        done = 0
        if not isinstance(target, ssl.SSLSocket):
            with suppress(BlockingIOError):
                return target.sendmsg(views[:_MAX_VIEWS])
            return 0
        self._cork(True)  # or each record would be a packet of its own
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            for view in views:
                while view:
                    count = target.write(view)
                    done += count
                    view = view[count:]
        self._cork(False)
        return done

    def _cork(self, is_on: bool) -> None:
        if _IS_LINUX:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, is_on)

    # -- blocking ----------------------------------------------------------------------------------

    def await_bytes(self, size: int, wake: socket.socket | None = None) -> None:
        """Sleep until about ``size`` bytes have arrived, or until ``wake`` is readable.

        It may return earlier, so the caller reads in a loop.
        """
        if isinstance(self._socket, ssl.SSLSocket):
            if self._socket.pending():
                return
            # The TLS library may have taken up to one record from the socket already.
            size -= _RECORD
        # With a low-water mark, the kernel wakes the thread once for all these bytes, and not for
        # each packet.
        if _IS_LINUX and self._is_tcp and max(size, 1) != self._low_water:
            self._low_water = max(size, 1)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, self._low_water)
        # A kernel with small buffers may never reach a high mark, so that wait is limited.
        self._poll(select.POLLIN, 0.05 if self._low_water > _LARGEST_JSON else math.inf, wake)

    def await_writable(self) -> None:
        """Sleep until the socket takes more."""
        self._poll(select.POLLOUT)

    def _poll(self, event: int, most: float = math.inf, wake: socket.socket | None = None) -> None:
        """Sleep until a poll event, at most ``most`` seconds; raise after the deadline."""
        if (remaining_seconds := self.deadline - time.monotonic()) <= 0:
            raise TimeoutError("timed out")
        poller = select.poll()
        poller.register(self._socket, event)
        if wake is not None:
            poller.register(wake, select.POLLIN)
        # poll takes milliseconds, and no infinite value.
        poller.poll(1000 * min(remaining_seconds, most, 3600.0))

    def read(self, size: int) -> bytearray:
        """Return the next ``size`` bytes."""
        left = memoryview(data := bytearray(size))
        while left:
            left = left[self.read_some(left) :]
            if left:
                self.await_bytes(len(left))
        return data

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send all bytes."""
        left = memoryview(data)
        while left := left[self.write_some([left]) :]:
            self.await_writable()

    def read_json(self, largest: int = 1 << 24) -> Any:
        """Return the value of a :meth:`write_json` of at most ``largest`` bytes."""
        return _parse(self._read_sized(largest))

    def write_json(self, value: Any) -> None:
        """Send a value."""
        self.write(_prefix_length(json.dumps(value).encode()))

    def _read_sized(self, largest: int) -> bytes:
        """Return the next length-prefixed bytes, unless they exceed ``largest``."""
        (size,) = _LENGTH.unpack(self.read(_LENGTH.size))
        if size > largest:
            raise AuthenticationError(f"the other end announces {size} bytes")
        return bytes(self.read(size))

    # -- handshake ---------------------------------------------------------------------------------

    def _encrypt(self, credentials: Credentials, *, is_server: bool) -> None:
        """Wrap a TCP socket in TLS and do the handshake, if the credentials ask for encryption."""
        if not (credentials.encrypts and self._is_tcp):
            return
        context = credentials.server if is_server else credentials.client
        with self._lock:
            # False defers the handshake, which the loop below does without blocking.
            self._socket = secured = context.wrap_socket(self._socket, is_server, False)
        # A forked child must close its copy of the new socket too.
        inherited.add(secured)
        while True:
            try:
                return secured.do_handshake()
            except ssl.SSLWantReadError:
                self._poll(select.POLLIN)
            except ssl.SSLWantWriteError:
                self.await_writable()

    def greet(self, credentials: Credentials, name: str, hello: dict[str, Any]) -> None:
        """Do the caller's part of the handshake with the listener of a name.

        It proves that this end knows the secret, verifies that the listener does, and sends
        ``hello``, a JSON object that names the requested service.

        Raises:
            AuthenticationError: The other end is not that listener, or has other credentials.
        """
        try:
            self._encrypt(credentials, is_server=False)
            own_nonce = os.urandom(_NONCE)
            text = json.dumps({**hello, "to": name}).encode()
            their_nonce = bytes(self.read(_NONCE))
            self.write(
                own_nonce
                + credentials.sign(b"caller", their_nonce, own_nonce, text)
                + _prefix_length(text)
            )
            self._verify(self.read(32), credentials.sign(b"callee", their_nonce, own_nonce, text))
        except (ssl.SSLError, ConnectionResetError) as error:
            raise AuthenticationError(f"the handshake has failed: {error}") from None

    def answer(self, credentials: Credentials, name: str) -> dict[str, Any]:
        """Authenticate a caller, as the listener called ``name``, and return its hello.

        This is the counterpart of :meth:`greet`. Each end proves that it knows the secret by an
        HMAC of both random nonces and the hello, a JSON object that names the requested service.
        Raises an ``AuthenticationError`` if the caller's proof is wrong, or it wants another
        listener.
        """
        self._encrypt(credentials, is_server=True)
        self.write(own_nonce := os.urandom(_NONCE))
        their_nonce = self.read(_NONCE)
        # The proof is an HMAC-SHA256, of 32 bytes.
        proof = self.read(32)
        text = self._read_sized(_LARGEST_JSON)
        self._verify(proof, credentials.sign(b"caller", own_nonce, bytes(their_nonce), text))
        hello = _parse(text)
        if not isinstance(hello, dict) or hello.get("to") != name:
            raise AuthenticationError("the caller wants another listener")
        self.write(credentials.sign(b"callee", own_nonce, bytes(their_nonce), text))
        return hello

    @staticmethod
    def _verify(proof: bytearray, expected: bytes) -> None:
        if not hmac.compare_digest(proof, expected):
            raise AuthenticationError("the other end has another secret")


def dial(address: Address, timeout: float, patience: float) -> Connection:
    """Connect within a timeout [s]; the caller then calls :meth:`Connection.greet`.

    ``patience`` is the time after which unacknowledged data end the connection [s]. The
    connection's ``round_trip`` is set to the measured latency, or to 0 for a Unix socket.

    Raises:
        OSError: Nobody listens there, or the host cannot be reached.
    """
    raw = socket.socket(socket.AF_UNIX if address.port is None else socket.AF_INET)
    try:
        raw.settimeout(timeout)
        began = time.perf_counter()
        # An address without a port is the path of a Unix socket; else take (host, port).
        raw.connect(address.host if address.port is None else address[:2])
        seconds = time.perf_counter() - began
        connection = Connection(raw, patience)
        if address.port is not None and _IS_LINUX:  # tcpi_rtt, which the GIL does not prolong
            info = raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 72)
            # tcpi_rtt is the 32-bit field at byte 68 of struct tcp_info, in microseconds.
            seconds = int.from_bytes(info[68:], sys.byteorder) / 1e6
    except BaseException:
        raw.close()
        raise
    connection.round_trip = 0.0 if address.port is None else seconds
    return connection


def _configure_tcp(raw: socket.socket, patience: float) -> None:
    """Send without delay, and end the connection after ``patience`` seconds without an ACK."""
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # Keepalives hold the entry of a NAT between two rounds, and end half-open connections.
    options = {"TCP_NODELAY": 1, "TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10}
    options["TCP_USER_TIMEOUT"] = int(1000 * min(patience, 1e6))
    for name, value in options.items():
        if hasattr(socket, name):
            raw.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _prefix_length(text: bytes) -> bytes:
    return _LENGTH.pack(len(text)) + text


def _parse(text: bytes) -> Any:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        raise AuthenticationError("the other end has sent no JSON") from None


def _close_inherited() -> None:
    for sock in [*inherited]:
        sock.close()


os.register_at_fork(after_in_child=_close_inherited)
