"""Settings of an elastic run, its token, and the addresses that follow from ``join``.

Invariant: the token is read from the environment, and is in no option or location.
"""

from __future__ import annotations

import errno
import hashlib
import ipaddress
import os
import re
import socket
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from dectool._io._run_directory import Command
from dectool.backends._interfaces import (
    EVERY_INTERFACE,
    is_local,
    is_loopback,
    list_interfaces,
    resolve_address,
    resolve_interface,
)
from dectool.communicator.operations._restart_interface import CheckpointOptions
from dectool.errors import ArgumentError

TOKEN = "DECTOOL_TOKEN"
_SHORTEST_TOKEN = 16
_PORTS_PER_WORKER = 2
_TLS_SCHEMES = ("etcds", "etcd+https")


class ElasticOptions(NamedTuple):
    """The validated arguments of :class:`dectool.Elastic`, and what the site runs.

    Attributes:
        command: What identifies the run in its directory.
        fingerprint: A hash of the file and arguments of ``dectool run``; empty for other callers.
    """

    join: str | None
    slots: tuple[int, ...] | None
    address: str | None
    gossip_timeout: float
    collective_timeout: float
    progress_timeout: float | None
    store_timeout: float
    max_restarts: int
    queue_bytes: int
    checkpoints: CheckpointOptions
    shutdown_timeout: float
    command: Command | None = None
    bind: str | None = None
    ports: tuple[int, ...] | None = None
    encrypt: bool = True
    streams: int | None = None
    fingerprint: str = ""

    def without_answer(self) -> ElasticOptions:
        """Return the options without ``--resume`` or ``--restart``, for a worker that restarts."""
        return self._replace(checkpoints=self.checkpoints._replace(resume="auto"))


class Location(NamedTuple):
    """Where the keys of a run are.

    Attributes:
        kind: "tcp", "etcd" or "directory".
        servers: Host and port of each server.
        name: Prefix of the keys, or the path of the directory.
        run: The run's first key, once it is known. A store without it has lost the run.
        descriptor: The open file of a directory's keys, which outlives the directory.
        has_tls: Whether etcd is reached by TLS.
        interface: Where a ``TCPStore`` on this machine listens, if its name does not say so.
    """

    kind: str
    servers: tuple[tuple[str, int], ...]
    name: str
    run: bytes | None = None
    descriptor: int | None = None
    has_tls: bool = False
    interface: str | None = None

    def __str__(self) -> str:
        servers = ",".join(f"{host}:{port}" for host, port in self.servers)
        scheme = "etcds" if self.has_tls else "etcd"
        return f"{scheme}://{servers}/{self.name}" if self.kind == "etcd" else servers or self.name


def parse_join(text: str) -> Location:
    """Return the location that ``join`` names.

    Example:
        >>> parse_join("etcd://a,b:4001/run-1")[:3]
        ('etcd', (('a', 2379), ('b', 4001)), 'run-1')
    """
    kind, separator, rest = text.partition("://")
    kind, rest = (kind, rest) if separator else ("tcp", text)
    has_tls = kind in _TLS_SCHEMES
    kind = "etcd" if has_tls else kind
    hosts, _, name = rest.partition("/")
    try:
        parts = [urlsplit(f"//{host}") for host in hosts.split(",")]
        default = 2379 if kind == "etcd" else 0
        servers = tuple((part.hostname or "", part.port or default) for part in parts)
    except ValueError:
        # An empty host fails the check below, which has the error message.
        servers = (("", 0),)
    is_valid = bool(name) if kind == "etcd" else kind == "tcp" and len(servers) == 1
    if not (is_valid and all(host and port for host, port in servers)) or "@" in hosts:
        # Keep a user name and password out of the message.
        shown = re.sub(r"^([\w+]+://)?.*@", r"\1...@", text, flags=re.DOTALL)
        login = "; a login belongs in ETCDCTL_USER and ETCDCTL_PASSWORD" if "@" in text else ""
        raise ArgumentError(
            f"join={shown!r} must be HOST:PORT of the first site, such as 'a:29400', or "
            f"etcd://HOST:PORT/NAME (etcds:// for TLS) with a new name for each run{login}"
        )
    return Location(kind, servers, name or "run", has_tls=has_tls)


