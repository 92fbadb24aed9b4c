"""Write-once keys with signed JSON values. They are used at joins and losses, never in a step."""

from __future__ import annotations

import base64
import hashlib
import hmac
import http.client
import json
import os
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol, final

from dectool._utils._optional import require
from dectool.backends.elastic._options import TOKEN, Location, derive_key, resolve_interface
from dectool.errors import BackendError

RUN = "run"
"""The key that describes the run; it is written first."""

_LARGEST_REPLY = 1 << 24


class StoreUnreachableError(BackendError):
    """The store has not answered in time, or has lost its keys."""


class _Client(Protocol):
    def access(self, key: str, value: bytes | None) -> bytes | None:
        """Write a value, if one is given and the key has none; return the key's value."""


@final
class _Directory:
    """Files in a private directory, for a run on one machine; it needs no socket."""

    def __init__(self, location: Location, timeout: float) -> None:
        self._path = Path(location.name)

    def access(self, key: str, value: bytes | None) -> bytes | None:
        path = self._path / hashlib.sha256(key.encode()).hexdigest()
        if value is not None:
            draft = self._path / os.urandom(8).hex()
            draft.write_bytes(value)
            with suppress(FileExistsError):
                os.link(draft, path)  # unlike a rename, it never replaces a file
            draft.unlink()
        return path.read_bytes() if path.exists() else None


@final
class _TCPStore:
    def __init__(self, location: Location, timeout: float) -> None:
        ((host, port),) = location.servers
        # PyTorch's client would retry by itself, and print a stack trace each time.
        socket.create_connection((host, port), timeout).close()
        self._store = _import_tcp_store()(host, port, timeout=timedelta(seconds=timeout))
        self._prefix = f"dectool/{location.name}/"

    def access(self, key: str, value: bytes | None) -> bytes | None:
        key = self._prefix + key
        if value is not None:
            return bytes(self._store.compare_set(key, "", value))
        return bytes(self._store.get(key)) if self._store.check([key]) else None


@final
class _Etcd:
    """The JSON gateway of etcd 3.4 and later, which needs no client library."""

    def __init__(self, location: Location, timeout: float) -> None:
        self._servers, self._timeout = list(location.servers), timeout / len(location.servers)
        self._prefix = f"dectool/{location.name}/"

    def access(self, key: str, value: bytes | None) -> bytes | None:
        named = {"key": base64.b64encode((self._prefix + key).encode()).decode()}
        if value is None:
            found = self._post("range", named)
        else:
            put = {**named, "value": base64.b64encode(value).decode()}
            transaction = {
                "compare": [{**named, "target": "CREATE", "result": "EQUAL", "create_revision": 0}],
                "success": [{"request_put": put}, {"request_range": named}],
                "failure": [{"request_range": named}],
            }
            found = self._post("txn", transaction)["responses"][-1]["response_range"]
        return base64.b64decode(found["kvs"][0]["value"]) if found.get("kvs") else None

    def _post(self, method: str, request: dict[str, Any]) -> Any:
        problem: object = None
        for server in self._servers:
            connection = http.client.HTTPConnection(*server, timeout=self._timeout)
            try:
                connection.request("POST", f"/v3/kv/{method}", json.dumps(request))
                response = connection.getresponse()
                if response.status == http.client.OK:
                    self._servers = sorted(self._servers, key=lambda one: one != server)
                    return json.loads(response.read(_LARGEST_REPLY))
                problem = f"HTTP {response.status}, {response.read(200)!r}"
            except (OSError, http.client.HTTPException) as error:
                problem = error
            finally:
                connection.close()
        raise OSError(str(problem))


_CLIENTS: dict[str, Callable[[Location, float], _Client]] = {
    "directory": _Directory,
    "tcp": _TCPStore,
    "etcd": _Etcd,
}


