"""The transfers from one peer.

Frames may come before the header that *claims* their transfer, and before an operation attaches a
sink to it. They are then stored. A stream stops reading while that would take more memory than a
limit without a header, which the peer has always sent before.

A stream's lock is held while it writes to memory, and never while its thread sleeps. So nothing is
written to a sink after :meth:`Arrival.abandon`, not even by a peer that had frozen within a frame.
"""

from __future__ import annotations

import threading
from typing import Any, Protocol, final

import numpy as np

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
from dectool.kernels._room import empty_message

Bytes = np.ndarray[Any, np.dtype[np.uint8]]


class Sink(Protocol):
    """Takes the frames of a transfer, in any order and from several threads at once."""

    def find_room(self, start: int, stop: int) -> Bytes | None:
        """Return the memory to receive these bytes into, or ``None`` for a reused buffer."""

    def take(self, start: int, stop: int, data: Bytes | None) -> None:
        """Use a frame, which is valid during the call; ``None`` if it is in its room."""


@final
class Arrival(Transfer):
    """An array that is being received; it is done when all frames are stored or taken.

    Attributes:
        size: Its size [byte].
        error: What its sink has raised, if anything.
        is_awaited: Whether its sender has no reason to hold frames back for this process.
        is_abandoned: Whether its frames are dropped.
    """

    def __init__(self, inbox: Inbox, size: int) -> None:
        super().__init__()
        self.size = size
        self._inbox = inbox
        self.error: Exception | None = None
        self.is_claimed = False
        self.is_awaited = False
        self.is_abandoned = False
        self.received: set[int] = set()
        self._stored: Bytes | None = None
        self._sink: Sink | None = None
        self._busy = 0

    @property
    def stored(self) -> Bytes:
        """The memory for frames without a sink; pages are touched only as they are needed."""
        with self._inbox.changed:
            if self._stored is None:
                self._stored = empty_message((self.size,), np.uint8)
            return self._stored

    def attach(self, sink: Sink) -> None:
        """Pass the stored frames to a sink now, and the others as they arrive."""
        with self._inbox.changed:
            self._sink = sink
            early = sorted(self.received)
            stored = self._stored
            self._stored = None
            self._busy += 1
            self.is_awaited = True
        for start in early:
            assert stored is not None
            self._pass(sink, start, stored[start : start + FRAME], is_in_room=False)
        self._leave()

    def drop(self) -> None:
        """Free the stored frames, and drop those that follow; takes no lock."""
        self.is_abandoned = True
        self._stored = None
        self._sink = None

    def abandon(self) -> None:
        """Do :meth:`drop`, and wait until no thread writes to the sink."""
        self.drop()
        for stream in [*self._inbox.streams.values()]:
            with stream.writing:
                pass

    def _find_room(self, header: FrameHeader, spare: Bytes) -> tuple[Bytes, bool]:
        """Return the memory for a frame, and whether it is the sink's."""
        with self._inbox.changed:
            if (sink := self._sink) is None and not self.is_abandoned:
                return self.stored[header.start : header.stop], False
        room = None if sink is None else sink.find_room(header.start, header.stop)
        return (spare[: header.stop - header.start], False) if room is None else (room, True)

    def _add(self, start: int, data: Bytes, *, is_in_room: bool) -> None:
        """Note a complete frame; :meth:`_leave` follows."""
        with self._inbox.changed:
            self.received.add(start)
            sink = self._sink
            self._busy += 1
        if sink is not None:
            self._pass(sink, start, data, is_in_room=is_in_room)

    def _pass(self, sink: Sink, start: int, data: Bytes, *, is_in_room: bool) -> None:
        try:
            sink.take(start, start + len(data), None if is_in_room else data)
        except Exception as error:  # such as NumPy's for an overflow; the operation raises it
            self.error = error

    def _leave(self) -> None:
        with self._inbox.changed:
            self._busy -= 1
            is_complete = not self._busy and len(self.received) == count_frames(self.size)
        if is_complete:
            self._finish()


