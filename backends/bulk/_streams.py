"""The bulk path of one process, and messages as transfers."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Sequence
from typing import Any, NamedTuple, final

import numpy as np

from dectool.backends.bulk._connection import Connection
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._listener import Listener
from dectool.backends.bulk._receiving import Arrival, Inbox
from dectool.backends.bulk._sending import Departure, Sender
from dectool.communicator import Message
from dectool.communicator.arrays._arrays import Buffer, Phantom
from dectool.communicator.arrays._joined import Joined
from dectool.communicator.arrays._packing import Landed, Layout

SMALLEST = 1 << 17
"""Size from which the arrays of a message are transfers [byte]."""

MEMORY = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")

Description = tuple[tuple[int, ...], np.dtype[Any] | int]
"""The shape of a buffer, and its dtype or the item size of a phantom."""


class Shipment(NamedTuple):
    """What the header of a message says about its transfers.

    Attributes:
        numbers: That of each array that is not empty.
        is_streamed: Whether the message is delivered at once, as a :class:`Streamed`.
    """

    numbers: Sequence[int]
    is_streamed: bool


@final
class Lent(Message):
    """A message whose arrays are free again once its departures are detached.

    Attributes:
        is_streamed: Whether the caller releases the frames of its one array.
        departures: Its transfers to all destinations so far.
    """

    __slots__ = ("departures", "is_streamed")

    def __init__(
        self, buffers: Sequence[Any], layout: Layout | None, sequence: int = 0, *, is_streamed: bool
    ) -> None:
        super().__init__(buffers, layout, sequence)
        self.is_streamed = is_streamed
        self.departures = list[Departure]()


@final
class Streamed(Message):
    """A message whose one array is still arriving; a phantom stands for it."""

    __slots__ = ("arrival",)
    arrival: Arrival

    def __del__(self) -> None:
        self.arrival.drop()  # or a message that nobody receives would keep its frames for good


def is_bulk(message: Message) -> bool:
    """Return whether the arrays of a message are transfers, if there are streams."""
    return message.nbytes >= SMALLEST and not any(type(b) is Phantom for b in message.buffers)


def ship(message: Message, sender: Sender) -> tuple[Shipment, list[Departure]]:
    """Start the transfers of a message, whose header the caller sends next."""
    arrays: list[Any] = [buffer for buffer in message.buffers if buffer.size]
    departures = [
        sender.begin(array if type(array) is Joined else Joined([array])) for array in arrays
    ]
    is_streamed = False
    if type(message) is Lent:
        message.departures += departures
        is_streamed = message.is_streamed
    for departure in () if is_streamed else departures:
        departure.release()
    return Shipment([transfer.number for transfer in departures], is_streamed), departures


def claim(
    inbox: Inbox,
    shipment: Shipment,
    described: Sequence[Description],
    layout: Layout | None,
    sequence: int,
) -> tuple[Message, list[Arrival]]:
    """Return the message of a header, and the transfers after which it may be delivered.

    Raises:
        ValueError: The header contradicts itself or the frames, or exceeds this machine's memory.
    """
    kinds = [(shape, kind) for shape, kind in described if isinstance(kind, np.dtype)]
    sizes = [math.prod(shape) * kind.itemsize for shape, kind in kinds]
    is_valid = len(kinds) == len(described) and len(shipment.numbers) == np.count_nonzero(sizes)
    if not is_valid or sum(sizes) > MEMORY:
        raise ValueError(f"the transfers {shipment.numbers} for arrays of {sizes} bytes")
    arrivals = [*map(inbox.claim, shipment.numbers, filter(None, sizes))]
    if shipment.is_streamed:
        ((shape, kind),) = kinds
        (arrival,) = arrivals
        streamed = Streamed((Phantom(shape, kind.itemsize),), layout, sequence)
        streamed.arrival = arrival
        return streamed, []
    for arrival in arrivals:
        arrival.is_awaited = True
    stored = (transfer.stored for transfer in arrivals)
    buffers: list[Buffer] = [
        next(stored).view(kind).reshape(shape) if size else np.empty(shape, kind)
        for (shape, kind), size in zip(kinds, sizes, strict=True)
    ]
    return Landed(tuple(buffers), layout, sequence), arrivals


@final
class Streams:
    """The listener of a process, and its inboxes.

    Args:
        credentials: The secret of the run.
        patience: Time after which a stream that makes no progress connects again [s].
        limit: See :class:`Inbox`.
    """

    def __init__(self, credentials: Credentials, patience: float, limit: int) -> None:
        self.listener = Listener(credentials, patience)
        self._limit = limit
        self.listener.services["stream"] = self._serve
        self._inboxes: dict[str, Inbox] = {}
        self._lock = threading.Lock()

    def find_inbox(self, name: str) -> Inbox:
        """Return the inbox for the peer whose listener has a name."""
        with self._lock:
            if name not in self._inboxes:
                self._inboxes[name] = Inbox(self._limit)
            return self._inboxes[name]

    def count_frames(self) -> int:
        """Return the frames that have been received."""
        inboxes = [*self._inboxes.values()]
        return sum(stream.count for inbox in inboxes for stream in [*inbox.streams.values()])

    def list_awaited(self) -> list[str]:
        """Return the names of the peers from which frames are missing."""
        return [name for name, inbox in self._inboxes.copy().items() if inbox.awaits_frames]

    def _serve(self, connection: Connection, hello: dict[str, Any]) -> None:
        self.find_inbox(str(hello["from"])).serve(connection, hello["index"])

    def close(self) -> None:
        """Stop receiving; the caller closes its senders."""
        self.listener.close()
        for inbox in [*self._inboxes.values()]:
            inbox.close()