def check_port_count(ports: tuple[int, ...] | None, workers: int) -> None:
    """Raise an ``ArgumentError`` if ``ports`` is too small for the workers of one machine."""
    if ports is not None and len(ports) < (needed := _PORTS_PER_WORKER * workers):
        # Only for the example in the message.
        first = min(ports, default=29401)
        raise ArgumentError(
            f"ports has {len(ports)}, but this site needs {needed}, which is {_PORTS_PER_WORKER} "
            f"for each worker; pass a range such as ports={first}-{first + needed - 1}"
        )


def create_private_directory() -> tempfile.TemporaryDirectory[str]:
    """Return a directory for Unix sockets, whose paths have at most 103 bytes."""
    parent = None if len(tempfile.gettempdir()) < 70 else "/tmp"
    return tempfile.TemporaryDirectory(None, "dectool-", parent, ignore_cleanup_errors=True)


def restore_private_directory(path: str) -> None:
    """Create a private directory again, if a cleaner of temporary files has removed it.

    Raises:
        PermissionError: Another user has taken its name meanwhile.
    """
    Path(path).mkdir(0o700, parents=True, exist_ok=True)
    if Path(path).lstat().st_uid != os.geteuid():
        raise PermissionError(errno.EACCES, "it belongs to another user", path)


def read_token(location: Location, *, one_host: bool = False) -> str | None:
    """Return the token for other hosts; ``None`` if the run is confined to this machine.

    Raises:
        ArgumentError: It is needed, and missing or short.
    """
    token = os.environ.get(TOKEN, "").strip()
    if location.kind == "directory" or one_host:
        return None
    if not token and all(is_loopback(host) for host, _ in location.servers):
        return None
    if len(token) < _SHORTEST_TOKEN:
        state = f"has only {len(token)} characters" if token else "is not set"
        raise ArgumentError(
            f"a run that other hosts join at {location} needs a shared secret, but {TOKEN} "
            f"{state}; export the same {_SHORTEST_TOKEN} or more random characters at every site, "
            "such as the output of: openssl rand -hex 32"
        )
    return token


def derive_key(token: str | None, purpose: str) -> bytes:
    """Return 32 secret bytes, which differ for each purpose."""
    return hashlib.sha256(f"dectool {purpose} {token or ''}".encode()).digest()


def check_addresses(options: ElasticOptions) -> tuple[str | None, str | None]:
    """Return the IPv4 addresses of ``address`` and ``bind``; this needs no store.

    Raises:
        ArgumentError: One does not resolve, ``bind`` is not this machine's, or ``address`` is
            that of a neighbor in the same subnet.
    """
    address = _resolve_option("address", options.address)
    bind = _resolve_option("bind", options.bind)
    if bind is not None and not is_local(bind):
        own = ", ".join(str(interface.ip) for _, interface in list_interfaces())
        raise ArgumentError(
            f"cannot listen on bind={options.bind!r}, which is not an address of this machine; "
            f"pass one of {own} or {EVERY_INTERFACE}, and a public address as address="
        )
    if address is None:
        return None, bind
    if options.address == EVERY_INTERFACE or ipaddress.ip_address(address).is_multicast:
        raise ArgumentError(
            f"address={options.address!r} is not one that peers can connect to; pass that of this "
            f"machine, and bind={EVERY_INTERFACE} to listen on all interfaces"
        )
    if bind is None and not is_local(address):
        for _, interface in list_interfaces():
            if ipaddress.ip_address(address) in interface.network:
                raise ArgumentError(
                    f"address={options.address!r} is not this machine's, which has {interface.ip} "
                    f"in the same subnet {interface.network}; pass address={interface.ip}, or add "
                    f"bind={interface.ip} if {address} is forwarded to it"
                )
    return address, bind


