"""The packets between two workers.

Invariant: each numbered packet is handled once and in order, whatever their link does.

Packets are numbered, and kept until the peer confirms their count. When the link comes up again,
all that are kept are sent again; the receiver ignores any number but the next. A packet whose
arrays are still on their streams holds back those that follow it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import final

from dectool.backends.bulk._receiving import IncomingTransfer
from dectool.backends.bulk._sending import OutgoingTransfer, Sender
from dectool.backends.bulk._streams import claim, is_bulk, start_transfers
from dectool.backends.elastic import _wire
from dectool.backends.elastic._links import PeerAddress, PeerSocket, Sockets
from dectool.backends.elastic._options import ElasticOptions
from dectool.communicator import Message

_PACKETS = 64
_BYTES = 1 << 20
"""Packets, or their bytes, after which the receiver confirms its count."""


@final
class Conversation:
    """One worker's side; the caller holds the lock of the mesh, except in :meth:`take`.

    Args:
        own: Rank and start of this worker.
        sockets: Its sockets.
        address: The peer's address.
        link: The link to the peer.
        options: The limit of the queue, and the number of streams.
        on_no_stream: Called with an address and an error, while no stream can connect.

    Attributes:
        in_flight: Bytes that have been sent and are still kept.
    """

    def __init__(
        self,
        own: tuple[int, int],
        sockets: Sockets,
        address: PeerAddress,
        link: PeerSocket,
        options: ElasticOptions,
        on_no_stream: Callable[[str], None],
    ) -> None:
        """Set up ordered delivery to one peer, which resends packets after an outage."""
        self._own = own  # this worker's rank and start
        self._sockets = sockets
        self._address = address
        self.link = link
        self._options = options
        self._on_no_stream = on_no_stream
        self._sender: Sender | None = None  # streams for large arrays, opened on first use
        self._is_up = False
        self._has_ended = False  # whether the peer has been given up
        # The frames of each sent packet, until the peer confirms that it has arrived.
        self._unconfirmed: deque[list[_wire.Frame]] = deque()
        # Received packets that are not handled yet, each with the transfers of its arrays.
        self._undelivered: deque[tuple[_wire.Packet, list[IncomingTransfer]]] = deque()
        self.in_flight = 0  # bytes of unconfirmed packets and unfinished transfers
        self._sent = 0  # packets sent, which is the number of the next
        self._received = 0  # packets received in order
        self._reported = 0  # the value of `_received` last confirmed to the peer
        self._unreported_bytes = 0  # bytes received since then

    @property
    def is_full(self) -> bool:
        """Whether the program must wait before it sends more."""
        return self.in_flight > self._options.queue_bytes

    def on_link_state(self, *, is_up: bool) -> None:
        """Record whether the link is up, and when it comes up, resend all unconfirmed packets.

        If the conversation has ended, the peer is told so instead, since it may have missed that.
        """
        self._is_up = is_up
        if self._has_ended:
            self._signal("lost")
        elif is_up:
            for frames in self._unconfirmed:
                self.link.send(frames)
            self.send_count()

    def end(self) -> None:
        """Drop all packets and transfers, and tell the peer so whenever the link is up."""
        self._has_ended = True
        self._unconfirmed.clear()
        self._undelivered.clear()
        if self._sender is not None:
            self._sender.close()
        self._sockets.streams.find_inbox(self._address.name).close()
        self._signal("lost")

    def _signal(self, kind: str, *args: object) -> None:
        """Send a packet without a number."""
        if self._is_up:
            self.link.send(_wire.encode(_wire.Packet(self._own, kind, args)))

    # -- sending ---------------------------------------------------------------------------------

    def send(
        self, kind: str, args: Sequence[object], message: Message | None
    ) -> list[OutgoingTransfer]:
        """Number and send a packet, and keep it until the peer confirms it.

        The arrays of a large message are sent separately, on TCP or Unix streams. Those transfers
        are returned, and the caller subtracts the size of each from ``in_flight`` once it is done.
        While the link is down, the packet is only queued.
        """
        if self._has_ended:
            return []
        manifest = None
        transfers = list[OutgoingTransfer]()
        if message is not None and is_bulk(message):
            _wire.check_layout(message.layout)  # before any frame leaves
            manifest, transfers = start_transfers(message, self._sender or self._open_sender())
        frames = _wire.encode(_wire.Packet(self._own, kind, args, message, self._sent, manifest))
        self._sent += 1
        self._unconfirmed.append(frames)
        self.in_flight += sum(map(len, frames)) + sum(transfer.size for transfer in transfers)
        if self._is_up:
            self.link.send(frames)
        return transfers

    def _open_sender(self) -> Sender:
        """Create the streams to the peer; a Unix socket needs only one."""
        listener = self._address.locate_streams(is_near=self._sockets.is_near(self._address))
        self._sender = Sender(
            self._sockets.streams.listener,
            listener,
            self._options.streams if listener.port else 1,
            lambda error: self._on_no_stream(f"{listener} ({error.strerror or error})"),
        )
        return self._sender

    def confirm(self, count: int) -> None:
        """Forget the packets that the peer has received."""
        while self._unconfirmed and self._sent - len(self._unconfirmed) < count:
            self.in_flight -= sum(map(len, self._unconfirmed.popleft()))

    # -- receiving -------------------------------------------------------------------------------

    def send_count(self) -> None:
        """Tell the peer how many of its packets have arrived."""
        self._reported = self._received
        self._unreported_bytes = 0
        self._signal("confirm", self._received)

    def receive(self, packet: _wire.Packet, nbytes: int) -> list[IncomingTransfer]:
        """Keep a packet for :meth:`take` if it is the next; return the transfers that it awaits.

        Packets must arrive in the order of their numbers. The arrays of a large message come
        separately, in the transfers that its manifest lists. ``nbytes`` is the size of its frames.

        Raises:
            ValueError: Its transfers are malformed.
        """
        # A duplicate, or one behind a gap; the sender repeats both when its link comes up.
        if packet.number != self._received or self._has_ended:
            return []
        transfers = list[IncomingTransfer]()
        announced = packet.message
        if packet.manifest is not None and isinstance(announced, _wire.AnnouncedMessage):
            inbox = self._sockets.streams.find_inbox(self._address.name)
            message, transfers = claim(
                inbox, packet.manifest, announced.described, announced.layout, announced.sequence
            )
            packet = packet._replace(message=message)
        self._undelivered.append((packet, transfers))
        self._received += 1
        self._unreported_bytes += nbytes
        # A sender whose queue is full waits for this count, so it must leave well before that.
        confirm_after = min(_BYTES, self._options.queue_bytes // 4)
        if self._received - self._reported >= _PACKETS or self._unreported_bytes > confirm_after:
            self.send_count()
        return transfers

    def take(self) -> _wire.Packet | None:
        """Return the next packet, if it is complete; only one thread at a time may ask."""
        try:
            # Each entry is a packet and the transfers that bring its large arrays.
            is_complete = all(transfer.is_done for transfer in self._undelivered[0][1])
            return self._undelivered.popleft()[0] if is_complete else None
        except IndexError:  # also if the conversation has just ended
            return None
