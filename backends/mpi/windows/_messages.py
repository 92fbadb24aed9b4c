"""Requests and responses between ranks whose windows share no memory."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool.backends.mpi.messages import _wire
from dectool.backends.mpi.messages._incoming import IncomingMessage, begin, receive_data
from dectool.backends.mpi.messages._receipts import MPIReceipt
from dectool.backends.mpi.messages._sends import SendQueue
from dectool.communicator import Message
from dectool.communicator.windows._cells import Remote
from dectool.errors import WindowError

if TYPE_CHECKING:
    from mpi4py import MPI


_AHEAD = 3
"""Number of data packets of a response that are sent before the reader has received any."""
_HOLD = 0.02
"""Maximum time that the other packets are held back [s]; the acknowledgment may be queued too."""

NOTHING = Message((), None)


class ResponseReceipt(MPIReceipt):
    """A receipt for a response; a rank responds even after its program has returned."""

    __slots__ = ()
    served = True


class RequestHeader(NamedTuple):
    """A request to another rank, or the response to one.

    Attributes:
        kind: "write", "read", "mean", "cancel" (the requests for means), "lock" or "unlock" for
            requests; "done" or "gone" (the window was freed) for responses.
        window: Number of the window at the rank that receives the request.
        ticket: Number of the request at its sender.
        source: Rank of a write's sender in the window's communicator.
        remote: The operation that a write applies.
        time: In the response to a read, the time at which the value was sent [s].
        number: The number of a mean, in the request for it and in the response.
    """

    kind: str
    window: int
    ticket: int
    source: int = 0
    remote: Remote | None = None
    time: float = 0.0
    number: int = 0


class FreedWindow(NamedTuple):
    """The response from a window that was freed."""

    message: str

    @property
    def buffers(self) -> Any:
        """Raises an error, since there are no buffers.

        Raises:
            WindowError: Always.
        """
        raise WindowError(self.message)


@final
class WindowTransport:
    """Sends and receives requests and responses; callers must hold a lock.

    Neighbors often read each other's windows at nearly the same time. If the later one queued its
    whole response, its own request would wait behind it on the connection, and the two directions
    would be serialized. The rest of a large response is therefore held back until its first packets
    have arrived or this rank has sent its own read request. All other messages keep their order.

    Args:
        comm: A dedicated MPI communicator.
        near: Ranks on this node, to which data go in larger packets.
    """

    def __init__(self, comm: MPI.Intracomm, near: frozenset[int]) -> None:
        """Set up the queues for requests to other ranks' windows, and for their responses."""
        from mpi4py import MPI

        self._mpi = MPI
        self._comm = comm
        self._near = near  # ranks on this node
        self._status = MPI.Status()
        self._incoming: dict[int, deque[IncomingMessage]] = {}  # not yet handled, by source
        self._sends = SendQueue(comm)
        # The rest of a large response, by destination: its packets, and the monotonic time at which
        # it is sent even if the earlier ones have not arrived [s].
        self._held: dict[int, tuple[list[Any], float]] = {}
        self._reading: dict[int, int] = {}  # ticket of the unanswered read, by rank
        # Ranks that have not yet announced that they send no more.
        self._running_ranks = set(range(comm.size)) - {comm.rank}

    @property
    def sending(self) -> bool:
        """Whether a send is not complete yet."""
        return bool(self._sends.posted or self._held)

    @property
    def busy(self) -> bool:
        """Whether data are in flight; MPI makes progress on them only during MPI calls."""
        return bool(self._incoming) or self.sending

    def send(self, dest: int, header: RequestHeader, message: Message) -> None:
        """Send without blocking; the message must not be modified afterwards.

        Of a large response, only ``_AHEAD`` data packets are sent at first, unless this rank is
        already reading from ``dest``. A read request of this rank can thus overtake the rest, so
        that both directions of the link are used at once. The rest follows when those packets have
        been received, after ``_HOLD`` seconds, or with the next message to ``dest``.
        """
        size = _wire.CUT if dest in self._near else _wire.PIECE
        # The request's header travels in the field for the channel.
        first, data_packets = _wire.encode(message, tuple(header), size)
        # Any message but a read request must stay behind the packets that are held back.
        if header.kind != "read":
            self._release(dest)
        holds_back = (
            header.kind == "done" and len(data_packets) > _AHEAD and dest not in self._reading
        )
        self._send([first], dest, _wire.FIRST)
        self._send(data_packets[: _AHEAD - 1] if holds_back else data_packets, dest, _wire.DATA)
        if holds_back:
            self._sends.send(data_packets[_AHEAD - 1], dest, _wire.DATA, is_synchronous=True)
            self._held[dest] = data_packets[_AHEAD:], time.monotonic() + _HOLD
        elif header.kind == "read":
            # The ticket (request number) identifies the response, on whose arrival the entry is
            # removed. The read has overtaken the held packets, so they can follow now.
            self._reading[dest] = header.ticket
            self._release(dest)

    def _send(self, packets: list[Any], dest: int, tag: int) -> None:
        for data in packets:
            self._sends.send(data, dest, tag)

    def _release(self, dest: int) -> None:
        """Send the packets that are held back for a rank."""
        if dest in self._held:
            self._send(self._held.pop(dest)[0], dest, _wire.DATA)

    def receive_first_packet(self) -> bool:
        """Receive one first packet, if one has arrived, and release sends that are complete.

        The first packet has a message's header; :meth:`arrived` yields the message once its data
        are complete. Returns whether a packet was received.
        """
        self._sends.advance()
        # Send the rest of a large response once its first packets have arrived, or time is up.
        for dest, (_, limit) in list(self._held.items()):
            if dest not in self._sends.posted or time.monotonic() > limit:
                self._release(dest)
        message = self._comm.Improbe(status=self._status)
        if message is None:
            return False
        source = self._status.Get_source()
        if self._status.Get_tag() == _wire.DATA:
            receive_data(self._incoming[source], message)
            return True
        first = np.empty(self._status.Get_count(self._mpi.BYTE), np.uint8)
        message.Recv([first, self._mpi.BYTE])
        # END announces that the source sends no more messages.
        if self._status.Get_tag() == _wire.END:
            self._running_ranks.discard(source)
            return True
        incoming = begin(self._comm, source, first)
        queue = self._incoming.setdefault(source, deque())
        # A read need not wait behind the same rank's responses, which may still be arriving.
        if _kind(incoming) == "read" and all(_kind(other) == "done" for other in queue):
            queue.appendleft(incoming)
        else:
            queue.append(incoming)
        return True

    def end(self) -> None:
        """Notify all ranks that this one will send no more messages."""
        for dest in range(self._comm.size):
            if dest != self._comm.rank:
                self._release(dest)  # packets that were held back must precede the notice
                self._send([np.empty(0, np.uint8)], dest, _wire.END)

    def ended(self) -> bool:
        """Discard incoming messages; return whether all ranks have ended and none is in flight."""
        while self.receive_first_packet():
            pass
        for _ in self.arrived():
            pass
        return not (self._running_ranks or self.busy)

    def arrived(self) -> Iterator[tuple[int, RequestHeader, Message]]:
        """Yield (source, request or response, data) for each complete message, in order."""
        for source, queue in list(self._incoming.items()):
            while queue and queue[0].advance():
                incoming = queue.popleft()
                # The request's header travels in the field for the channel.
                header = RequestHeader(*incoming.header.channel)
                # This answers the pending read, so responses to that rank may be held back again.
                if header.kind in ("done", "gone") and self._reading.get(source) == header.ticket:
                    del self._reading[source]
                yield source, header, incoming.message
            if not queue:
                del self._incoming[source]


def _kind(incoming: IncomingMessage) -> str:
    return RequestHeader(*incoming.header.channel).kind