def find_own_address(location: Location, options: ElasticOptions) -> tuple[str, str]:
    """Return the interface to listen on, and the host that peers connect to.

    The options ``bind`` and ``address`` set the two. What they leave open follows from the route to
    the store.

    Raises:
        ArgumentError: As for :func:`check_addresses`, or no server of the store has a route.
    """
    address, bind = check_addresses(options)
    if options.address is None or address is None:
        if bind is not None and bind != EVERY_INTERFACE:
            return bind, bind
        interface, host = _find_route([host for host, _ in location.servers])
        return bind or interface, host
    if bind is not None or is_local(address):
        return bind or address, options.address
    # A public address that is mapped to this machine. If the store is reached through loopback,
    # the route to that address leads to the interface where its traffic arrives.
    return _find_route([*(host for host, _ in location.servers), address])[0], options.address


def place_store(location: Location, options: ElasticOptions) -> Location:
    """Return the location with the interface of its ``TCPStore``, if the options decide that.

    They do if the store is on this machine and ``bind`` is given, or if its host is the public
    ``address``, which a machine behind NAT can neither listen on nor, usually, connect to.

    Raises:
        ArgumentError: As for :func:`find_own_address`, or the store would not be at its address.
    """
    address, bind = check_addresses(options)
    if location.kind != "tcp":
        return location
    try:
        store_interface = resolve_interface(location.servers[0][0])
    except OSError:
        return location  # another site's name may appear while this one waits for the store
    if not is_local(store_interface):
        # The store's host is this machine's public address, so it listens behind the NAT.
        is_own = store_interface == address
        return location._replace(
            interface=find_own_address(location, options)[0] if is_own else None
        )
    if bind not in (None, store_interface, EVERY_INTERFACE) and store_interface != EVERY_INTERFACE:
        raise ArgumentError(
            f"bind={options.bind!r} would keep the other sites from the store at {location}, which "
            f"is another address of this machine; join at {bind}, or pass address={bind} instead "
            "of bind= to move only the workers there"
        )
    return location._replace(interface=bind)


def confine_store(location: Location) -> Location:
    """Return the location for a run on one machine, where a name that means loopback suffices."""
    with suppress(OSError):
        if is_loopback(address := resolve_address(location.servers[0][0])):
            return location._replace(interface=address)
    return location


def _resolve_option(name: str, host: str | None) -> str | None:
    """Return the IPv4 address of an option's host, or ``None`` if the option is not set."""
    try:
        return resolve_interface(host) if host else None
    except OSError, UnicodeError:
        raise ArgumentError(
            f"{name}={host!r} does not resolve; pass an IPv4 address, or a name that has one, "
            "without a port"
        ) from None


def _find_route(hosts: list[str]) -> tuple[str, str]:
    """Return the interface that leads to any of the hosts, and this machine's name on it.

    A route through a real interface is preferred. Loopback is the fallback, after a host that
    resolves to all interfaces; that host is then also the name for peers.
    """
    local_routes = list[tuple[str, str]]()
    problem = ""
    for host in hosts:
        try:
            if (address := resolve_interface(host)) == EVERY_INTERFACE:
                local_routes.insert(0, (address, host))
                continue
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
                probe.connect((address, 9))  # only looks up the route; nothing is sent
                own_address: str = probe.getsockname()[0]
        except OSError as error:
            problem = f"{host!r} ({error.strerror})"
            continue
        if not is_loopback(own_address):
            return own_address, own_address
        local_routes.append((own_address, own_address))
    if not local_routes:
        raise ArgumentError(
            f"cannot find a route to {problem}; pass a host with an IPv4 address in join=, or the "
            "address of the interface to listen on in bind="
        )
    return local_routes[0]
