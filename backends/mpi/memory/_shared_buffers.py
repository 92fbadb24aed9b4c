"""Shared buffers: messages between neighbors on a node, in shared memory.

A new shared buffer is announced by a ticket, sent with an MPI message, that says where to map it.
Once the receiver has mapped it, messages use the buffer if one of its two slots is free, and MPI
otherwise, so a sender never blocks. Only the sender chooses the path. All messages are numbered, so
the receiver can restore their order.

No step is collective, so groups, time-varying graphs and background operations need no agreement,
as they would with one MPI window per group. `_slots.h` describes the layout.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from dectool._kernels._weighted_sum import SUM_KINDS
from dectool._utils._cores import usable_cores
from dectool.backends.mpi.memory._shared_memory import (
    MOST_RANKS,
    MemoryHandle,
    SharedMemory,
    attach,
)
from dectool.backends.mpi.messages import _wire
from dectool.communicator import Channel, Message
from dectool.communicator.arrays._digest import digest_numbers
from dectool.communicator.arrays._packing import Layout

native: Any
try:
    from dectool.backends.mpi.memory import _native_buffer

    native = _native_buffer
except ImportError:  # dectool was installed without a C compiler
    native = None

DONE, WAITING, BUSY, DISAGREE = range(4)
SMALLEST = 1 << 16


class BufferTicket(NamedTuple):
    """The location of a shared buffer, its number of readers, and the receiver's reader index."""

    place: MemoryHandle
    readers: int
    me: int


class SlotDescription(NamedTuple):
    """The description of a message's buffers in a slot.

    Attributes:
        low: Lower half of a digest, which is equal on ranks that agree.
        high: Its upper half.
        packed: The pickled layout, for a receiver that expects a different one.
        kinds: The C extension's code for each buffer's dtype; ``None`` if it cannot sum them.
    """

    low: int
    high: int
    packed: bytes
    kinds: tuple[int, ...] | None

    def room(self, buffers: Sequence[Any]) -> int:
        """Return the space that buffers and description take in a slot [byte].

        Each buffer is allowed ``ALIGNED`` bytes of padding.
        """
        # The common case avoids the cost of a generator.
        if len(buffers) == 1:
            return int(buffers[0].nbytes) + _wire.ALIGNED + len(self.packed)
        return sum(int(buffer.nbytes) + _wire.ALIGNED for buffer in buffers) + len(self.packed)


_DESCRIBED: dict[int, tuple[Layout, SlotDescription]] = {}


def describe(layout: Layout, buffers: Sequence[Any]) -> SlotDescription:
    """Return the metadata that accompany a message in shared memory, cached by layout.

    The layout is the structure, shapes and dtypes of the value. Receivers compare its digest with
    their own. ``kinds`` is ``None`` unless the C extension can sum the buffers: that takes 1 to 16
    nonempty NumPy arrays, with dtypes in ``SUM_KINDS``.
    """
    cached = _DESCRIBED.get(id(layout))
    if cached is not None and cached[0] is layout:
        return cached[1]
    kinds = tuple(SUM_KINDS.get(dtype, -1) for dtype in layout.dtypes)
    are_nonempty_arrays = all(isinstance(buffer, np.ndarray) and buffer.size for buffer in buffers)
    can_sum_in_c = are_nonempty_arrays and 0 < len(kinds) <= 16 and min(kinds) >= 0
    description = SlotDescription(
        *digest_numbers(layout.signature),
        _wire.pack_layout(layout, buffers),
        kinds if can_sum_in_c else None,
    )
    if len(_DESCRIBED) > 4096:
        _DESCRIBED.clear()
    # The entry keeps the layout alive, so that its id cannot be reused.
    _DESCRIBED[id(layout)] = (layout, description)
    return description


