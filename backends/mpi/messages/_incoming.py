"""Receiving a message whose data follow its header as packets."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.backends.mpi.messages import _wire
from dectool.backends.mpi.messages._sends import MIN_POSTED
from dectool.communicator import Message

if TYPE_CHECKING:
    from mpi4py import MPI

_MAX_RECEIVES = 1 << 15
"""Number of posted receives on a communicator, of which each source has an equal share."""


@dataclass(slots=True, eq=False)
class IncomingMessage:
    """A message whose data are still arriving.

    Attributes:
        requests: The receives of its packets that are not complete.
        unposted: The buffers of the packets after those, as MPI takes them.
    """

    header: _wire.Header
    message: Message
    comm: MPI.Intracomm
    source: int
    requests: deque[Any]
    unposted: deque[Any]

    @property
    def missing(self) -> int:
        """The number of packets that have not arrived."""
        return len(self.requests) + len(self.unposted)

    def advance(self) -> bool:
        """Complete and post the receives of packets; return whether all data have arrived."""
        while self.requests and self.requests[0].Test():
            self.requests.popleft()
        while self.unposted and len(self.requests) < _MAX_RECEIVES // self.comm.size + MIN_POSTED:
            self.requests.append(self.comm.Irecv(self.unposted.popleft(), self.source, _wire.DATA))
        return not self.requests


def receive_data(queue: deque[IncomingMessage], packet: MPI.Message) -> None:
    """Receive a data packet that a probe has matched, since its receive was not posted yet.

    ``queue`` has the incomplete messages of its source. Packets do not overtake each other, so only
    one of these has unposted receives.
    """
    incoming = next(each for each in queue if each.unposted)
    incoming.requests.append(packet.Irecv(incoming.unposted.popleft()))
    incoming.advance()


def begin(comm: MPI.Intracomm, source: int, first: np.ndarray[Any, Any]) -> IncomingMessage:
    """Start receiving a message, given its first packet, which has the header.

    The data are in the first packet itself if they are small, and otherwise in further MPI
    messages, whose receives :meth:`IncomingMessage.advance` posts.
    """
    from mpi4py import MPI

    header, data = _wire.decode(first)
    layout = _wire.layout_of(header.layout)
    buffers = _wire.empty_buffers(header)
    message = Message(buffers, layout, header.sequence)
    incoming = IncomingMessage(header, message, comm, source, deque(), deque())
    if header.inline:
        _wire.fill(buffers, data)
    else:
        incoming.unposted.extend([piece, MPI.BYTE] for piece in _wire.raw(buffers, header.piece))
        incoming.advance()
    return incoming
