"""The bulk path between the hosts of a job, where MPI itself would use TCP.

MPI's packets must be polled, which costs several times the CPU time of a stream. Over RDMA they
need no kernel, so a job with such hardware keeps them. Streams are authenticated by a secret that
travels by MPI, and are as unencrypted as MPI's own connections.
"""

from __future__ import annotations

import ipaddress
import os
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, final

from dectool.backends._interfaces import list_interfaces
from dectool.backends.bulk._connection import Address, dial
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._frames import MOST_STREAMS
from dectool.backends.bulk._receiving import Inbox
from dectool.backends.bulk._sending import Departure, Sender
from dectool.backends.bulk._streams import MEMORY, Shipment, Streams, is_bulk, ship
from dectool.communicator import Message
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    from mpi4py import MPI

STREAMS = "DECTOOL_STREAMS"

_CHOOSE_INTERFACE = ("UCX_NET_DEVICES", "OMPI_MCA_btl_tcp_if_include", "FI_TCP_IFACE")
_RDMA_DEVICES = ("/sys/class/infiniband", "/sys/class/cxi")

_CONNECT, _PATIENCE = 2.0, 60.0
"""Time for a first connection, and for a stream without progress before it reconnects [s]."""


class _Card(NamedTuple):
    """What a rank tells all others; it has no port if it wants no streams."""

    host: str
    port: int | None
    name: str


def read_stream_count() -> int | None:
    """Return the streams to each peer that the environment asks for; ``None`` leaves it open.

    Raises:
        ArgumentError: The variable is invalid.
    """
    text = os.environ.get(STREAMS, "").strip() or "auto"
    if text != "auto" and not (text.isdecimal() and int(text) <= MOST_STREAMS):
        raise ArgumentError(
            f"{STREAMS}={text!r} must be auto, 0 to send all arrays by MPI, or a number of TCP "
            f"streams up to {MOST_STREAMS}"
        )
    return None if text == "auto" else int(text)


def uses_tcp() -> bool:
    """Return whether MPI can only use TCP between hosts: it is told to, or has nothing else."""
    local = {"self", "sm", "shm", "vader", "posix", "sysv", "cma", "cuda_copy", "cuda_ipc", "cuda"}

    def is_tcp(name: str) -> bool:
        return set(os.environ.get(name, "").split(",")) - local in ({"tcp"}, {"sockets"})

    by_open_mpi = ("OMPI_MCA_pml", "ob1") in os.environ.items() and is_tcp("OMPI_MCA_btl")
    if by_open_mpi or is_tcp("UCX_TLS") or is_tcp("FI_PROVIDER"):
        return True
    return not any(next(Path(folder).glob("*"), None) for folder in _RDMA_DEVICES)


def _list_own_hosts() -> list[str]:
    """Return the addresses of the interfaces that MPI is told to use, or of all, fastest first."""
    found = [(name, one) for name, one in list_interfaces() if not one.is_loopback]
    words = ",".join(os.environ.get(name, "") for name in _CHOOSE_INTERFACE).split(",")

    def is_chosen(name: str, address: ipaddress.IPv4Interface) -> bool:
        for word in words:
            with suppress(ValueError):
                if address.ip in ipaddress.ip_network(word, strict=False):
                    return True
        return name in words

    def rank_by_speed(name: str) -> tuple[bool, int]:
        folder = Path("/sys/class/net", name)
        is_virtual = not ((folder / "device").exists() or (folder / "bonding").exists())
        with suppress(OSError, ValueError):
            return is_virtual, -int((folder / "speed").read_text())
        return is_virtual, 0

    chosen = [one for one in found if is_chosen(*one)] or found
    return [str(one.ip) for _, one in sorted(chosen, key=lambda one: rank_by_speed(one[0]))]


def open_streams(
    world: MPI.Intracomm, near: Collection[int], tell: Callable[[str], None]
) -> HostStreams | None:
    """Return the streams of this rank, unless a rank wants none; collective over ``world``.

    Args:
        world: All ranks.
        near: Those on this rank's node.
        tell: Prints why a rank falls back to MPI.
    """
    secret, count = world.bcast(os.urandom(32)), read_stream_count()
    streams = Streams(Credentials(secret, encrypts=False), _PATIENCE, MEMORY // 4)
    streams.listener.services["ping"] = lambda connection, hello: None
    hosts, port = _list_own_hosts(), None
    # An address that another host has too, such as Docker's, would lead its ranks back to it.
    everyone: list[list[str]] = world.allgather(hosts)
    shared = {host for rank, theirs in enumerate(everyone) if rank not in near for host in theirs}
    host = next((host for host in hosts if host not in shared), hosts[0] if hosts else "")
    if host and (count or (count is None and uses_tcp())):
        with suppress(OSError):
            port = streams.listener.listen(host, 0)
    cards: list[_Card] = world.allgather(_Card(host, port, streams.listener.name))
    if all(card.port for card in cards):
        return HostStreams(streams, cards, world.rank, near, count, tell)
    streams.close()
    return None


@final
class HostStreams:
    """The streams of one rank, which all its threads share; see :func:`open_streams`."""

    def __init__(
        self,
        streams: Streams,
        cards: Sequence[_Card],
        rank: int,
        near: Collection[int],
        count: int | None,
        tell: Callable[[str], None],
    ) -> None:
        self._streams, self._cards, self._rank = streams, cards, rank
        self._count, self._tell = count, tell
        self._senders: dict[int, Sender | None] = dict.fromkeys(near)
        self._lock, self._has_failed = threading.Lock(), False

    def find_sender(self, dest: int) -> Sender | None:
        """Return the streams to a rank; ``None`` if it is on this node or cannot be reached."""
        with self._lock:
            if dest not in self._senders:
                # A firewall would cost each further peer the same wait.
                self._senders[dest] = None if self._has_failed else self._connect(dest)
            return self._senders[dest]

    def _connect(self, dest: int) -> Sender | None:
        card = self._cards[dest]
        own = self._streams.listener
        address = Address(card.host, card.port, card.name)
        try:
            with closing(dial(address, _CONNECT, _PATIENCE)) as connection:
                connection.deadline = time.monotonic() + _PATIENCE / 4
                connection.greet(own.credentials, card.name, {"service": "ping"})
        except OSError as error:
            self._has_failed = True
            self._tell(
                f"rank {self._rank} sends large arrays by MPI, which is slower over TCP, since it "
                f"cannot connect to rank {dest} at {address} ({error.strerror or error}); open the "
                f"ports, select MPI's interface, or set {STREAMS}=0"
            )
            return None
        return Sender(own, address, self._count)

    def ship(self, message: Message, dest: int) -> tuple[Shipment | None, list[Departure]]:
        """Start the transfers of a message, if it is large and the rank has streams."""
        sender = self.find_sender(dest) if is_bulk(message) else None
        return (None, []) if sender is None else ship(message, sender)

    def find_inbox(self, source: int) -> Inbox:
        """Return the streams from a rank."""
        return self._streams.find_inbox(self._cards[source].name)

    def count_frames(self) -> int:
        """Return the frames that have been received, here and from here."""
        senders = filter(None, [*self._senders.values()])
        return self._streams.count_frames() + sum(one.count_frames() for one in senders)

    def close(self) -> None:
        """End all streams."""
        for sender in filter(None, self._senders.values()):
            sender.close()
        self._streams.close()
