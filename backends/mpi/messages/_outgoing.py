"""Sending a large array packet by packet."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool.backends.mpi.messages import _wire
from dectool.communicator import Channel, Message

if TYPE_CHECKING:
    from dectool.backends.mpi.messages._engine import MPIEngine

AHEAD = 1 << 18
"""Bytes that may be sent before any have been received."""


@final
class Outgoing:
    """A message of one large array, each packet of which is copied just before it is sent.

    Copying thus overlaps with transmission. Each packet is sent to all destinations in turn;
    sending everything to one destination and then to the next is no faster, as MPI and the kernel
    transmit both concurrently.

    When two ranks exchange large messages, a rank that sends everything at once fills the queue of
    its link. The acknowledgments for incoming data wait in the same queue, so the other direction
    ramps up slowly: after two idle seconds, an all-reduce of 40 MB between four hosts at 1 Gbit/s
    takes 600 to 760 ms, or 510 ms if ranks pace their sends by what they receive. To pace them,
    call :meth:`send` with the number of bytes received so far.

    Args:
        engine: Sends the packets. Before it sends another message to a destination, it flushes the
            rest of this one, since messages are received in order.
        message: The message, with a buffer for a copy of the array; or with the array itself, if
            all destinations are on other nodes and it stays unchanged until :attr:`has_left`.
        own: The array.
        dests: The destinations.
        channel: The channel of the message.
    """

    def __init__(
        self,
        engine: MPIEngine,
        message: Message,
        own: np.ndarray[Any, Any],
        dests: Sequence[int],
        channel: Channel,
    ) -> None:
        (copied,) = message.buffers
        assert isinstance(copied, np.ndarray)
        near = [dest for dest in dests if dest in engine.shared_buffers.near]
        self._engine = engine
        self._dests = [dest for dest in dests if dest not in near]
        lent = copied is own
        in_turn = not (near or lent) and own.flags.c_contiguous and message.nbytes > _wire.INLINE
        if not (in_turn or lent):
            np.copyto(copied, own)
        first, packets = _wire.encode(message, channel, _wire.PIECE)
        content = list(_wire.raw([own], _wire.PIECE)) if in_turn else packets
        self._left = deque(zip(packets, content, strict=True))
        self._sent = 0
        self._requests: list[Any] = []
        for dest in near:
            engine.post(message, dest, channel)
        for dest in self._dests:
            engine.messages += 1
            engine.bytes += message.nbytes
            if engine.recorder is not None:
                engine.recorder.sent(dest, channel, message.nbytes)
            engine.send(first, dest, _wire.FIRST)
            engine.leaving[dest] = self

    @property
    def has_left(self) -> bool:
        """Whether all sends have completed, so that MPI no longer reads the message."""
        while self._requests and self._requests[-1].Test():
            self._requests.pop()
        return not (self._left or self._requests)

    def send(self, received: int | None = None) -> None:
        """Send packets.

        Args:
            received: Bytes received so far. Up to twice as many, plus :data:`AHEAD`, may be sent,
                so that the rate doubles with each round trip. If ``None``, send everything.
        """
        engine, before = self._engine, self._sent
        while self._left and (received is None or self._sent < AHEAD + 2 * received):
            packet, content = self._left.popleft()
            if packet is not content:
                np.copyto(packet, content)
            for dest in self._dests:
                self._requests.append(engine.send(packet, dest, _wire.DATA))
            self._sent += packet.size
        if self._sent > before:
            engine.forget_sent()
        if not self._left:
            for dest in self._dests:
                if engine.leaving.get(dest) is self:
                    del engine.leaving[dest]
