"""A port for ``MASTER_PORT`` that stays free until the script's own store listens on it."""

from __future__ import annotations

import atexit
import socket
import sys
from contextlib import ExitStack

_reservation = ExitStack()
atexit.register(_reservation.close)


def reserve_port() -> int:
    """Return a TCP port that is free on all interfaces, and hold it until the next call.

    Nothing listens on the port. While it is held, Linux gives it to no socket that asks for any
    free port, but a server with ``SO_REUSEADDR``, such as a ``TCPStore``, can listen on it.
    """
    _reservation.close()
    holder = _reservation.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    port: int = holder.getsockname()[1]
    if sys.platform != "linux":  # elsewhere, the holder would keep the server from binding too
        _reservation.close()
    return port


def serve_on_loopback(port: int) -> None:
    """Start the store that a script's ``init_process_group`` at a port of this machine then shares.

    PyTorch's own would listen on all interfaces.
    """
    from dectool.backends._jobs._tcp_store import serve_tcp_store

    store = serve_tcp_store("127.0.0.1", port)
    atexit.register(lambda: store)  # the server ends with its last reference