@final
class _Stream:
    """What outlives the connections of a stream.

    Attributes:
        count: Frames that have been received completely.
        connection: The latest one.
        serving: Held by the thread of a connection.
        writing: Held while that writes to memory.
    """

    def __init__(self) -> None:
        self.count = 0
        self.connection: Connection | None = None
        self.serving = threading.Lock()
        self.writing = threading.Lock()


@final
class Inbox:
    """The streams from one peer.

    Args:
        limit: Total size of the transfers that may be stored before they are claimed [byte].
    """

    def __init__(self, limit: int) -> None:
        self.changed = threading.Condition()
        self.streams: dict[int, _Stream] = {}
        self._arrivals: dict[int, Arrival] = {}
        self._room = limit
        self._is_closed = False

    def claim(self, number: int, size: int) -> Arrival:
        """Return the transfer that a header announces.

        Raises:
            ValueError: It has been claimed, or its frames have stated another size.
        """
        with self.changed:
            if (arrival := self._arrivals.get(number)) is None:
                arrival = self._arrivals[number] = Arrival(self, size)
            elif arrival.is_claimed or arrival.size != size:
                raise ValueError(f"transfer {number} has {arrival.size} bytes, not {size}")
            else:
                self._room += size
            arrival.is_claimed = True
            self._forget_if_complete(number, arrival)
            self.changed.notify_all()
        return arrival

    @property
    def awaits_frames(self) -> bool:
        """Whether a transfer that this process needs is incomplete."""
        with self.changed:
            return any(
                transfer.is_awaited and not transfer.is_abandoned
                for transfer in self._arrivals.values()
            )

    def _forget_if_complete(self, number: int, arrival: Arrival) -> None:
        if arrival.is_claimed and len(arrival.received) == count_frames(arrival.size):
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

        Raises:
            OSError: The connection has ended.
            ValueError: A header is malformed; nothing has changed.
        """
        if type(index) is not int or not 0 <= index < MOST_STREAMS:
            raise ValueError(f"stream {index!r}")
        with self.changed:
            stream = self.streams.setdefault(index, _Stream())
            if stream.connection is not None:
                stream.connection.interrupt()
            stream.connection = connection
            self.changed.notify_all()
        spare = np.empty(FRAME, np.uint8)
        with stream.serving:
            while stream.connection is connection and not self._is_closed:
                connection.write(COUNT.pack(stream.count))
                header = parse_header(connection.read(HEADER.size))
                self._receive(stream, connection, header, spare)

    def _receive(
        self, stream: _Stream, connection: Connection, header: FrameHeader, spare: Bytes
    ) -> None:
        arrival = self._await_arrival(stream, connection, header)
        data, is_in_room = arrival._find_room(header, spare)
        done = 0
        size = len(data)
        while done < size:
            connection.await_bytes(size - done)
            with stream.writing:
                done += connection.read_some(
                    (spare if arrival.is_abandoned else data).data[done:size]
                )
                if done == size:
                    stream.count += 1
                    arrival._add(header.start, data, is_in_room=is_in_room)
        with self.changed:
            self._forget_if_complete(header.number, arrival)
        arrival._leave()

    def _await_arrival(
        self, stream: _Stream, connection: Connection, header: FrameHeader
    ) -> Arrival:
        number, size, start = header
        with self.changed:
            while number not in self._arrivals and size > self._room:
                if self._is_closed or stream.connection is not connection:
                    raise ConnectionAbortedError
                self.changed.wait()
            if (arrival := self._arrivals.get(number)) is None:
                arrival = self._arrivals[number] = Arrival(self, size)
                self._room -= size
            if arrival.size != size or start in arrival.received:
                raise ValueError(f"a frame at byte {start} of {size} in transfer {number}")
            return arrival
