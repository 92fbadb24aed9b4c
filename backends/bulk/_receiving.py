"""The transfers from one peer.

Frames may come before the header that *claims* their transfer, and before an operation attaches a
sink to it. They are then stored. A stream stops reading while that would take more memory than a
limit without a header, which the peer has always sent before.

A stream's lock is held while it writes to memory, and never while its thread sleeps. So nothing is
written to a sink after :meth:`IncomingTransfer.abandon`, not even by a peer that had frozen within
a frame.
"""

from __future__ import annotations

import threading
from typing import Protocol, final

import numpy as np

from dectool._kernels._buffer_pool import empty_message
from dectool._utils._types import Bytes
from dectool.backends.bulk._connection import Connection
from dectool.backends.bulk._frames import (
    COUNT,
    FRAME,
    HEADER,
    MOST_STREAMS,
    FrameHeader,
    count_frames,
    parse_header,
)
from dectool.backends.bulk._sending import Transfer


class Sink(Protocol):
    """Takes the frames of a transfer, in any order and from several threads at once."""

    def find_target(self, start: int, stop: int) -> Bytes | None:
        """Return the memory to receive these bytes into, or ``None`` for a reused buffer."""

    def take(self, start: int, stop: int, data: Bytes | None) -> None:
        """Use a frame, which is valid during the call; ``None`` if it was received in place."""


@final
class IncomingTransfer(Transfer):
    """An array that is being received; it is done when all frames are stored or taken.

    Attributes:
        size: Its size [byte].
        error: What its sink has raised, if anything.
        is_abandoned: Whether its frames are dropped.
    """

    def __init__(self, inbox: Inbox, size: int) -> None:
        """Start to receive an array of ``size`` bytes, whose frames may arrive in any order."""
        super().__init__()
        self.size = size
        self._inbox = inbox
        # What the sink, the consumer of the frames, has raised.
        self.error: Exception | None = None
        # Whether the message that announces this transfer has arrived.
        self.is_claimed = False
        # Whether nobody wants the frames anymore, so that they are discarded.
        self.is_abandoned = False
        # The byte positions at which the frames that have arrived start.
        self.received: set[int] = set()
        # Holds the frames while there is no sink; allocated on first use.
        self._stored: Bytes | None = None
        self._sink: Sink | None = None
        # The number of threads that are passing frames on; the transfer is done only at 0.
        self._active_deliveries = 0

    @property
    def stored(self) -> Bytes:
        """The memory for frames without a sink; pages are touched only as they are needed."""
        with self._inbox.changed:
            if self._stored is None:
                self._stored = empty_message((self.size,), np.uint8)
            return self._stored

    def attach(self, sink: Sink) -> None:
        """Pass the stored frames to a sink now, and the others as they arrive.

        The sink is the consumer of the data, such as a reduction. Frames that arrived before it was
        known have been stored in a temporary array.
        """
        with self._inbox.changed:
            self._sink = sink
            stored_starts = sorted(self.received)
            stored = self._stored
            self._stored = None
            # The transfer must not count as done while this thread passes on the stored frames.
            self._active_deliveries += 1
        for start in stored_starts:
            assert stored is not None
            self._pass_to_sink(sink, start, stored[start : start + FRAME], is_in_place=False)
        self._end_delivery()

    def drop(self) -> None:
        """Free the stored frames, and drop those that follow; takes no lock."""
        self.is_abandoned = True
        self._stored = None
        self._sink = None

    def abandon(self) -> None:
        """Do :meth:`drop`, and wait until no thread writes to the sink."""
        self.drop()
        # Taking each lock once waits for a write in progress; later ones see the flag.
        for stream in [*self._inbox.streams.values()]:
            with stream.writing:
                pass

    def _choose_buffer(self, header: FrameHeader, spare: Bytes) -> tuple[Bytes, bool]:
        """Return the memory to receive a frame into, and whether that memory is the sink's.

        Before a sink (the consumer) is attached, it is the transfer's own storage. After that it is
        the sink's memory if the sink offers any. Otherwise, and for an abandoned transfer, it is
        ``spare``, the stream's reused buffer.
        """
        with self._inbox.changed:
            if (sink := self._sink) is None and not self.is_abandoned:
                return self.stored[header.start : header.stop], False
        target = None if sink is None else sink.find_target(header.start, header.stop)
        return (spare[: header.stop - header.start], False) if target is None else (target, True)

    def _add_frame(self, start: int, data: Bytes, *, is_in_place: bool) -> None:
        """Record that the frame at byte ``start`` has arrived, and pass it to the sink, if any.

        The caller must then call :meth:`_end_delivery`, which may complete the transfer.
        """
        with self._inbox.changed:
            self.received.add(start)
            sink = self._sink
            self._active_deliveries += 1
        if sink is not None:
            self._pass_to_sink(sink, start, data, is_in_place=is_in_place)

    def _pass_to_sink(self, sink: Sink, start: int, data: Bytes, *, is_in_place: bool) -> None:
        """Hand the frame at byte ``start`` to a sink, and keep any error for the operation."""
        try:
            sink.take(start, start + len(data), None if is_in_place else data)
        except Exception as error:  # such as NumPy's for an overflow; the operation raises it
            self.error = error

    def _end_delivery(self) -> None:
        """Note that a thread is done with the sink; the last one completes a full transfer."""
        with self._inbox.changed:
            self._active_deliveries -= 1
            is_complete = not self._active_deliveries and len(self.received) == count_frames(
                self.size
            )
        if is_complete:
            self._finish()


