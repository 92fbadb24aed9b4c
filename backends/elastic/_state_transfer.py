"""A state on its way to a joiner, in pieces, so that neither side holds a second copy of it.

Invariant: at most :data:`WINDOW` pieces are in flight, and the donor returns only once no receiver
needs its buffers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import final

import numpy as np

from dectool.backends.elastic import _wire
from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._peers import Peer, WorkerReceipt
from dectool.communicator import Message
from dectool.communicator.arrays._arrays import Buffer, Phantom
from dectool.errors import DeadlockError

_FRAMES = 8

PIECE = _FRAMES * _wire.FRAME
"""Largest piece [byte]."""

WINDOW = 24
"""Pieces in flight to all receivers together; they fill 1 Gbit/s at a round trip of 0.2 s."""


def send_pieces(mailbox: WorkerMailbox, receivers: Sequence[Peer], state: Message) -> None:
    """Send the bytes of flat buffers, and return once each receiver has them or is lost.

    A buffer is read one slice at a time, so it may be an object that fetches slices from a device.
    """
    in_flight: deque[tuple[Peer, WorkerReceipt]] = deque()

    def await_oldest() -> None:
        """Wait for the oldest piece in flight; its receiver is lost if that takes too long."""
        peer, receipt = in_flight.popleft()
        # The link shows a frozen receiver sooner. This limit is for one that only sends heartbeats.
        timeout = mailbox.options.collective_timeout * _FRAMES
        try:
            mailbox.wait([receipt], timeout)
        except DeadlockError:
            mailbox.mark_lost(peer, f"has taken none of the state for {timeout:g} s")

    for piece in _cut(state.buffers):
        if all(peer.lost for peer in receivers):
            return
        for peer in receivers:
            if len(in_flight) >= WINDOW:
                await_oldest()
            in_flight.append((peer, mailbox.call(peer, "piece", message=piece)))
    while in_flight:
        await_oldest()


def _cut(buffers: Sequence[Buffer]) -> Iterator[Message]:
    """Yield consecutive slices of the buffers; small ones share a piece.

    A piece is a message of at most ``PIECE`` bytes. A ``Phantom`` has a shape but no data, and is
    skipped.
    """
    parts = list[Buffer]()
    free_bytes = PIECE
    for buffer in buffers:
        position = 0
        while not isinstance(buffer, Phantom) and position < buffer.shape[0]:
            if free_bytes < buffer.dtype.itemsize:
                yield Message(parts, None)
                parts = []
                free_bytes = PIECE
            part = np.asarray(buffer[position : position + free_bytes // buffer.dtype.itemsize])
            parts.append(part)
            position += len(part)
            free_bytes -= part.nbytes
    if parts:
        yield Message(parts, None)


@final
class StateAssembler:
    """The buffers of a state, which its pieces fill in order.

    Args:
        described: What :func:`_wire.describe_buffer` says of each buffer.

    Attributes:
        message: The state; its values are undefined until it is complete.
    """

    def __init__(self, described: Sequence[_wire.EncodedBuffer]) -> None:
        """Allocate the buffers of a state that a rejoining worker receives in pieces."""
        # `kind` is a dtype, or the item size of a `Phantom`, which has a shape but no data.
        buffers = [
            Phantom(shape, kind) if isinstance(kind, int) else np.empty(shape, kind)
            for shape, kind in map(_wire.parse_buffer, described)
        ]
        self.message = Message(buffers, None)
        # The buffers that still await data, in the order in which it is sent.
        self._unfilled = deque(
            buffer for buffer in buffers if isinstance(buffer, np.ndarray) and buffer.size
        )

    @property
    def is_complete(self) -> bool:
        """Whether all pieces have arrived."""
        return not self._unfilled

    def add(self, piece: Message) -> None:
        """Copy the next piece to its place.

        ``_unfilled`` has views of the parts of the buffers that are still empty, in order.
        """
        for part in map(np.asarray, piece.buffers):
            # It stays in the queue until it is full, since another thread asks for completion.
            target = self._unfilled[0]
            target[: len(part)] = part
            if len(part) < len(target):
                self._unfilled[0] = target[len(part) :]
            else:
                self._unfilled.popleft()
