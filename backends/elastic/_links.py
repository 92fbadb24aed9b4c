"""Connections between workers, on ZeroMQ.

Invariant: only the receiving thread reads a socket, and it delivers the packets that have arrived
before it reports a change of a link. Sending never blocks.

A worker receives on one PULL socket, and has a PUSH socket to each peer, which reconnects and may
lose packets when it does. Heartbeats run in libzmq's own thread, so a worker that holds the GIL
stays alive. Large arrays take the streams of :mod:`dectool.backends.bulk`, on a second port.

Workers of one machine meet through a Unix socket in a private directory. TCP is used only with a
token, and with CURVE: a worker's own key pair proves that it is the one that the store lists, and
a key pair derived from the token lets clients in.
"""

from __future__ import annotations

import enum
import errno
import hmac
import os
import select
import socket
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast, final

import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from dectool.backends._open_files import raise_open_file_limit
from dectool.backends.bulk._connection import Address
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._listener import start_thread
from dectool.backends.bulk._streams import StreamServer
from dectool.backends.elastic._options import (
    TOKEN,
    ElasticOptions,
    derive_key,
    restore_private_directory,
)
from dectool.backends.elastic._wire import FRAME, Frame
from dectool.errors import BackendError

_UP = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
_DOWN = int(zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED | zmq.EVENT_CONNECT_RETRIED)
_STOPPED = int(zmq.EVENT_MONITOR_STOPPED)
_LAST = int(zmq.DONTWAIT)
_MORE = int(zmq.DONTWAIT) | int(zmq.SNDMORE)

_PATH_CHECK_INTERVAL = 0.2
"""Time between checks that the Unix socket still has its name [s]; a restart takes longer."""

_DESCRIPTORS = 10_240
"""Limit of open files that a worker asks for; macOS allows no more."""

_LOCAL = b"local"
"""ZAP domain of a Unix socket that is bound again; a domain cannot be unset."""

_open: weakref.WeakSet[Sockets] = weakref.WeakSet()


class LinkState(enum.Enum):
    """What a link shows of the worker at its other end."""

    UP = "answers"
    SILENT = "does not answer, and may be frozen or cut off"
    REFUSED = "has closed its port"


class PeerAddress(NamedTuple):
    """How to reach a worker.

    Attributes:
        machine: Equal for workers that can meet through a Unix socket.
        host: Name of the machine, for messages.
        pid: Its process, for messages.
        path: Its Unix socket.
        tcp: Its "host:port", if it accepts other machines.
        key: Its public key.
        stream_port: The port of its streams, on the same host.
        name: The name of their listener.
    """

    machine: str
    host: str
    pid: int
    path: str
    tcp: str | None
    key: str | None
    stream_port: int | None = None
    name: str = ""

    def locate_streams(self, *, is_near: bool) -> Address:
        """Return the listener of its streams, for a worker on the same machine or on another."""
        if is_near or self.tcp is None:
            return Address(f"{self.path}s", None, self.name)
        return Address(self.tcp.rpartition(":")[0], self.stream_port, self.name)


@final
class PeerSocket:
    """A socket to one peer, on which any thread may send."""

    def __init__(self, push: zmq.Socket[bytes]) -> None:
        self._push = push
        self._lock = threading.Lock()  # ZeroMQ's sockets are not thread-safe

    def send(self, frames: Sequence[Frame]) -> None:
        """Queue the frames of a message, also while the link is down; never blocks."""
        with self._lock, suppress(zmq.Again):
            if not self._push.closed:
                for frame in frames[:-1]:
                    self._push.send(frame, _MORE)
                self._push.send(frames[-1], _LAST)

    def close(self) -> None:
        """Close the socket, and drop what it has not sent."""
        with self._lock:
            if not self._push.closed:
                # Or libzmq's thread could block for good on an event that nobody reads.
                self._push.monitor(None, 0)
                self._push.close()


