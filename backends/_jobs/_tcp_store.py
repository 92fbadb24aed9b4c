"""PyTorch's ``TCPStore`` on one interface; by itself it listens on all, whatever its host."""

from __future__ import annotations

import socket
from typing import Any

from dectool.backends._interfaces import EVERY_INTERFACE, LOOPBACK


def reach_locally(interface: str) -> str:
    """Return where this machine connects to a server that listens on one of its interfaces."""
    return LOOPBACK if interface == EVERY_INTERFACE else interface


def serve_tcp_store(interface: str, port: int = 0) -> Any:
    """Start a store, and return its first client. Whoever reaches the port can read and write it.

    Args:
        interface: The IPv4 address to listen on.
        port: The port; 0 for a free one.

    Raises:
        OSError: The port is taken, or the address is not this machine's.
    """
    import torch.distributed

    create: Any = torch.distributed.TCPStore  # type: ignore[attr-defined]
    # TCPStore would listen on all interfaces, so it is handed a socket that is already bound.
    listener = socket.create_server((interface, port), backlog=1024)
    address = reach_locally(interface), listener.getsockname()[1]
    # A script's init_process_group may use the same port.
    options = {"is_master": True, "wait_for_workers": False, "multi_tenant": True}
    descriptor = listener.detach()
    try:
        return create(*address, master_listen_fd=descriptor, **options)
    except RuntimeError:  # the libuv server of older versions cannot take over a socket
        return create(*address, master_listen_fd=descriptor, use_libuv=False, **options)
