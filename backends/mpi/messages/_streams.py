"""The bulk path between the hosts of a job, which exists only if ``DECTOOL_STREAMS`` asks for it.

MPI's packets must be polled, which over TCP costs several times the CPU time of a stream. Streams
are authenticated by a secret that travels by MPI, and are as unencrypted as MPI's own connections.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple, final

from dectool._utils._text import listing
from dectool.backends._interfaces import EVERY_INTERFACE, choose_interface, choose_route, find_host
from dectool.backends.bulk._connection import Address, dial
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._frames import MOST_STREAMS
from dectool.backends.bulk._listener import Listener
from dectool.backends.bulk._receiving import Inbox
from dectool.backends.bulk._sending import OutgoingTransfer, Sender
from dectool.backends.bulk._streams import (
    MEMORY,
    StreamServer,
    TransferManifest,
    is_bulk,
    start_transfers,
)
from dectool.communicator import Message
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    from mpi4py import MPI

STREAMS = "DECTOOL_STREAMS"

_CONNECT = 2.0
_PATIENCE = 60.0
"""Time for a first connection, and for a stream without progress before it reconnects [s]."""


def parse_stream_count(text: str, rank: int) -> int | None:
    """Return the streams to each peer that a rank's variable asks for; ``None`` is automatic.

    Raises:
        ArgumentError: The value is invalid.

    Example:
        >>> [parse_stream_count(text, 0) for text in ("", "0", "auto", "4")]
        [0, 0, None, 4]
    """
    text = text.strip() or "0"
    if text != "auto" and not (text.isdecimal() and int(text) <= MOST_STREAMS):
        raise ArgumentError(
            f"{STREAMS}={text!r} on rank {rank} must be 0 to send all arrays by MPI, auto, or a "
            f"number of TCP streams up to {MOST_STREAMS}"
        )
    return None if text == "auto" else int(text)


def open_streams(
    world: MPI.Intracomm, near: Collection[int], tell: Callable[[str], None]
) -> HostStreams | None:
    """Return the streams of this rank if all ranks ask for some and can listen; collective.

    Streams are TCP connections that carry large arrays between hosts in place of MPI. If the result
    is ``None``, it is so on all ranks, and MPI carries everything.

    Args:
        world: All ranks.
        near: Those on this rank's node.
        tell: Prints why a rank falls back to MPI.

    Raises:
        ArgumentError: On all ranks, if the variable is invalid on any.
    """
    texts: list[str] = world.allgather(os.environ.get(STREAMS, ""))
    counts = [parse_stream_count(text, rank) for rank, text in enumerate(texts)]
    if disabled_ranks := [rank for rank, count in enumerate(counts) if count == 0]:
        if len(disabled_ranks) < world.size and world.rank == 0:
            tell(
                f"MPI carries all arrays, since {STREAMS} is unset or 0 on rank "
                f"{listing(disabled_ranks, most=8)}; for TCP streams, set it on all ranks"
            )
        return None
    hosts: list[str] = world.allgather(socket.gethostname())
    addresses = {host: find_host(host) for host in dict.fromkeys(hosts)}
    # Each rank learns to which address every other rank resolves its host name.
    found_at: list[str | None] = world.alltoall([addresses[host] for host in hosts])
    # A secret of this run, with which the ranks authenticate their connections.
    credentials = Credentials(world.bcast(os.urandom(32)), encrypts=False)
    # A peer's data that arrive before their header may take a quarter of the machine's memory.
    streams = StreamServer(credentials, _PATIENCE, MEMORY // 4)
    # Peers connect to this empty service to test whether they can reach this rank.
    streams.listener.services["ping"] = lambda connection, hello: None
    remote = [address for rank, address in enumerate(found_at) if rank not in near]
    # Each answer is the address on which a rank listens, or the reason why it cannot.
    answers: list[Address | str] = world.allgather(_listen(streams.listener, remote))
    listeners = [
        _PeerListener(*answer, choose_route(answer.host, host, addresses[host]))
        for answer, host in zip(answers, hosts, strict=True)
        if isinstance(answer, Address)
    ]
    # Streams are used only if every rank listens.
    if len(listeners) == world.size:
        return HostStreams(streams, listeners, world.rank, near, counts[world.rank], tell)
    streams.close()
    if world.rank == 0:
        reason = next(answer for answer in answers if isinstance(answer, str))
        tell(f"MPI carries all arrays, since {reason}; correct that, or set {STREAMS}=0")
    return None


def _listen(listener: Listener, found_at: Sequence[str | None]) -> Address | str:
    """Listen at the one address at which other hosts find this one; return it, or why not.

    ``found_at`` has the address to which each rank on another host resolves this host's name, or
    ``None`` where it cannot.
    """
    host = socket.gethostname()
    interface = choose_interface(found_at)
    if not any(found_at):
        return f"no other host resolves the name {host!r}"
    if interface == EVERY_INTERFACE:
        addresses = listing(sorted({*filter(None, found_at)}), most=8)
        return f"other hosts resolve {host!r} to {addresses}, and not to one address of that host"
    try:
        return Address(interface, listener.listen(interface, 0), listener.name)
    except OSError as error:
        return f"{host!r} cannot listen on {interface} ({error.strerror or error})"


class _PeerListener(NamedTuple):
    """The :class:`Address` of a rank's listener, and the host by which this rank connects to it."""

    host: str
    port: int | None
    name: str
    route: str