@final
class Sockets:
    """The sockets of a worker, and the thread that receives.

    Args:
        options: The timeouts.
        token: The run's secret, or ``None`` to accept only this machine.
        directory: A private directory for the Unix socket.
        tcp: With a token, the interface to listen on and the host that peers connect to.
        deliver: Called by the thread with the frames of each message.

    Attributes:
        streams: Its end of the bulk path.

    Raises:
        BackendError: The address does not belong to this machine, or the ports are taken.
    """

    def __init__(
        self,
        options: ElasticOptions,
        token: str | None,
        directory: str,
        tcp: tuple[str, str] | None,
        deliver: Callable[[Sequence[Frame]], None],
    ) -> None:
        """Create the socket on which all peers' packets arrive, and the server for large arrays."""
        self._deliver = deliver
        raise_open_file_limit(_DESCRIPTORS)  # the usual 1,024 are too few for 100 peers
        encrypts = tcp is not None and options.encrypt
        credentials = Credentials(derive_key(token, "streams"), encrypts=encrypts)
        self.streams = StreamServer(credentials, options.collective_timeout, options.queue_bytes)
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, 1 << 13)
        self._context.setsockopt(zmq.LINGER, 0)  # or closing would wait for a dead peer
        # For each outgoing link, ZeroMQ's event socket and a callback for whether it is up.
        self._monitors: dict[zmq.Socket[bytes], Callable[[bool], None]] = {}
        self._links: weakref.WeakSet[PeerSocket] = weakref.WeakSet()
        # A byte on this pair interrupts the poll of the receiving thread.
        self._wake_read, self._wake_write = socket.socketpair()
        self._thread = threading.Thread(target=self._receive, name="dectool links", daemon=True)
        self._is_closed = False
        # The CURVE key of a client, derived from the token, so that only this run has it.
        self._secret = z85.encode(derive_key(token, "client"))
        self._has_token = token is not None
        self._pull = self._create_socket(zmq.PULL, options.collective_timeout)
        self._pull.maxmsgsize = FRAME + 64  # CURVE adds 33 bytes
        self._pull.backlog = 1024
        path = str(Path(directory, os.urandom(4).hex()))
        # ZeroMQ asks the socket at this fixed address whether to accept each client (ZAP).
        self._zap = self._context.socket(zmq.REP)
        self._zap.bind("inproc://zeromq.zap.01")
        process = _identify_machine(), socket.gethostname(), os.getpid()
        self.address = PeerAddress(*process, path, None, None, name=self.streams.listener.name)
        try:
            self._listen_locally()
            if tcp is not None:
                self._listen(*tcp, options.ports)
        except BaseException:
            self.close()  # or the context would keep the process from ending
            raise

    def start(self) -> None:
        """Begin to receive."""
        _open.add(self)
        self._thread.start()

    def close(self) -> None:
        """Close all sockets, which peers notice at once."""
        if self._is_closed:
            return
        self._is_closed = True
        _open.discard(self)
        self._wake_write.send(b"\0")  # interrupts the poll of the receiving thread
        if self._thread.ident is not None:  # it was started
            self._thread.join()
        self.streams.close()
        for link in self._links:
            link.close()
        self._context.destroy()
        self._wake_read.close()
        self._wake_write.close()

    def _listen_locally(self) -> None:
        """Bind the Unix sockets for packets and for streams."""
        restore_private_directory(str(Path(self.address.path).parent))
        self._pull.bind(f"ipc://{self.address.path}")
        # Unlike ZeroMQ, a plain socket does not replace the file of an earlier one.
        Path(path := self.address.locate_streams(is_near=True).host).unlink(missing_ok=True)
        self.streams.listener.listen(path, None)

    def _listen(self, interface: str, host: str, ports: Sequence[int] | None) -> None:
        """Listen on a TCP port for packets and on one for streams; add both to the address."""
        # These options apply to later calls of bind, so the Unix socket stays unencrypted.
        public, self._pull.curve_secretkey = zmq.curve_keypair()
        self._pull.curve_server = True
        self._pull.zap_domain = b"dectool"

        def bind(port: int) -> int:
            self._pull.bind(f"tcp://{interface}:{port or '*'}")
            return int(self._pull.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2])

        control = take_port(bind, interface, ports)
        bulk = take_port(partial(self.streams.listener.listen, interface), interface, ports)
        self.address = self.address._replace(
            tcp=f"{host}:{control}", key=public.decode(), stream_port=bulk
        )

    def _create_socket(self, kind: int, timeout: float) -> zmq.Socket[bytes]:
        """Return a socket whose heartbeats end a link after ``timeout`` seconds of silence."""
        created = self._context.socket(kind)
        milliseconds = max(5, int(1000 * timeout))
        # The timer starts at the first ping after the last sign of life.
        created.heartbeat_ivl = milliseconds // 5
        created.heartbeat_timeout = 4 * milliseconds // 5
        created.connect_timeout = created.handshake_ivl = milliseconds
        created.sndhwm = created.rcvhwm = 0  # they count messages; the mailbox limits bytes
        return created

    def is_near(self, address: PeerAddress) -> bool:
        """Return whether a worker is reached through its Unix sockets."""
        # Without a token or a TCP address, there is no other way. Otherwise the socket file must be
        # visible here and belong to this user.
        lacks_tcp = not (self._has_token and address.tcp)
        return lacks_tcp or (address.machine == self.address.machine and _is_own_file(address.path))

    def connect(
        self, address: PeerAddress, timeout: float, changed: Callable[[LinkState], None]
    ) -> PeerSocket:
        """Return a link to a worker, which goes down after a timeout [s] of silence.

        Other threads call ``changed``, also repeatedly with the same state.

        Raises:
            BackendError: The worker is on another machine, and one of the two has no token.
        """
        if address.machine != self.address.machine and not (self._has_token and address.tcp):
            raise BackendError(
                f"a worker of this run is on another machine, {address.host}; export the same "
                f"{TOKEN} at every site, and pass a join address that all of them can reach"
            )
        push = self._create_socket(zmq.PUSH, timeout)
        # The pause between attempts to reconnect [ms] grows to half the timeout, at most a second.
        push.reconnect_ivl = 50
        push.reconnect_ivl_max = min(1000, max(50, int(500 * timeout)))
        endpoint = f"ipc://{address.path}"
        is_near = self.is_near(address)
        # A peer on this machine is reached through its Unix socket, any other by TCP with CURVE.
        if not is_near and address.key:
            push.curve_secretkey = self._secret
            push.curve_publickey = zmq.curve_public(self._secret)
            push.curve_serverkey = address.key.encode()
            endpoint = f"tcp://{address.tcp}"
        # ZeroMQ reports the link's events on a monitor socket, which the receiving thread reads.
        name = f"inproc://{os.urandom(8).hex()}"
        monitor = self._context.socket(zmq.PAIR)
        push.monitor(name, _UP | _DOWN | _STOPPED)
        monitor.connect(name)  # first, so that it gets the first event
        push.connect(endpoint)
        self._monitors[monitor] = _LinkMonitor(address, is_near, timeout, changed).report
        self._wake_write.send(b"\0")  # the receiving thread must poll the new monitor
        self._links.add(link := PeerSocket(push))
        return link

    def _receive(self) -> None:
        """Deliver packets, answer authentication requests and report link events, until closed."""
        # ZeroMQ's descriptors only signal that a socket may have changed; then it is drained.
        poller = select.poll()
        watched = dict[int, zmq.Socket[bytes]]()
        wake = self._wake_read.fileno()
        zap = self._zap.fileno()
        for descriptor in (wake, zap, self._pull.fileno()):
            poller.register(descriptor, select.POLLIN)
        # Begin by checking for authentication requests, which may have come before the first poll.
        ready = {zap}
        path_checked_at = time.monotonic()
        while not self._is_closed:
            if time.monotonic() >= path_checked_at + _PATH_CHECK_INTERVAL:
                path_checked_at = time.monotonic()
                # The file of the Unix socket may have been deleted meanwhile.
                self._restore_path()
            # `connect` writes to this socket when it has added a monitor, the event socket of a new
            # link.
            if wake in ready:
                self._wake_read.recv(4096)
                for monitor in [*self._monitors]:
                    if watched.setdefault(monitor.fileno(), monitor) is monitor:
                        poller.register(monitor.fileno(), select.POLLIN)
                ready.update(watched)  # a new monitor may have had events before it was polled
            while zap in ready and _is_readable(self._zap):
                self._authenticate()
            self._drain()
            for descriptor in ready.intersection(watched):
                # A false result means that the link was closed, so its monitor is of no more use.
                if not self._report_link_events(watched[descriptor]):
                    poller.unregister(descriptor)
                    watched.pop(descriptor).close()
            ready = {descriptor for descriptor, _ in poller.poll(1000 * _PATH_CHECK_INTERVAL)}

    def _restore_path(self) -> None:
        """Listen again if a cleaner of temporary files has deleted the Unix socket."""
        paths = self.address.path, self.address.locate_streams(is_near=True).host
        if not all(map(os.path.exists, paths)):
            with suppress(OSError, zmq.ZMQError):
                # These apply only to the next bind; the Unix socket is unencrypted, unlike TCP.
                self._pull.curve_server = False
                self._pull.zap_domain = _LOCAL
                self._listen_locally()

    def _drain(self) -> None:
        """Deliver all packets that have arrived."""
        while _is_readable(self._pull):
            frames = [self._pull.recv(copy=False)]
            while frames[-1].more:
                frames.append(self._pull.recv(copy=False))
            self._deliver(cast("list[Frame]", frames))  # they have the buffer protocol

    def _report_link_events(self, monitor: zmq.Socket[bytes]) -> bool:
        """Pass on the events of a link; return whether there can be more."""
        while _is_readable(monitor):
            event = parse_monitor_message(monitor.recv_multipart())["event"]
            if event == _STOPPED:  # the link was closed
                del self._monitors[monitor]
                return False
            self._drain()  # what the peer sent before it died still counts
            # The callback of this link takes whether it is up.
            self._monitors[monitor](event == _UP)
        return True

    def _authenticate(self) -> None:
        """Answer a ZAP request (RFC 27); without this, CURVE accepts any client's key.

        A client is accepted (200) if it has the key derived from the run's token, or comes through
        the Unix socket.
        """
        # `rest` begins with the domain; for CURVE it ends with the mechanism and the client's key.
        version, number, *rest = self._zap.recv_multipart()
        expected = z85.decode(zmq.curve_public(self._secret))
        is_known = rest[-2] == b"CURVE" and hmac.compare_digest(rest[-1], expected)
        is_known |= rest[0] == _LOCAL  # the domain is that of the listener, not the client's choice
        self._zap.send_multipart([version, number, b"200" if is_known else b"400", b"", b"", b""])