class Outbox:
    """The shared buffer that this rank writes for one channel.

    Args:
        node: Maps the world ranks on this node to their local indices.
        capacity: Size of a slot [byte].
        before: The smaller outbox that this one replaces, and whose message counts it continues.
    """

    def __init__(self, node: Mapping[int, int], capacity: int, before: Outbox | None) -> None:
        """Allocate the shared memory in which this rank sends to its node on one channel.

        ``capacity`` is the size of a message slot [byte]; ``before`` is the outbox that it
        replaces.
        """
        self._node = node  # the local index of each world rank on this node
        size = native.memory(len(node), capacity)
        self._memory = SharedMemory(size)
        # The reader index -1 opens the buffer as its writer.
        self.shared_buffer = native.SharedBuffer(self._memory.map, len(node), -1)
        if before is not None:
            # Messages are numbered for each reader, and the numbering must continue.
            self.shared_buffer.go_on(before.shared_buffer.counts())
        self._has_ticket: set[int] = set()  # ranks that were told where to map this buffer
        self._last: tuple[Message, int] | None = None  # the last message written, and its slot

    def reaches(self, dest: int) -> bool:
        """Return whether a rank has mapped the shared buffer."""
        return bool(self.shared_buffer.attached(self._node[dest]))

    def put(self, message: Message, dest: int) -> bool:
        """Send a message in shared memory; return whether that was possible.

        It is not if ``dest`` has not mapped the buffer yet, or if the message cannot be written, as
        when no slot is free. The caller then sends it by MPI.
        """
        if not self.reaches(dest):
            return False
        # A message for several ranks is written once; `_last` has it with its slot.
        if self._last is None or self._last[0] is not message:
            slot = self._write(message)
            if slot < 0:
                return False
            self._last = (message, slot)
        self.shared_buffer.post(self._last[1], self._node[dest])
        return True

    def _write(self, message: Message) -> int:
        """Copy a message into the next slot; return the slot, or a negative value if it cannot.

        That happens if readers still use the slot, or if the message does not fit, has no layout,
        has more than 16 buffers, or has one that is not a NumPy array. ``low`` and ``high`` are the
        halves of the layout's digest.
        """
        arrays = [buffer for buffer in message.buffers if isinstance(buffer, np.ndarray)]
        if message.layout is None or len(arrays) < len(message.buffers):
            return -1
        described = describe(message.layout, message.buffers)
        flat = tuple(map(_wire.as_bytes, arrays))
        slot: int = self.shared_buffer.write(
            message.sequence, described.low, described.high, described.packed, flat
        )
        return slot

    @property
    def has_room(self) -> bool:
        """Whether the next slot is free."""
        return bool(self.shared_buffer.free())

    def count_mpi_message(self, dest: int) -> tuple[int, BufferTicket | None]:
        """Count a message sent by MPI; return its number, and a ticket if none was sent yet.

        The number lets ``dest`` order the message among those in shared memory. The ticket tells it
        where to map this buffer.
        """
        index = self._node[dest]
        ticket = None
        if dest not in self._has_ticket:
            self._has_ticket.add(dest)
            ticket = BufferTicket(self._memory.place, len(self._node), index)
        return self.shared_buffer.count(index), ticket


class BufferReader:
    """The messages from one rank on one channel, in its shared buffer and by MPI.

    Args:
        changed: Called when the sender switches to a new shared buffer.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        """Merge one sender's messages on a channel, by shared memory and by MPI, in order."""
        self._on_new_buffer = changed
        self.shared_buffer: Any = None  # the sender's buffer; `None` until one is mapped
        self._map: Any = None  # the memory behind it
        self._received = 0  # messages taken while there was no shared buffer to count them
        # The messages that came by MPI: the position in the sender's order, the message, and the
        # new (shared buffer, memory) that it announces, if any.
        self._queue: deque[tuple[int, Message, tuple[Any, Any] | None]] = deque()

    def arrive(self, number: int, message: Message, ticket: BufferTicket | None) -> None:
        """Queue a message that came by MPI, and map the sender's new shared buffer if it has one.

        ``number`` is the message's position among all from this sender on the channel. ``ticket``
        locates the new buffer, which is read only once this message has been taken.
        """
        attached = None
        if ticket is not None and native is not None:
            with suppress(OSError):  # the sender then keeps using MPI
                memory = attach(MemoryHandle(*ticket.place))
                attached = (native.SharedBuffer(memory, ticket.readers, ticket.me), memory)
        self._queue.append((number, message, attached))

    @property
    def received(self) -> int:
        """Number of messages consumed so far."""
        return self._received if self.shared_buffer is None else int(self.shared_buffer.received)

    def from_queue(self) -> Message | None:
        """Take the next message if it came by MPI, else return ``None``.

        Messages are numbered across MPI and shared memory, so a queued one waits for its turn.
        """
        if not self._queue or self._queue[0][0] != self.received:
            return None
        _, message, attached = self._queue.popleft()
        if self.shared_buffer is None:
            self._received += 1
        else:
            # It counts as received, but frees no slot.
            self.shared_buffer.take(-1)
        # The message announced a new shared buffer, in which the count of messages continues.
        if attached is not None:
            attached[0].received = self.received
            self.shared_buffer, self._map = attached
            self._on_new_buffer()
        return message

    def take(self) -> Message | None:
        """Take the next message, as a copy; ``None`` if it has not arrived."""
        # The next message in the sender's order may have come by MPI.
        message = self.from_queue()
        if message is None and self.shared_buffer is not None:
            # The slot is -1 until the sender has completed the next message.
            slot = self.shared_buffer.next()
            if slot >= 0:
                shared = self.view(slot)
                message = Message(
                    tuple(_copy(b) for b in shared.buffers), shared.layout, shared.sequence
                )
                # This lets the sender overwrite the slot, so the copy must come first.
                self.shared_buffer.take(slot)
        return message

    def view(self, slot: int) -> Message:
        """Return the message in a slot as views."""
        number, packed, offset = self.shared_buffer.content(slot)
        layout, buffers = _wire.unpack_layout(packed, self._map, offset)
        return Message(buffers, layout, number)

    @property
    def left(self) -> int:
        """Number of messages that have arrived but were not consumed."""
        # The sender's newest shared buffer counts all its messages, also those sent by MPI. That
        # buffer may still be in the queue, with the message that announced it.
        newest = next(
            (shared_buffer for _, _, shared_buffer in reversed(self._queue) if shared_buffer), None
        )
        shared_buffer = newest[0] if newest is not None else self.shared_buffer
        return (
            len(self._queue) if shared_buffer is None else int(shared_buffer.sent()) - self.received
        )


