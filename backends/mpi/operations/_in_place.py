"""Neighbor averages on one node: each rank writes its value once; neighbors read it in place.

The loop is in `_exchange.h`. Python adds 10 to 15 % at 1 MiB, and doubles the time at 64 KiB on
four ranks that share two cores, because the ranks evict each other's data from the CPU caches.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool.backends._jobs._trace import TraceRecorder
from dectool.backends.mpi.memory._rendezvous import CROWDED_PATIENCE, PATIENCE
from dectool.backends.mpi.memory._shared_buffers import (
    BUSY,
    DISAGREE,
    DONE,
    WAITING,
    Outbox,
    SharedBuffers,
    SlotDescription,
    native,
)
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._receipts import MPIReceipt
from dectool.communicator import Channel, Message, NeighborPlan
from dectool.communicator.arrays._packing import Buffer, Layout

BUSY_LIMIT = 2e-3
"""Time to wait for slow readers before falling back to MPI [s]."""


class NodeExchange:
    """Averages of one rank with neighbors that are all on its node.

    An exchange belongs to one plan and one channel, and caches its setup for the last layout. This
    saves a quarter of the time of a 1 KiB average.

    Args:
        shared_buffers: The shared buffers of this rank and its neighbors.
        outbox: The shared buffer that this rank writes.
        plan: Destinations, sources and weights, in world ranks.
        channel: The channel of the messages.
    """

    __slots__ = (
        "_bytes",
        "_channel",
        "_described",
        "_destinations",
        "_layout",
        "_messages",
        "_native",
        "_outbox",
        "_patience",
        "_readers",
        "_shared_buffers",
        "_version",
        "sources",
    )

    def __init__(
        self, shared_buffers: SharedBuffers, outbox: Outbox, plan: NeighborPlan, channel: Channel
    ) -> None:
        """Bind the C loop that averages with neighbors directly from their shared memory.

        ``outbox`` is the shared buffer that this rank writes, and ``plan`` is in world ranks.
        """
        self._shared_buffers = shared_buffers
        self._version = shared_buffers.version  # the exchange is stale once any buffer changes
        self._outbox = outbox
        self._channel = channel
        self.sources = plan.sources
        self._destinations = plan.destinations
        self._messages = len(plan.destinations)  # messages to count for each average
        # Set by `prepare`: the current layout, its `SlotDescription` for the C loop, and the bytes
        # to count for each average.
        self._layout: Layout | None = None
        self._described: tuple[Any, ...] = ()
        self._bytes = 0
        # How long the C loop spins [ns]; "crowded" means more ranks than cores.
        self._patience = CROWDED_PATIENCE if shared_buffers.crowded else PATIENCE
        # A reader receives one source's messages, from its shared buffer or by MPI.
        self._readers = [shared_buffers.read[source, channel] for source in plan.sources]
        self._native = native.Exchange(
            outbox.shared_buffer,
            tuple(shared_buffers.node[dest] for dest in plan.destinations),
            tuple(reader.shared_buffer for reader in self._readers),
            plan.weights,
            # The position of this rank's own term in the sum; -1 if it has no weight.
            -1 if plan.place is None else plan.place,
            shared_buffers.crowded,
        )

    def is_for(self, layout: Layout, channel: Channel) -> bool:
        """Return whether the last :meth:`prepare` was for this layout and is still valid.

        The version changes whenever a shared buffer is created, replaced or mapped.
        """
        return (
            self._layout is layout
            and self._channel is channel
            and self._version == self._shared_buffers.version
        )

    def prepare(
        self,
        layout: Layout,
        described: SlotDescription,
        buffers: Sequence[Buffer],
        channel: Channel,
    ) -> bool:
        """Prepare for buffers of a layout; return whether they fit.

        They do not if they are too large for this rank's shared buffer, if the channel differs, or
        if any shared buffer has changed (``version``). The caller then needs a new exchange.
        """
        if (
            self._channel is not channel
            or self._version != self._shared_buffers.version
            or self._outbox.shared_buffer.capacity < described.room(buffers)
        ):
            return False
        self._layout = layout
        self._described = tuple(described)  # the C loop's arguments that describe the layout
        # The traffic to count for each average: one copy for each destination.
        self._bytes = self._messages * sum(buffer.nbytes for buffer in buffers)
        return True

    def start(
        self, engine: MPIEngine, number: int, buffers: Sequence[Buffer], out: Sequence[Buffer]
    ) -> int:
        """Write this rank's value, and start summing those of its neighbors.

        ``number`` is the call's sequence number on the channel, and the sums are written to
        ``out``.

        Returns:
            DONE; WAITING, to be continued by :meth:`complete`; or BUSY: nothing was done, because
            readers still use the slot.
        """
        start = self._native.start
        described = self._described
        patience = self._patience
        state: int = start(number, *described, buffers, out, patience)
        if state == BUSY:
            # Give slow readers a moment to free the slot. No message is awaited, hence the empty
            # `list`.
            until = time.monotonic() + BUSY_LIMIT
            engine.block(lambda: self._outbox.has_room or time.monotonic() > until, list)
            state = start(number, *described, buffers, out, patience)
        if state != BUSY:
            engine.count(self._messages, self._bytes)
        # If the layouts disagree, `complete` collects all messages so that the error can be raised.
        return WAITING if state == DISAGREE else state

    def complete(self, engine: MPIEngine, mine: Message) -> tuple[bool, dict[int, Message]]:
        """Wait for the missing messages, in shared memory or by MPI.

        ``mine`` is this rank's message, with which the layouts of the others are compared.

        Returns:
            Whether the sums are complete (if not, all messages have arrived but their layouts
            differ), and the messages that arrived by MPI, keyed by the position of their source.
        """
        by_mpi: dict[int, Message] = {}
        state = WAITING

        def step() -> bool:
            """Pass the messages that came by MPI to the C loop; return whether it has ended."""
            nonlocal state
            slots = self._native.slots()
            for position, reader in enumerate(self._readers):
                # A negative slot means that this source's message is not in shared memory.
                if slots[position] < 0 and position not in by_mpi:
                    message = reader.from_queue()
                    if message is not None:
                        by_mpi[position] = message
                        self._native.give(position, _addresses(message, mine))
            # Resume the C loop, which spins for at most `_patience` nanoseconds.
            state = self._native.go_on(self._patience)
            return bool(state != WAITING)

        def missing() -> list[MPIReceipt]:
            """Return a receipt for each source whose message has not arrived, for reports."""
            slots = self._native.slots()
            absent = [p for p, slot in enumerate(slots) if slot < 0 and p not in by_mpi]
            # If none is absent by now, name the source at which the C loop last stopped.
            return [
                MPIReceipt(self.sources[position], self._channel)
                for position in absent or [self._native.missing]
            ]

        engine.block(step, missing)
        return state == DONE, by_mpi

    def received(self, by_mpi: dict[int, Message]) -> list[Message]:
        """Return the messages of all sources; those in shared buffers are views.

        ``by_mpi`` has the messages that came by MPI instead, by the position of their source.
        """
        slots = self._native.slots()
        return [
            by_mpi[position] if position in by_mpi else reader.view(slots[position])
            for position, reader in enumerate(self._readers)
        ]

    def record(self, recorder: TraceRecorder, start: float) -> None:
        """Add the average that began at ``start`` and is complete now to the trace."""
        for dest in self._destinations:
            # `_bytes` is the total over all `_messages` destinations.
            recorder.sent(dest, self._channel, self._bytes // self._messages, start)
        recorder.arrived(self._channel, *self.sources)
        recorder.record_wait(start, self.sources)

    def end(self) -> None:
        """Allow the sources to overwrite their messages."""
        self._native.finish()


def exchange_of(
    engine: MPIEngine, plan: NeighborPlan, channel: Channel, size: int
) -> NodeExchange | None:
    """Return the object that averages with neighbors in shared memory, if that is possible yet.

    All neighbors must be on this node, the destinations must have mapped this rank's buffer, and
    this rank those of the sources. The call creates this rank's buffer if needed; the next message
    by MPI tells the neighbors where to map it.

    Args:
        engine: The engine of this rank.
        plan: Destinations, sources and weights, in world ranks.
        channel: The channel of the messages.
        size: Size of this rank's message [byte].
    """
    shared_buffers = engine.shared_buffers
    if not plan.weights or not shared_buffers.node.keys() >= {*plan.destinations, *plan.sources}:
        return None
    outbox = shared_buffers.open(channel, size)
    if outbox is None or not all(map(outbox.reaches, plan.destinations)):
        return None
    readers = [shared_buffers.read.get((source, channel)) for source in plan.sources]
    if any(reader is None or reader.shared_buffer is None for reader in readers):
        return None
    return NodeExchange(shared_buffers, outbox, plan, channel)


def _addresses(message: Message, mine: Message) -> tuple[int, ...]:
    """Return the addresses of a message's buffers; none if its layout differs from this rank's.

    The C loop sums directly from these addresses. It takes an empty tuple as a mismatch with
    ``mine``, this rank's message, which includes a different sequence number.
    """
    if message.sequence != mine.sequence or message.layout is None or mine.layout is None:
        return ()
    if message.layout.signature != mine.layout.signature:
        return ()
    return tuple(b.ctypes.data for b in message.buffers if isinstance(b, np.ndarray))