@final
class _LinkMonitor:
    """Tells a dead worker from a silent one when its link is down, which ZeroMQ does not."""

    def __init__(
        self,
        address: PeerAddress,
        is_near: bool,
        timeout: float,
        changed: Callable[[LinkState], None],
    ) -> None:
        """Watch one link, and probe the peer's port when it is down, to tell dead from silent."""
        self._probe = partial(probe, address, timeout, is_near=is_near)
        self._changed = changed  # called with each state of the link
        self._lock = threading.Lock()
        self._state = LinkState.SILENT  # until the first handshake
        self._is_probing = False

    def report(self, is_up: bool) -> None:
        """Handle an event of the link; each failed attempt to reconnect is one.

        A link that goes down first counts as silent. A thread then probes the worker's port, one
        probe at a time, and reports it as refused if the port is closed.
        """
        with self._lock:
            if not is_up and self._state is LinkState.REFUSED:
                return  # ZeroMQ keeps retrying a closed port, which is not silence
            self._state = LinkState.UP if is_up else LinkState.SILENT
            self._changed(self._state)
            if not (is_up or self._is_probing):
                self._is_probing = True
                with suppress(RuntimeError):  # Python starts no thread while it shuts down
                    start_thread("probe", self._check)

    def _check(self) -> None:
        """Probe the worker's port, and report if it is closed.

        Runs in a thread after the link has gone down. A closed port means that the worker has died,
        whereas a silent one may only be frozen or cut off.
        """
        is_refused = self._probe() is LinkState.REFUSED
        with self._lock:
            self._is_probing = False
            if is_refused and self._state is LinkState.SILENT:  # else it has come up meanwhile
                self._state = LinkState.REFUSED
                self._changed(self._state)