@final
class _IncomingStream:
    """What outlives the connections of a stream.

    Attributes:
        count: Frames that have been received completely.
        connection: The latest one.
        serving: Held by the thread of a connection.
        writing: Held while that writes to memory.
    """

    def __init__(self) -> None:
        """Create the receiver's state of one stream, which outlives its connections."""
        # The number of frames received in full, which tells a reconnected sender where to resume.
        self.count = 0
        self.connection: Connection | None = None
        # Held by the one thread that serves the stream.
        self.serving = threading.Lock()
        # Held while that thread writes to a transfer's memory, so that `abandon` can wait for it.
        self.writing = threading.Lock()


@final
class Inbox:
    """The streams from one peer.

    Args:
        limit: Total size of the transfers that may be stored before they are claimed [byte].
    """

    def __init__(self, limit: int) -> None:
        """Create the receiving end of all streams (parallel connections) from one peer."""
        # Guards the inbox and its transfers, and wakes the threads that wait for a claim.
        self.changed = threading.Condition()
        self.streams: dict[int, _IncomingStream] = {}
        # The transfers by number, until they have all frames and a message has claimed them.
        self._arrivals: dict[int, IncomingTransfer] = {}
        # The bytes that may still be stored for transfers that no message has announced yet.
        self._unclaimed_budget = limit
        self._is_closed = False

    def claim(self, number: int, size: int) -> IncomingTransfer:
        """Return the transfer that a header announces.

        The header of a message travels separately from its frames, and either may arrive first.
        Frames that come first are stored against a memory budget, which the claim gives back.

        Raises:
            ValueError: It has been claimed, or its frames have stated another size.
        """
        with self.changed:
            if (transfer := self._arrivals.get(number)) is None:
                transfer = self._arrivals[number] = IncomingTransfer(self, size)
            elif transfer.is_claimed or transfer.size != size:
                raise ValueError(f"transfer {number} has {transfer.size} bytes, not {size}")
            else:
                self._unclaimed_budget += size
            transfer.is_claimed = True
            self._forget_if_complete(number, transfer)
            self.changed.notify_all()
        return transfer

    def _forget_if_complete(self, number: int, transfer: IncomingTransfer) -> None:
        if transfer.is_claimed and len(transfer.received) == count_frames(transfer.size):
            self._arrivals.pop(number, None)

    def close(self) -> None:
        """End the streams, and refuse new ones."""
        with self.changed:
            self._is_closed = True
            self._arrivals.clear()
            for stream in self.streams.values():
                if stream.connection is not None:
                    stream.connection.interrupt()
                stream.connection = None  # a closed inbox is kept, but not its TLS buffers
            self.changed.notify_all()

    def serve(self, connection: Connection, index: int) -> None:
        """Receive the frames of a stream, in place of its earlier connection.

        It runs in the connection's thread. ``index`` tells the stream from the peer's others.
        Before each frame it sends the number of frames received so far, which acknowledges them,
        and tells a sender that has reconnected where to continue.

        Raises:
            OSError: The connection has ended.
            ValueError: A header is malformed; nothing has changed.
        """
        if type(index) is not int or not 0 <= index < MOST_STREAMS:
            raise ValueError(f"stream {index!r}")
        with self.changed:
            stream = self.streams.setdefault(index, _IncomingStream())
            if stream.connection is not None:
                stream.connection.interrupt()
            stream.connection = connection
            self.changed.notify_all()
        spare = np.empty(FRAME, np.uint8)
        # Wait until the thread of the earlier connection has left.
        with stream.serving:
            while stream.connection is connection and not self._is_closed:
                connection.write(COUNT.pack(stream.count))
                header = parse_header(connection.read(HEADER.size))
                self._receive(stream, connection, header, spare)

    def _receive(
        self, stream: _IncomingStream, connection: Connection, header: FrameHeader, spare: Bytes
    ) -> None:
        """Read the data of one frame into its transfer; ``spare`` is a reused buffer."""
        transfer = self._await_transfer(stream, connection, header)
        data, is_in_place = transfer._choose_buffer(header, spare)
        done = 0
        size = len(data)
        while done < size:
            connection.await_bytes(size - done)
            # The lock is held for writing only, never while waiting, so that `abandon` does not
            # block. After that call, the rest of the frame is discarded into `spare`.
            with stream.writing:
                done += connection.read_some(
                    (spare if transfer.is_abandoned else data).data[done:size]
                )
                if done == size:
                    # The count of whole frames is the acknowledgment, and tells a reconnected
                    # sender where to resume.
                    stream.count += 1
                    transfer._add_frame(header.start, data, is_in_place=is_in_place)
        with self.changed:
            self._forget_if_complete(header.number, transfer)
        transfer._end_delivery()

    def _await_transfer(
        self, stream: _IncomingStream, connection: Connection, header: FrameHeader
    ) -> IncomingTransfer:
        """Return the transfer that a frame belongs to, creating it for a first frame.

        Frames may arrive before the message that announces (*claims*) their transfer. The memory
        for such transfers is limited, so this blocks until the transfer is claimed or fits the
        budget. A repeated frame, or one that states another size, raises a ``ValueError``.
        """
        number, size, start = header
        with self.changed:
            while number not in self._arrivals and size > self._unclaimed_budget:
                if self._is_closed or stream.connection is not connection:
                    raise ConnectionAbortedError
                self.changed.wait()
            if (transfer := self._arrivals.get(number)) is None:
                transfer = self._arrivals[number] = IncomingTransfer(self, size)
                self._unclaimed_budget -= size
            if transfer.size != size or start in transfer.received:
                raise ValueError(f"a frame at byte {start} of {size} in transfer {number}")
            return transfer