@final
class Keys:
    """The keys of one run; any thread may use them.

    Args:
        location: Where they are.
        token: Signs the values.
        attempt: Time after which a request is repeated on a new connection [s].
        patience: Default time after which a call gives up [s].
    """

    def __init__(
        self, location: Location, token: str | None, attempt: float, patience: float
    ) -> None:
        self.location = location
        self._secret = derive_key(token, "store")
        self._attempt, self._patience = max(attempt, 1.0), patience
        self._client: _Client | None = None
        self._run: bytes | None = None
        if location.kind == "tcp":
            _import_tcp_store()  # which takes longer than an attempt may

    def get(self, key: str, patience: float | None = None) -> Any:
        """Return the value of a key, or ``None``; raises like :meth:`setdefault`."""
        return self._verify(key, self._access(key, None, patience))

    def setdefault(self, key: str, value: Any, patience: float | None = None) -> Any:
        """Write a value unless the key has one; return the key's value.

        Raises:
            StoreUnreachableError: There is no answer within ``patience`` seconds.
            BackendError: The value was not signed with this token.
        """
        text = json.dumps(value).encode()
        signed = self._access(key, self._sign(key, text) + text, patience)
        found = self._verify(key, signed)
        if key == RUN:
            self._run = signed
        return found

    def _sign(self, key: str, text: bytes) -> bytes:
        # With the key and the run, so that a value cannot be copied from elsewhere.
        scope = b"" if key == RUN or self._run is None else self._run
        signed = b"\0".join([scope, key.encode(), text])
        return hmac.new(self._secret, signed, "sha256").hexdigest().encode()

    def _verify(self, key: str, signed: bytes | None) -> Any:
        if signed is None:
            return None
        if not hmac.compare_digest(signed[:64], self._sign(key, signed[64:])):
            raise BackendError(
                f"the key {key!r} at {self.location} was not signed with this {TOKEN}; export the "
                "same value at every site, or start the run under another address or name"
            )
        return json.loads(signed[64:])

    def _access(self, key: str, value: bytes | None, patience: float | None) -> bytes | None:
        patience = self._patience if patience is None else patience
        deadline, pause = time.monotonic() + patience, 0.02
        while True:
            # A TCPStore ignores its timeout if the server is frozen, so another thread asks it.
            answer: Future[bytes | None] = Future()
            threading.Thread(target=self._ask, args=(key, value, answer), daemon=True).start()
            try:
                return answer.result(self._attempt)
            except (OSError, RuntimeError, ValueError, LookupError) as error:
                self._client = None
                if time.monotonic() + pause >= deadline:
                    reason = str(error).partition("\n")[0] or "no answer"
                    raise StoreUnreachableError(
                        f"cannot reach the store at {self.location} ({reason})"
                    ) from None
            time.sleep(pause)
            pause = min(2 * pause, 0.5)

    def _ask(self, key: str, value: bytes | None, answer: Future[bytes | None]) -> None:
        try:
            if (client := self._client) is None:
                client = _CLIENTS[self.location.kind](self.location, self._attempt)
                # An empty store would accept a second value for keys that were already decided.
                if self._run is not None and client.access(RUN, None) != self._run:
                    raise OSError("it has restarted without the keys of this run")
                self._client = client
            answer.set_result(client.access(key, value))
        except Exception as error:
            answer.set_exception(error)


def _import_tcp_store() -> Any:
    require("torch", extra="torch", purpose="join='HOST:PORT'")
    return require("torch.distributed", extra="torch", purpose="join='HOST:PORT'").TCPStore


def host_store(location: Location) -> Any:
    """Start a ``TCPStore`` if the location is a free port of this machine; else return ``None``."""
    ((host, port),) = location.servers
    create = _import_tcp_store()
    try:
        # PyTorch would listen on all interfaces.
        interface = resolve_interface(host)
        listener = socket.create_server((interface, port), backlog=1024)
    except OSError:
        return None
    own = "127.0.0.1" if interface == "0.0.0.0" else interface
    # A script's init_process_group may use the same port.
    options = {"is_master": True, "wait_for_workers": False, "multi_tenant": True}
    descriptor = listener.detach()
    try:
        return create(own, port, master_listen_fd=descriptor, **options)
    except RuntimeError:  # the libuv server of older versions cannot take over a socket
        return create(own, port, master_listen_fd=descriptor, use_libuv=False, **options)