def probe(address: PeerAddress, timeout: float, *, is_near: bool = False) -> LinkState:
    """Return what a new connection to a worker shows within a timeout [s]."""
    host, _, port = (address.tcp or "").rpartition(":")
    is_near = is_near or address.tcp is None
    try:
        with socket.socket(socket.AF_UNIX if is_near else socket.AF_INET) as connection:
            connection.settimeout(timeout)
            connection.connect(address.path if is_near else (host, int(port)))
            # ZeroMQ greets at once. A proxy in front of a closed port accepts, and then closes.
            return LinkState.UP if connection.recv(1) else LinkState.REFUSED
    except ConnectionError, FileNotFoundError:
        return LinkState.REFUSED
    except OSError:
        return LinkState.SILENT


def take_port(
    listen: Callable[[int], int | None], interface: str, ports: Sequence[int] | None
) -> int:
    """Listen on the first free one of some ports, or on any; return it.

    Raises:
        BackendError: The interface is not this machine's, or all ports stay taken.
    """
    for pause in (0.0, 0.1, 0.5, 2.0):  # the slot's last worker may still be ending
        time.sleep(pause)
        for port in ports or (0,):
            try:
                return listen(port) or port
            except (OSError, zmq.ZMQError) as error:
                if error.errno != errno.EADDRINUSE:
                    raise BackendError(
                        f"cannot listen on {interface}:{port} ({error.strerror}); pass bind= with "
                        "an address of this machine, and ports= that this user may open"
                    ) from None
    listed = f"ports={ports[0]}-{ports[-1]}" if ports else "its ports"
    raise BackendError(
        f"cannot listen on {interface}, since all of {listed} are taken; allow two ports for each "
        "worker on this machine"
    )


