"""Both ends of the services with which ``dectool doctor --join`` checks a link.

Invariant: they touch no state of a run, and every request is limited in ports, bytes and time.

- "call back": the callee connects to ports of the caller, and says how each attempt has ended.
- "measure": echoes for the latency, and then transfers on the bulk path in each direction.

Workers offer them, and so does a doctor that waits for another.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from typing import NamedTuple, final

import numpy as np

from dectool._utils._types import Bytes
from dectool.backends.bulk._connection import Address, AuthenticationError, Connection, dial
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._frames import FRAME, MOST_STREAMS
from dectool.backends.bulk._listener import Listener
from dectool.backends.bulk._sending import Sender
from dectool.backends.bulk._streams import SMALLEST, StreamServer
from dectool.communicator.arrays._joined import Joined

MOST_PORTS = 64
"""Ports in one call back; the workers of a machine take the first free ones, two each."""

MOST_BYTES = 1 << 28
"""What a measurement sends in each direction at most [byte]."""

TIMEOUT = 4.0
"""Time for a connection and its handshake [s]; TCP repeats its first packet after 1 s and 3 s."""

STALL = 15.0
"""Time for one transfer of a measurement [s]."""

_DURATION = 1.0
"""Time that the last transfer should take [s], unless ten round trips take longer."""

_ECHOES = 8


class LinkSpeed(NamedTuple):
    """What a link has achieved.

    Attributes:
        round_trip: The shortest echo [s].
        sent: Payload from the caller to the callee [byte/s].
        received: Payload in the other direction [byte/s]; ``None`` if that has no open port.
    """

    round_trip: float
    sent: float
    received: float | None


@contextmanager
def call(
    address: Address, credentials: Credentials, service: str, timeout: float = TIMEOUT
) -> Iterator[Connection]:
    """Yield a connection to a service, whose deadline is a timeout [s] after this call.

    Raises:
        OSError: See :func:`describe_failure`.
    """
    deadline = time.monotonic() + timeout
    with closing(dial(address, timeout, STALL)) as connection:
        connection.deadline = deadline
        connection.greet(credentials, address.name, {"service": service})
        yield connection


def describe_failure(error: OSError) -> str:
    """Return in a few words why a :func:`call` has failed."""
    if isinstance(error, AuthenticationError):
        return "another program answers"
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, ConnectionRefusedError | FileNotFoundError):
        return "connection refused"
    return (error.strerror or str(error)).lower()


def knock(address: Address, credentials: Credentials) -> str | None:
    """Return why a listener cannot be reached, or ``None`` if it can."""
    try:
        with call(address, credentials, "knock"):
            return None
    except OSError as error:
        return describe_failure(error)


def offer_link_services(streams: StreamServer, count: int | None) -> None:
    """Let callers check their links to this process, which sends on ``count`` streams."""
    streams.listener.services.update(
        {
            "knock": lambda connection, hello: None,
            "call back": partial(_serve_call_back, streams.listener.credentials),
            "measure": partial(_serve_measurement, streams, count),
        }
    )


# -- call back -----------------------------------------------------------------------------------


def request_call_back(
    address: Address, own: Listener, host: str, ports: list[int]
) -> tuple[str, dict[int, str]]:
    """Have a process connect to ports of a host, at which the listeners have the name of ``own``.

    Returns:
        The address from which it has seen this call come, and why each closed port has failed.
    """
    with call(address, own.credentials, "call back") as connection:
        connection.deadline += 2 * TIMEOUT
        connection.write_json([host, ports, own.name])
        seen, failures = connection.read_json()
    return seen, {port: why for port, why in zip(ports, failures, strict=True) if why}


def _serve_call_back(credentials: Credentials, connection: Connection, hello: object) -> None:
    """Try the ports that the caller lists; answer with its address and each port's failure."""
    # Time for the attempts, each of which may take a `TIMEOUT`, and for the answer.
    connection.deadline = time.monotonic() + 3 * TIMEOUT
    host, ports, name = connection.read_json(1 << 12)  # at most 4 KiB; `name` is the listener's
    if not 0 < len(ports) <= MOST_PORTS:
        raise ValueError(f"a call back to {len(ports)} ports")
    addresses = [_parse_address(host, port, name) for port in ports]
    with ThreadPoolExecutor(len(addresses)) as pool:
        failures = [*pool.map(partial(knock, credentials=credentials), addresses)]
    # Behind NAT, this differs from `host`. A Unix socket has no such address.
    origin = connection._socket.getpeername()
    connection.write_json([origin[0] if isinstance(origin, tuple) else "", failures])


def _parse_address(host: object, port: object, name: object) -> Address:
    """Return a TCP address from a caller's JSON values, or raise ``ValueError``."""
    # Without a port, the host would be the path of a Unix socket.
    if not (isinstance(host, str) and host and type(port) is int and 0 < port < 1 << 16):
        raise ValueError(f"the address {host!r}:{port!r}")
    return Address(host, port, str(name))


# -- latency and rates ---------------------------------------------------------------------------


