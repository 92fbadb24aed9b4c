"""Write-once keys with signed JSON values. They are used at joins and losses, never in a step.

Invariant: the first value of a key is its value for every worker, for good. So any request may be
repeated, and a store that has lost the keys of the run counts as unreachable.
"""

from __future__ import annotations

import hmac
import json
import os
import socket
import threading
import time
import weakref
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol, final

from dectool._utils._optional import require
from dectool.backends._interfaces import EVERY_INTERFACE, resolve_interface
from dectool.backends._jobs._tcp_store import reach_locally, serve_tcp_store
from dectool.backends._jobs._torchrun_attempt import meet_workers
from dectool.backends.elastic._errors import TransientError
from dectool.backends.elastic._etcd import (
    Etcd,
    RefusalError,
    RunLostError,
    read_credentials,
    start_thread,
)
from dectool.backends.elastic._events import logger
from dectool.backends.elastic._options import (
    TOKEN,
    Location,
    derive_key,
)
from dectool.backends.elastic._token import read_private_token
from dectool.errors import ArgumentError, BackendError

RUN = "run"
"""The key that describes the run; it is written first."""

_LOOKUP = 60.0
"""Time for the reverse DNS lookup that PyTorch's client makes, which may get no answer [s]."""


class StoreUnreachableError(TransientError):
    """The store has not answered in time, has lost its keys, or has begun to refuse the run."""


class _Client(Protocol):
    def access(self, key: str, value: bytes | None, run: bytes | None) -> bytes | None:
        """Write a value, if one is given and the key has none; return the key's value.

        An emptied store would accept a second value for keys that were already decided. So this
        raises, and writes nothing, if ``run`` is given and is not the value of :data:`RUN`.
        """


def open_key_file(directory: str) -> int:
    """Return a descriptor of the file that has the keys of a run on one machine."""
    return os.open(Path(directory, "keys"), os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)


@final
class _KeyValueFile:
    """A file to which the workers of one machine append; the first line with a key counts.

    It needs no socket and no lock, and works through its descriptor when its name is deleted.
    """

    def __init__(self, location: Location) -> None:
        """Open the append-only file that serves as the store of a run on one machine."""
        given = location.descriptor
        self._descriptor = open_key_file(location.name) if given is None else os.dup(given)
        # Not at exit, since a worker of `dectool.init` writes its last keys in an exit handler.
        weakref.finalize(self, os.close, self._descriptor).atexit = False
        self._values: dict[str, bytes] = {}  # the first value of each key read so far
        self._offset = 0  # bytes of the file that have been read
        self._lock = threading.Lock()

    def access(self, key: str, value: bytes | None, run: bytes | None) -> bytes | None:
        """Append a value unless the key has one; return the key's first value in the file."""
        with self._lock:
            self._read()
            if value is not None and key not in self._values:
                # The first line break ends the line of a worker that was killed as it wrote.
                line = f"\n{json.dumps([key, value.decode()])}\n".encode()
                if os.write(self._descriptor, line) < len(line):
                    raise OSError("its disk is full")
                self._read()  # the line of another worker may have come first
            return self._values.get(key)

    def _read(self) -> None:
        """Add the lines that have been appended since the last call."""
        size = os.fstat(self._descriptor).st_size - self._offset
        # A last line without its break may still be growing, and is read again the next time.
        lines, end, _ = os.pread(self._descriptor, size, self._offset).rpartition(b"\n")
        self._offset += len(lines) + len(end)
        for line in filter(None, lines.split(b"\n")):
            with suppress(ValueError):
                key, value = json.loads(line)
                self._values.setdefault(key, value.encode())