def _copy(buffer: Any) -> Any:
    return buffer.copy() if isinstance(buffer, np.ndarray) else buffer


class SharedBuffers:
    """All shared buffers that a rank writes or reads.

    Args:
        node: Maps the world ranks on this node to their local indices.
        cores: Total number of cores available to these ranks; default: those of this process.
    """

    def __init__(self, node: Mapping[int, int], cores: int | None = None) -> None:
        """Keep the shared memory in which this rank exchanges messages with those of its node."""
        self.near = frozenset(node)  # world ranks on this node
        # The same with their local indices, or empty if they share no memory.
        self.node = node if native is not None and 1 < len(node) <= MOST_RANKS else {}
        # With more ranks than cores, a waiting rank must yield its core.
        self.crowded = len(node) > (cores or usable_cores()) if self.node else False
        # Incremented when a shared buffer is created, replaced or mapped, to invalidate caches.
        self.version = 0
        self.written: dict[Channel, Outbox] = {}  # this rank's buffers
        self.read: dict[tuple[int, Channel], BufferReader] = {}  # by source and channel

    def open(self, channel: Channel, size: int) -> Outbox | None:
        """Return this rank's shared buffer for a channel, with room for ``size`` bytes.

        It is created, or replaced by a larger one, if needed. The result is ``None`` if no memory
        can be shared.
        """
        outbox = self.written.get(channel)
        if outbox is not None and outbox.shared_buffer.capacity >= size:
            return outbox
        if not self.node:
            return None
        # Below 64 MiB, round up to a power of two, so that growing messages rarely need a new one.
        capacity = max(SMALLEST, 1 << (size - 1).bit_length() if size < 1 << 26 else size)
        try:
            outbox = Outbox(self.node, capacity, outbox)
        except OSError:
            # After one failure, this rank no longer tries to share memory.
            self.node = {}
            return None
        self.written[channel] = outbox
        self._bump_version()
        return outbox

    def arrive(
        self,
        source: int,
        channel: Channel,
        number: int,
        message: Message,
        ticket: BufferTicket | None,
    ) -> None:
        """Queue a message that came by MPI from a rank that also uses shared memory.

        ``number`` is its position among the source's messages on the channel, by either path.
        ``ticket``, if any, locates the source's new shared buffer.
        """
        reader = self.read.get((source, channel))
        if reader is None:
            reader = self.read[source, channel] = BufferReader(self._bump_version)
        reader.arrive(number, message, ticket)

    def close(self) -> None:
        """Release all shared buffers."""
        self.written.clear()
        self.read.clear()
        self.node = {}

    def _bump_version(self) -> None:
        self.version += 1
