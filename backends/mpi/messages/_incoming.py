"""Receiving a message whose data follow its header as packets."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.backends.mpi.messages import _wire
from dectool.communicator import Message

if TYPE_CHECKING:
    from mpi4py import MPI


@dataclass(slots=True, eq=False)
class IncomingMessage:
    """A message whose data are still arriving.

    Attributes:
        requests: The receives of its packets that are not complete.
    """

    header: _wire.Header
    message: Message
    requests: deque[Any]

    def advance(self) -> bool:
        """Complete the receives of packets that have arrived; return whether all data have."""
        while self.requests and self.requests[0].Test():
            self.requests.popleft()
        return not self.requests


def begin(comm: MPI.Intracomm, source: int, first: np.ndarray[Any, Any]) -> IncomingMessage:
    """Start receiving a message, given its first packet, which has the header.

    The data are in the first packet itself if they are small, and otherwise in further MPI
    messages, whose receives are posted here.
    """
    from mpi4py import MPI

    header, data = _wire.decode(first)
    layout = _wire.layout_of(header.layout)
    requests = deque[Any]()
    buffers = _wire.empty_buffers(header)
    if header.inline:
        _wire.fill(buffers, data)
    else:
        pieces = _wire.raw(buffers, header.piece)
        requests.extend(comm.Irecv([piece, MPI.BYTE], source, _wire.DATA) for piece in pieces)
    return IncomingMessage(header, Message(buffers, layout, header.sequence), requests)