def _close_inherited() -> None:
    """In a forked child, close the connections by which peers would notice the worker's death.

    ZeroMQ must not be called after a fork, so they are found by their local address.
    """
    addresses = [sockets.address for sockets in _open]
    _open.clear()
    paths = {address.path for address in addresses}
    ports = {int(address.tcp.rpartition(":")[2]) for address in addresses if address.tcp}
    default = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # a timeout would make the parent's sockets non-blocking too
    for name in os.listdir("/dev/fd") if addresses else ():
        with suppress(OSError):
            # Wrap the descriptor only to read its address; `detach` leaves it open.
            inherited = socket.socket(type=socket.SOCK_STREAM, fileno=int(name))
            try:
                address = inherited.getsockname()
            finally:
                inherited.detach()
            belongs_to_worker = (
                address[1] in ports if isinstance(address, tuple) else address in paths
            )
            if belongs_to_worker:
                # Replace it instead of closing it: ZeroMQ's objects still hold the number, which
                # must not be reused for another file.
                with open(os.devnull, "rb") as null:
                    os.dup2(null.fileno(), int(name), inheritable=False)
    socket.setdefaulttimeout(default)


os.register_at_fork(after_in_child=_close_inherited)


def _is_readable(source: zmq.Socket[bytes]) -> bool:
    return bool(int(source.get(zmq.EVENTS)) & zmq.POLLIN)


def _is_own_file(path: str) -> bool:
    """Return whether a path exists and belongs to this user; a symbolic link is not followed."""
    try:
        return Path(path).lstat().st_uid == os.geteuid()
    except OSError:
        return False


def _identify_machine() -> str:
    """Return the host name, the boot and the network namespace, as far as the system has them."""
    parts = [socket.gethostname()]
    with suppress(OSError):
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
        parts.append(os.readlink("/proc/self/ns/net"))
    return " ".join(parts)
