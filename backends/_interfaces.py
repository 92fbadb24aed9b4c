"""The IPv4 network interfaces of this machine, and the one on which a server should listen."""

from __future__ import annotations

import ctypes
import ipaddress
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress

LOOPBACK = "127.0.0.1"
EVERY_INTERFACE = "0.0.0.0"


class _InterfaceEntry(ctypes.Structure):
    """The beginning of C's ``struct ifaddrs``."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
        ("mask", ctypes.c_void_p),
    )


def list_interfaces() -> list[tuple[str, ipaddress.IPv4Interface]]:
    """Return each interface's name and address with its subnet; Python has no call for it."""
    libc = ctypes.CDLL(None)
    first = ctypes.c_void_p()
    interfaces: list[tuple[str, ipaddress.IPv4Interface]] = []
    # A nonzero result is an error.
    if libc.getifaddrs(ctypes.byref(first)):
        return interfaces
    entry_address = first.value
    while entry_address:
        entry = _InterfaceEntry.from_address(entry_address)
        if entry.address and entry.mask:
            address, mask = (
                ctypes.string_at(pointer, 8) for pointer in (entry.address, entry.mask)
            )
            # The family has 16 bits on Linux; on macOS it has 8, and follows the length.
            is_linux = sys.platform == "linux"
            family = int.from_bytes(address[:2], sys.byteorder) if is_linux else address[1]
            if family == socket.AF_INET:
                # Bytes 4 to 7 of a sockaddr_in are the IPv4 address.
                prefix_length = int.from_bytes(mask[4:]).bit_count()
                interfaces.append(
                    (entry.name.decode(), ipaddress.IPv4Interface((address[4:], prefix_length)))
                )
        entry_address = entry.next
    libc.freeifaddrs(first)
    return interfaces


def is_loopback(host: str) -> bool:
    """Return whether a host is written as one that only this machine can reach."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_local(address: str) -> bool:
    """Return whether this machine can listen on an address."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        if address != EVERY_INTERFACE:
            probe.bind((address, 0))
            probe.connect((address, 9))  # with ip_nonlocal_bind, only this fails; nothing is sent
        return True
    return False


def resolve_address(host: str) -> str:
    """Return the IPv4 address of a host, or raise ``socket.gaierror``."""
    return str(socket.getaddrinfo(host, None, socket.AF_INET)[0][4][0])


def resolve_interface(host: str) -> str:
    """Return the address to listen on, so that other machines reach this one as ``host``.

    A listener that checks no secret must not take all interfaces unless ``host`` says so.
    """
    address = resolve_address(host)
    # Debian maps a machine's own name to 127.0.1.1, which says nothing about how others see it.
    return EVERY_INTERFACE if is_loopback(address) and not is_loopback(host) else address


def find_host(name: str) -> str | None:
    """Return the address at which this machine reaches a host; ``None`` if it does not resolve."""
    if name == socket.gethostname():
        return LOOPBACK
    try:
        return socket.gethostbyname(name)
    except OSError:
        return None


def find_interface(host: str) -> str | None:
    """Return the name of the interface that leads to a host; ``None`` if there is no route."""
    if (address := find_host(host)) is None:
        return None
    # Connecting a UDP socket, to any port, makes the kernel choose the route and source address.
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((address, 9))  # nothing is sent
        source_address = probe.getsockname()[0]
        return next(
            (name for name, interface in list_interfaces() if str(interface.ip) == source_address),
            None,
        )
    return None


def choose_interface(found_at: Iterable[str | None]) -> str:
    """Return the narrowest address on which all clients of a server on this machine reach it.

    Args:
        found_at: What :func:`find_host` has returned for this host on each client.

    Example:
        >>> choose_interface(["127.0.0.1", None])
        '127.0.0.1'
    """
    # Clients on this machine reach any of its addresses.
    remote = {address for address in found_at if address and not is_loopback(address)}
    if not remote:
        return LOOPBACK
    address = remote.pop()
    # Hosts in several networks need several interfaces, and an address behind NAT names none.
    return address if not remote and is_local(address) else EVERY_INTERFACE


def choose_route(interface: str, host: str, found_at: str | None) -> str:
    """Return where a client connects to a server that listens on :func:`choose_interface`.

    Args:
        interface: The server's choice.
        host: The server's host name, which is the result if nothing better is known.
        found_at: What :func:`find_host` has returned for it on this client.
    """
    if found_at is None:
        return host
    return found_at if interface == EVERY_INTERFACE else interface
