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
from dectool.backends.bulk._receiving import Inbox, IncomingTransfer
from dectool.backends.bulk._sending import OutgoingTransfer, Sender
from dectool.communicator import Message
from dectool.communicator.arrays._arrays import Buffer, Phantom
from dectool.communicator.arrays._joined import Joined
from dectool.communicator.arrays._packing import Layout, OwnedMessage

SMALLEST = 1 << 17
"""Size from which the arrays of a message are transfers [byte]."""

MEMORY = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")

Description = tuple[tuple[int, ...], np.dtype[Any] | int]
"""The shape of a buffer, and its dtype or the item size of a phantom."""


class TransferManifest(NamedTuple):
    """What the header of a message says about its transfers.

    Attributes:
        numbers: That of each array that is not empty.
        is_streamed: Whether the message is delivered at once, as a :class:`StreamedMessage`.
    """

    numbers: Sequence[int]
    is_streamed: bool


@final
class BorrowedMessage(Message):
    """A message whose arrays are free again once its transfers are detached.

    Attributes:
        is_streamed: Whether the caller releases the frames of its one array.
        transfers: Its transfers to all destinations so far.
    """

    __slots__ = ("is_streamed", "transfers")

    def __init__(
        self, buffers: Sequence[Any], layout: Layout | None, sequence: int = 0, *, is_streamed: bool
    ) -> None:
        super().__init__(buffers, layout, sequence)
        self.is_streamed = is_streamed
        self.transfers = list[OutgoingTransfer]()


@final
class StreamedMessage(Message):
    """A message whose one array is still arriving; a phantom stands for it."""

    __slots__ = ("transfer",)
    transfer: IncomingTransfer

    def __del__(self) -> None:
        self.transfer.drop()  # or a message that nobody receives would keep its frames for good


def is_bulk(message: Message) -> bool:
    """Return whether the arrays of a message are transfers, if there are streams."""
    return message.nbytes >= SMALLEST and not any(type(b) is Phantom for b in message.buffers)


def start_transfers(
    message: Message, sender: Sender
) -> tuple[TransferManifest, list[OutgoingTransfer]]:
    """Start the transfers of a message, whose header the caller sends next.

    Each array that is not empty becomes one transfer. Returns the manifest, which goes into the
    header so that the receiver can find them, and the transfers. They are sent at once, unless the
    message is streamed: then its owner releases the frames as they become ready.
    """
    arrays: list[Any] = [buffer for buffer in message.buffers if buffer.size]
    transfers = [
        sender.begin(array if type(array) is Joined else Joined([array])) for array in arrays
    ]
    is_streamed = False
    # Such a message refers to its owner's memory, so the owner needs the transfers to detach them.
    if type(message) is BorrowedMessage:
        message.transfers += transfers
        is_streamed = message.is_streamed
    for transfer in () if is_streamed else transfers:
        transfer.release()
    return TransferManifest([transfer.number for transfer in transfers], is_streamed), transfers


def claim(
    inbox: Inbox,
    manifest: TransferManifest,
    described: Sequence[Description],
    layout: Layout | None,
    sequence: int,
) -> tuple[Message, list[IncomingTransfer]]:
    """Return the message of a header, and the transfers after which it may be delivered.

    It is called when the header of a large message arrives, whose arrays travel separately.
    ``described`` has the shape and dtype of each. The arrays of the returned message are valid once
    the transfers are done. A streamed message is delivered at once instead, with a placeholder for
    its array, and its receiver consumes the frames as they arrive.

    Raises:
        ValueError: The header contradicts itself or the frames, or exceeds this machine's memory.
    """
    specs = [(shape, dtype) for shape, dtype in described if isinstance(dtype, np.dtype)]
    sizes = [math.prod(shape) * dtype.itemsize for shape, dtype in specs]
    # Every array needs a NumPy dtype, and every nonempty one the number of its transfer.
    is_valid = len(specs) == len(described) and len(manifest.numbers) == np.count_nonzero(sizes)
    if not is_valid or sum(sizes) > MEMORY:
        raise ValueError(f"the transfers {manifest.numbers} for arrays of {sizes} bytes")
    # Empty arrays have no transfer.
    transfers = [*map(inbox.claim, manifest.numbers, filter(None, sizes), strict=True)]
    if manifest.is_streamed:
        ((shape, dtype),) = specs
        (transfer,) = transfers
        streamed = StreamedMessage((Phantom(shape, dtype.itemsize),), layout, sequence)
        streamed.transfer = transfer
        return streamed, []
    stored = (transfer.stored for transfer in transfers)
    buffers: list[Buffer] = [
        next(stored).view(dtype).reshape(shape) if size else np.empty(shape, dtype)
        for (shape, dtype), size in zip(specs, sizes, strict=True)
    ]
    return OwnedMessage(tuple(buffers), layout, sequence), transfers


@final
class StreamServer:
    """The listener of a process, and its inboxes.

    Args:
        credentials: The secret of the run.
        patience: Time after which a stream that makes no progress connects again [s].
        limit: See :class:`Inbox`.
    """

    def __init__(self, credentials: Credentials, patience: float, limit: int) -> None:
        """Create a listener that accepts the streams of peers, with an inbox for each peer."""
        self.listener = Listener(credentials, patience)
        # The bytes that each inbox may store for transfers that no message has announced yet.
        self._limit = limit
        self.listener.services["stream"] = self._serve
        # By the name of the peer's listener.
        self._inboxes: dict[str, Inbox] = {}
        self._lock = threading.Lock()

    def find_inbox(self, name: str) -> Inbox:
        """Return the inbox for the peer whose listener has a name."""
        with self._lock:
            if name not in self._inboxes:
                self._inboxes[name] = Inbox(self._limit)
            return self._inboxes[name]

    def _serve(self, connection: Connection, hello: dict[str, Any]) -> None:
        self.find_inbox(str(hello["from"])).serve(connection, hello["index"])

    def close(self) -> None:
        """Stop receiving; the caller closes its senders."""
        self.listener.close()
        for inbox in [*self._inboxes.values()]:
            inbox.close()
