"""The store of a script on MPI: rank 0 serves it to the holders of a secret.

A ``TCPStore`` would let anyone who reaches its port write values, and scripts unpickle what they
read, such as the arguments of ``spawn``. The secret travels by the communicator.
"""

from __future__ import annotations

import base64
import functools
import os
import socket
import threading
from typing import Any, final

import numpy as np
import torch.distributed as dist

from dectool.backends._interfaces import LOOPBACK, choose_interface, choose_route, find_host
from dectool.backends.bulk._connection import Address, Connection, dial
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._listener import Listener
from dectool.communicator import Communicator
from dectool.compat._common import broadcast_object
from dectool.errors import BackendError

_METHODS = ("set", "get", "add", "compare_set", "delete_key", "check", "list_keys")

_LARGEST = (1 << 32) - 1
"""The longest request or answer [byte], which is all that its length prefix can describe."""

_TIMEOUT = 60.0
"""Time for a connection, and for data that the other host does not acknowledge [s]."""


def open_store(comm: Communicator) -> Any:
    """Return the key-value store that the ranks of an MPI job share; collective.

    Rank 0 gets a ``HashStore``, which it serves over TCP, and the others get a client with the same
    methods. Clients authenticate with a random secret that rank 0 broadcasts.
    """
    host, secret = broadcast_object(comm, (socket.gethostname(), os.urandom(32)), 0)
    credentials = Credentials(secret, encrypts=False)
    # Each rank reports the address at which it reaches rank 0, so that the server listens on no
    # more interfaces than necessary.
    host_address = find_host(host)
    packed_addresses = comm.allgather(
        np.frombuffer(socket.inet_aton(host_address or LOOPBACK), np.uint8)
    )
    if comm.rank == 0:
        interface = choose_interface(socket.inet_ntoa(row.tobytes()) for row in packed_addresses)
        store = dist.HashStore()  # type: ignore[attr-defined]
        _, address = serve_store(store, credentials, interface)  # until this process ends
        broadcast_object(comm, address, 0)
        return store
    address = broadcast_object(comm, None, 0)
    route = choose_route(address.host, host, host_address)
    return StoreClient(address._replace(host=route), credentials)


def serve_store(store: Any, credentials: Credentials, interface: str) -> tuple[Listener, Address]:
    """Serve a store on a free port of an interface; return the listener and its address."""

    def serve(connection: Connection, hello: dict[str, Any]) -> None:
        """Answer one client's calls of the store's methods, until its connection ends."""
        while True:
            request = connection.read_json(_LARGEST)
            method = request["method"]
            arguments = request["arguments"]
            try:
                answer = {"value": _encode(getattr(store, method)(*map(_decode, arguments)))}
            except Exception as error:
                answer = {"error": str(error)}
            connection.write_json(answer)

    listener = Listener(credentials, _TIMEOUT)
    listener.services["store"] = serve
    return listener, Address(interface, listener.listen(interface, 0), listener.name)


@final
class StoreClient:
    """A client of :func:`serve_store`. It connects on first use, which most scripts never make."""

    def __init__(self, address: Address, credentials: Credentials) -> None:
        self._address = address
        self._credentials = credentials
        self._connections: dict[int, Connection] = {}
        """By process ID, since a fork closes its copy."""
        self._lock = threading.Lock()

    def __getattr__(self, method: str) -> Any:
        if method not in _METHODS:
            raise AttributeError(method)
        return functools.partial(self._call, method)

    def close(self) -> None:
        """Close the connection; the next call would open another."""
        while self._connections:
            self._connections.popitem()[1].close()

    def _call(self, method: str, *arguments: object) -> Any:
        """Call a method of the store on rank 0, and return its result or raise its error."""
        with self._lock:
            connection = self._connections.pop(os.getpid(), None) or self._connect()
            connection.write_json({"method": method, "arguments": [*map(_encode, arguments)]})
            answer = connection.read_json(_LARGEST)
            # The connection is put back only now. If this call is interrupted, the next one must
            # open another, or it would read this call's answer.
            self._connections[os.getpid()] = connection
        if "error" in answer:
            raise dist.DistStoreError(answer["error"])
        return _decode(answer["value"])

    def _connect(self) -> Connection:
        """Return a new, authenticated connection to the store, or raise a ``BackendError``."""
        try:
            connection = dial(self._address, _TIMEOUT, _TIMEOUT)
            try:
                connection.greet(self._credentials, self._address.name, {"service": "store"})
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            raise BackendError(
                f"cannot connect to the script's store on rank 0 at {self._address} "
                f"({error.strerror or error}); check that the hosts resolve each other's names, "
                "and that no firewall is between them"
            ) from error
        return connection


def _encode(value: object) -> object:
    """Return an argument or a result as JSON can hold it."""
    return {"bytes": base64.b64encode(value).decode()} if isinstance(value, bytes) else value


def _decode(value: object) -> object:
    return base64.b64decode(value["bytes"]) if isinstance(value, dict) else value