@final
class _TCPStoreClient:
    """A client of PyTorch's ``TCPStore``."""

    def __init__(self, location: Location, timeout: float) -> None:
        """Connect to the ``TCPStore`` at a location, with a timeout [s] for each request."""
        ((host, port),) = location.servers
        # `interface` is set if the server is on this machine, but its name may not lead there.
        host = host if location.interface is None else reach_locally(location.interface)
        # Fail at once if nothing listens. PyTorch's client would retry by itself, and print a stack
        # trace each time.
        socket.create_connection((host, port), timeout).close()
        # Connecting includes a reverse DNS lookup, which gets extra time; requests do not.
        self._store = _import_tcp_store()(host, port, timeout=timedelta(seconds=timeout + _LOOKUP))
        self._store.set_timeout(timedelta(seconds=timeout))
        self._prefix = f"dectool/{location.name}/"
        self._is_checked = False  # whether the server is known to still have this run

    def access(self, key: str, value: bytes | None, run: bytes | None) -> bytes | None:
        """Write a value, if one is given and the key has none; return the key's value.

        Raises ``RunLostError`` if ``run`` is given and is not the value of the store's first key,
        as after a restart of the server. That is checked once for each connection.
        """
        if run is not None and not self._is_checked:  # the keys last as long as the connection
            if self.access(RUN, None, None) != run:
                raise RunLostError
            self._is_checked = True
        key = self._prefix + key
        if value is not None:
            return bytes(self._store.compare_set(key, "", value))  # "" matches a missing key
        # `get` would block until the key exists.
        return bytes(self._store.get(key)) if self._store.check([key]) else None


@final
class Keys:
    """The keys of one run; any thread may use them.

    Args:
        location: Where they are; the attribute of this name also has the run, once that is known.
        token: Signs the values; default: this user's token for runs on this machine.
        attempt: Time after which a request is repeated on a new connection [s].
        patience: Default time after which a call gives up [s].
    """

    def __init__(
        self, location: Location, token: str | None, attempt: float, patience: float
    ) -> None:
        """Prepare access to the run's signed write-once keys; the first request connects."""
        self.location = location
        # Other users can reach a server's port, but not a private directory.
        if token is None and location.kind != "directory":
            token = read_private_token()
        self._secret = derive_key(token, "store")
        self._attempt = max(attempt, 1.0)  # the time limit of one request [s]
        self._patience = patience  # how long requests are retried by default [s]
        self._client: _Client | None = None
        self._credentials = read_credentials()
        self._refusal = ""  # the last refusal of etcd that was logged, so that it is logged once
        if location.kind == "tcp":
            _import_tcp_store()  # which takes longer than an attempt may

    def get(self, key: str, patience: float | None = None) -> Any:
        """Return the value of a key, or ``None``; raises like :meth:`setdefault`."""
        return self._verify(key, self._access(key, None, patience))

    def setdefault(self, key: str, value: object, patience: float | None = None) -> Any:
        """Write a value unless the key has one; return the key's value.

        Raises:
            StoreUnreachableError: There is no answer within ``patience`` seconds. A refusal
                counts as none once the run is known; it is logged at once.
            BackendError: The value was not signed with this token, or etcd refuses a new site.
        """
        text = json.dumps(value).encode()
        signed = self._access(key, self._sign(key, text) + text, patience)
        stored = self._verify(key, signed)
        # The run's first key enters all later signatures, and shows if the store was emptied.
        if key == RUN:
            self.location = self.location._replace(run=signed)
        return stored

    def _sign(self, key: str, text: bytes) -> bytes:
        """Return the HMAC of a value, as 64 hexadecimal digits."""
        # With the key and the run, so that a value cannot be copied from elsewhere.
        scope = b"" if key == RUN else self.location.run or b""
        signed = b"\0".join([scope, key.encode(), text])
        return hmac.new(self._secret, signed, "sha256").hexdigest().encode()

    def _verify(self, key: str, signed: bytes | None) -> Any:
        """Return the JSON value that follows a signature; raise if that is not this run's."""
        if signed is None:
            return None
        # The signature is the first 64 bytes: an HMAC-SHA256 in hexadecimal.
        if not hmac.compare_digest(signed[:64], self._sign(key, signed[64:])):
            raise BackendError(
                f"the key {key!r} at {self.location} was not signed with this {TOKEN}; export the "
                "same value at every site, or start the run under another address or name"
            )
        return json.loads(signed[64:])

    def _access(self, key: str, value: bytes | None, patience: float | None) -> bytes | None:
        """Do :meth:`_Client.access`, and retry on new connections for ``patience`` seconds.

        Returns the signed value, or ``None`` for a missing key. It makes at least one attempt, and
        raises ``StoreUnreachableError`` when the time is up.
        """
        patience = self._patience if patience is None else patience
        deadline = time.monotonic() + patience
        pause = 0.02
        while True:
            # A TCPStore ignores its timeout if the server is frozen, so another thread asks it.
            answer: Future[bytes | None] = Future()
            client = self._client
            start_thread(self._run_request, client, key, value, answer)
            try:
                signed = answer.result(self._attempt)
            except (OSError, RuntimeError, ValueError, LookupError) as error:
                if self._client is client:  # else a slow connection has been made meanwhile
                    self._client = None
                reason = str(error).partition("\n")[0] or "no answer"
                text = f"cannot reach the store at {self.location} ({reason})"
                if isinstance(error, RefusalError):
                    text = f"cannot use the store at {self.location} ({reason})"
                    self._report_refusal(text)
                if time.monotonic() + pause >= deadline:
                    raise StoreUnreachableError(text) from None
            else:
                # A write shows that a refusal is over; a read does not, since a full etcd still
                # answers reads.
                if value is not None:
                    self._refusal = ""
                return signed
            time.sleep(pause)
            pause = min(2 * pause, 0.5)

    def _report_refusal(self, text: str) -> None:
        """Raise a refusal of etcd if this site has not joined yet; else log it once."""
        if self.location.run is None:
            raise BackendError(text) from None
        # A run outlasts a short outage of its store, and so a password or quota that is soon fixed.
        if text != self._refusal:
            self._refusal = text
            logger.warning("%s; until that is fixed, it counts as unreachable", text)

    def _connect(self) -> _Client:
        """Return a new client for the location: etcd, a ``TCPStore``, or a file on this machine."""
        if self.location.kind == "etcd":
            # Each request checks the key `RUN`, to detect a store that has lost the run.
            return Etcd(self.location, self._attempt, self._credentials, RUN)
        if self.location.kind == "tcp":
            return _TCPStoreClient(self.location, self._attempt)
        return _KeyValueFile(self.location)

    def _run_request(
        self, client: _Client | None, key: str, value: bytes | None, answer: Future[bytes | None]
    ) -> None:
        """Make one request, after connecting if there is no client; ``answer`` gets the result."""
        try:
            if client is None:
                client = self._client = self._connect()
            answer.set_result(client.access(key, value, self.location.run))
        except Exception as error:
            # Reconnect next time, unless another thread has already done so.
            if self._client is client:
                self._client = None
            answer.set_exception(error)