@final
class HostStreams:
    """The streams of one rank, which all its threads share; see :func:`open_streams`."""

    def __init__(
        self,
        streams: StreamServer,
        listeners: Sequence[_PeerListener],
        rank: int,
        near: Collection[int],
        count: int | None,
        tell: Callable[[str], None],
    ) -> None:
        """Keep the TCP connections that carry large arrays to other hosts in place of MPI."""
        self._streams = streams  # receives from the other ranks
        self._listeners = listeners  # where each rank listens
        self._rank = rank
        self._count = count  # connections to each peer; `None` is automatic
        self._tell = tell  # prints why MPI is used instead
        # `None` means that MPI is used, as it always is for the ranks of this node.
        self._senders: dict[int, Sender | None] = dict.fromkeys(near)
        self._lock = threading.Lock()  # guards `_senders`, which all threads use
        self._has_failed = False  # after one failed connection, no more are tried

    def locate(self, rank: int) -> str:
        """Return the address and port on which a rank listens."""
        return f"{self._listeners[rank].host}:{self._listeners[rank].port}"

    def find_sender(self, dest: int) -> Sender | None:
        """Return the streams to a rank; ``None`` if it is on this node or cannot be reached."""
        with self._lock:
            if dest not in self._senders:
                # After one failure, no more are tried: behind a firewall, each would time out.
                self._senders[dest] = None if self._has_failed else self._connect(dest)
            return self._senders[dest]

    def _connect(self, dest: int) -> Sender | None:
        """Return a sender if the rank answers a ping; else report the fallback to MPI."""
        peer = self._listeners[dest]
        own_listener = self._streams.listener
        address = Address(peer.route, peer.port, peer.name)
        try:
            with closing(dial(address, _CONNECT, _PATIENCE)) as connection:
                connection.deadline = time.monotonic() + _PATIENCE / 4
                connection.greet(own_listener.credentials, peer.name, {"service": "ping"})
        except OSError as error:
            self._has_failed = True
            self._tell(
                f"rank {self._rank} sends large arrays by MPI, since it cannot connect to rank "
                f"{dest} at {address} ({error.strerror or error}); open the ports, or set "
                f"{STREAMS}=0"
            )
            return None
        return Sender(own_listener, address, self._count)

    def start_transfers(
        self, message: Message, dest: int
    ) -> tuple[TransferManifest | None, list[OutgoingTransfer]]:
        """Start the transfers of a message, if it is large and the rank has streams."""
        sender = self.find_sender(dest) if is_bulk(message) else None
        return (None, []) if sender is None else start_transfers(message, sender)

    def find_inbox(self, source: int) -> Inbox:
        """Return the streams from a rank."""
        return self._streams.find_inbox(self._listeners[source].name)

    def count_frames(self) -> int:
        """Return the frames that have been received, here and from here."""
        senders = filter(None, [*self._senders.values()])
        return self._streams.count_frames() + sum(sender.count_frames() for sender in senders)

    def describe_unfinished(self) -> str | None:
        """Return the streams with unfinished transfers and the remedy, for the report of a wait."""
        senders = sorted(self._senders.copy().items())
        routes = [
            f"to rank {dest} at {self.locate(dest)}"
            for dest, sender in senders
            if sender is not None and sender.has_frames
        ]
        awaited = self._streams.list_awaited()
        routes += [
            f"from rank {source} to {self.locate(self._rank)}"
            for source, peer in enumerate(self._listeners)
            if peer.name in awaited
        ]
        if not routes:
            return None
        return (
            f"its TCP streams {listing(routes, most=8)} have unfinished transfers, so the network "
            "may be at fault and not the program: check the MTU and the firewall, or set "
            f"{STREAMS}=0 to send all arrays by MPI"
        )

    def close(self) -> None:
        """End all streams."""
        for sender in filter(None, self._senders.values()):
            sender.close()
        self._streams.close()