def measure_link(
    address: Address, own: StreamServer, back: Address | None, count: int | None
) -> LinkSpeed:
    """Measure the link to a process, one direction after the other.

    Args:
        address: Its listener.
        own: This end of the bulk path.
        back: Where it reaches that; ``None`` if it cannot.
        count: Number of streams in both directions; default: as it uses in its run.

    Raises:
        TimeoutError: A transfer has not arrived within :data:`STALL`.
        OSError: The connection has failed.
    """
    credentials = own.listener.credentials
    with call(address, credentials, "measure") as connection:
        connection.deadline += STALL
        their_count = connection.read_json()
        echoes = list[float]()
        # Time empty messages for up to half a second; the fastest has the least queueing in it.
        while len(echoes) < _ECHOES and sum(echoes) < 0.5:
            began = time.perf_counter()
            connection.write_json(None)
            connection.read_json()
            echoes.append(time.perf_counter() - began)
        count = count or their_count
        round_trip = min(echoes)
        connection.write_json([back, count, round_trip])
        sent = _send_load(connection, credentials, address, count, round_trip)
        return LinkSpeed(round_trip, sent, None if back is None else _receive_load(connection, own))


def _serve_measurement(
    streams: StreamServer, own_count: int | None, connection: Connection, hello: object
) -> None:
    """Do the callee's part of :func:`measure_link`.

    It tells the caller its own number of streams, echoes for the latency, and receives the test
    load. Then it sends one back, unless the caller has no open port (``back`` is ``None``).
    """
    connection.deadline = time.monotonic() + STALL
    connection.write_json(own_count)
    # Echo each `None`, by which the caller measures the latency, until the request comes.
    while (request := connection.read_json(1 << 12)) is None:
        connection.write_json(None)
    back, count, round_trip = request
    if count is not None and not (type(count) is int and 0 < count <= MOST_STREAMS):
        raise ValueError(f"{count!r} streams")
    address = None if back is None else _parse_address(*back)
    _receive_load(connection, streams)
    if address is not None:
        _send_load(connection, streams.listener.credentials, address, count, float(round_trip))


def _send_load(
    connection: Connection,
    credentials: Credentials,
    address: Address,
    count: int | None,
    round_trip: float,
) -> float:
    """Send growing transfers, which open the streams and TCP's windows; return the last's rate.

    The transfers go to ``address`` on ``count`` streams, while ``connection`` carries the control
    messages of :func:`_receive_load`. They grow until one lasts long enough for a stable rate
    [byte/s], or ``MOST_BYTES`` are used up.
    """
    block = np.random.default_rng(0).integers(0, 256, FRAME, np.uint8)  # a VPN may compress
    duration = max(_DURATION, 10 * round_trip)
    size = SMALLEST
    bytes_left = MOST_BYTES
    # Under a name of its own, so that the receiver keeps these transfers apart from all others.
    with (
        closing(Listener(credentials, STALL)) as own_listener,
        closing(Sender(own_listener, address, count)) as sender,
    ):
        connection.write_json(own_listener.name)
        while True:
            connection.deadline = time.monotonic() + STALL
            transfer = sender.begin(Joined([block] * (size // FRAME) + [block[: size % FRAME]]))
            # The receiver answers twice: when it is ready, and when all bytes have arrived.
            connection.write_json({"number": transfer.number, "size": size})
            connection.read_json()
            began = time.perf_counter()
            transfer.release()
            connection.read_json()
            seconds = time.perf_counter() - began
            # The way there and the way of the receipt are latency, in which the link is idle.
            rate = size / max(seconds - round_trip, seconds / 2)
            bytes_left -= size
            # The first transfer includes opening the streams, so its duration does not count.
            is_warm = bytes_left + size < MOST_BYTES
            if (is_warm and seconds > 0.6 * duration) or bytes_left < size:
                connection.write_json({"rate": rate})
                return rate
            # Aim at `duration`, but never shrink, and grow at most eightfold.
            size = min(max(int(rate * duration), size), 8 * size, bytes_left)


@final
class _NullSink:
    """A sink that drops its frames."""

    def find_target(self, start: int, stop: int) -> None:
        return None

    def take(self, start: int, stop: int, data: Bytes | None) -> None:
        """Drop a frame."""


def _receive_load(connection: Connection, streams: StreamServer) -> float:
    """Receive and discard the transfers of :func:`_send_load`; return its rate [byte/s].

    Each transfer is acknowledged twice on ``connection``: when this end is ready, and when all
    bytes have arrived. The sender's last message has the rate.
    """
    bytes_left = MOST_BYTES
    connection.deadline = time.monotonic() + STALL
    with closing(streams.find_inbox(str(connection.read_json(1 << 12)))) as inbox:
        while "rate" not in (request := connection.read_json(1 << 12)):
            if not (type(size := request["size"]) is int and 0 < size <= bytes_left):
                raise ValueError(f"a transfer of {size!r} bytes, when {bytes_left} are left")
            transfer = inbox.claim(request["number"], size)
            arrived = threading.Event()
            transfer.attach(_NullSink())
            transfer.call_when_done(arrived.set)
            connection.write_json(None)
            if not arrived.wait(STALL):
                raise TimeoutError("timed out")
            bytes_left -= size
            connection.deadline = time.monotonic() + STALL
            connection.write_json(None)
    return float(request["rate"])