def _import_tcp_store() -> Any:  # its stubs take only text as values
    require("torch", extra="torch", purpose="join='HOST:PORT'")
    return require("torch.distributed", extra="torch", purpose="join='HOST:PORT'").TCPStore


def name_attempt(location: Location, rank: int, size: int, timeout: float) -> str:
    """Return a name that only the present workers of torchrun share; ``location`` is its store.

    Raises:
        BackendError: Not all have come within the timeout [s].
    """
    ((host, port),) = location.servers
    try:
        store = _import_tcp_store()(host, port, timeout=timedelta(seconds=timeout))
        return meet_workers(store, rank, size)[0]  # the name, without the workers' nodes
    except RuntimeError, TimeoutError:
        raise BackendError(
            f"not all {size} workers of torchrun have called dectool.init() at {location} within "
            f"timeout={timeout:g} s; call it on every rank"
        ) from None


def host_store(location: Location, setting: str = "bind=") -> object:
    """Start a ``TCPStore`` if the location is a free port of this machine; else return ``None``.

    Raises:
        ArgumentError: The host's name resolves to loopback, so the interface at which others reach
            it is unknown. The message asks for ``setting``.
    """
    ((host, port),) = location.servers
    _import_tcp_store()  # raises a helpful error if PyTorch is missing
    try:
        interface = location.interface or resolve_interface(host)
        if interface == EVERY_INTERFACE and interface not in (location.interface, host):
            raise ArgumentError(
                f"{host!r} resolves to a loopback address on this machine, so others could not "
                f"reach the store at {location}; set {setting}ADDRESS, with the IP address at "
                f"which they reach this machine. The store has no login; {setting}0.0.0.0 opens it "
                "on all interfaces"
            )
        return serve_tcp_store(interface, port)
    except OSError:  # another machine's address, or another process hosts the store
        return None
