"""The transfers to one peer.

Frames wait in one queue, from which each stream takes the next when its socket has room. A stream
keeps a frame until the peer has counted it. After a reset it connects again, and continues from the
peer's count, so each frame arrives exactly once.

A frame refers to the caller's memory. Its lock is held while a socket reads that, and never while
a thread sleeps, so that :meth:`OutgoingTransfer.detach` can replace the memory at any time.
"""

from __future__ import annotations

import itertools
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import final

import numpy as np

from dectool._kernels._buffer_pool import clear_message_cache, empty_message
from dectool.backends.bulk._connection import Address, Connection, dial, inherited
from dectool.backends.bulk._frames import COUNT, FRAME, HEADER, FrameHeader, count_frames
from dectool.backends.bulk._listener import Listener, start_thread
from dectool.communicator.arrays._joined import Joined

_DISTANT = 2e-3
"""Round trip [s] from which one stream cannot fill a fast link with default kernel settings."""

_SLOW = 0.03
_STEADY = 4
"""Time per frame [s] from which losses or a limit per flow may be what holds a stream, and the
frames for which that must last; more streams only cost time if the peer is busy."""

_WIDE_STREAMS = 4


class Transfer:
    """An array in flight; subclasses call :meth:`_finish` once."""

    def __init__(self) -> None:
        self.is_done = False
        self._callbacks: list[Callable[[], None]] = []

    def call_when_done(self, callback: Callable[[], None]) -> None:
        """Call a function now if the transfer is done, and else later from any thread."""
        self._callbacks.append(callback)
        if self.is_done:
            self._finish()

    def _finish(self) -> None:
        """Mark the transfer as done, and run each callback once, even if two threads call this."""
        self.is_done = True
        while self._callbacks:
            try:
                callback = self._callbacks.pop()
            except IndexError:  # the other thread was first
                return
            callback()


@final
@dataclass(eq=False, repr=False, slots=True)
class _QueuedFrame:
    """The header and data of a frame, as views; it is sent once the kernel has all of it."""

    transfer: OutgoingTransfer
    # The header, and then the data; empty after the acknowledgment.
    views: list[memoryview]
    # Guards `views`, which `detach` may replace by a copy while a stream sends them.
    lock: threading.Lock = field(default_factory=threading.Lock)
    # Whether the frame has been counted toward completing its transfer.
    is_sent: bool = False


@final
class OutgoingTransfer(Transfer):
    """An array that is being sent.

    It is done when the peer has all frames or, if that takes a long round trip, when the kernel
    has. Its memory must not change until :meth:`detach`, which copies little or nothing by then.

    Attributes:
        number: By which the peer claims it.
        size: Its size [byte].
    """

    def __init__(self, sender: Sender, number: int, source: Joined) -> None:
        """Prepare to send ``source`` in frames; the peer knows the transfer by ``number``."""
        super().__init__()
        self.number = number
        self._sender = sender
        # None once all frames are queued, or the transfer is canceled.
        self._source: Joined | None = source
        self.size = source.nbytes
        # The number of bytes that have been queued for sending.
        self._released = 0
        self._unsent_frames = count_frames(source.nbytes)
        # An ordered set of the released frames that the peer has not acknowledged.
        self._frames: dict[_QueuedFrame, None] = {}

    @property
    def is_released(self) -> bool:
        """Whether all frames have been released."""
        return self._source is None

    @property
    def is_distant(self) -> bool:
        """Whether a round trip to its peer takes long."""
        return self._sender.is_distant

    def release(self, stop: int | None = None) -> None:
        """Queue for sending the frames that lie within the first ``stop`` bytes; default: all.

        Frames that were queued by an earlier call are skipped. They refer to the source array
        without a copy. A collective calls this repeatedly, as more of the array becomes valid.
        """
        size = self.size
        stop = self.size if stop is None else stop
        with self._sender.lock:
            while self._source is not None and min(self._released + FRAME, size) <= stop:
                header = FrameHeader(self.number, size, self._released)
                self._released = header.stop
                views = self._source.view_bytes(header.start, header.stop)
                frame = _QueuedFrame(self, [memoryview(HEADER.pack(*header)), *views])
                if not self._sender.is_closed:
                    self._frames[frame] = None
                    self._sender.enqueue(frame)
                if self._released == size:  # a pool reuses memory that nothing refers to
                    self._source = None

    def cancel(self) -> None:
        """Drop the frames that no stream has taken, so that the peer never has all."""
        if self.is_done:
            return
        with self._sender.lock:
            self._source = None
            queue = self._sender.queue
            for frame in [queued for queued in queue if queued.transfer is self]:
                queue.remove(frame)
                del self._frames[frame]
        self._finish()

    def detach(self) -> None:
        """Copy the frames that the peer may still need, so that the caller's memory is free."""
        with self._sender.lock:
            frames = [*self._frames]
        for frame in frames:
            with frame.lock:
                # A frame that the peer has acknowledged has no views left.
                if frame.views:
                    header, *views = frame.views
                    copy = empty_message((sum(map(len, views)),), np.uint8)
                    frame.views = [header, np.concatenate(views, out=copy).data]

    def _mark_sent(self, frame: _QueuedFrame, *, is_counted: bool) -> None:
        """Note that a frame has been written to the socket or, with ``is_counted``, acknowledged.

        It may be called for both events, or again after a reconnection; only the first call counts
        toward completing the transfer. The frame's data are kept until the acknowledgment, since
        they may have to be sent again.
        """
        with self._sender.lock:
            # Only a frame's first call lowers the count, and only such a call can be the last.
            self._unsent_frames -= not frame.is_sent
            is_last = not (self._unsent_frames or frame.is_sent)
            frame.is_sent = True
            if is_counted:
                del self._frames[frame]
        if is_counted:
            with frame.lock:
                frame.views = []
        if is_last:
            self._finish()


@final
class Sender:
    """The streams to one peer, which are opened when they are first needed.

    Args:
        own: The listener of this process, whose name the peer knows it by.
        address: The peer's listener.
        streams: Their number; default: one, and several if the peer is distant or slow.
        on_failure: Called with the error after each failed attempt to connect, once they have
            failed for the listener's ``patience``. The attempts go on until :meth:`close`.
    """

    def __init__(
        self,
        own: Listener,
        address: Address,
        streams: int | None,
        on_failure: Callable[[OSError], None] = lambda error: None,
    ) -> None:
        """Create the sending end of the link to the peer at ``address``; nothing connects yet.

        ``own`` is this process's listener, which has its name and credentials. ``streams`` is the
        number of parallel connections, or ``None`` to add some if the peer is distant or slow.
        """
        self.own = own
        self.address = address
        self.on_failure = on_failure
        self._requested_streams = streams
        self._max_streams = streams or 1
        self.lock = threading.Lock()
        # The frames that no stream has taken yet.
        self.queue = deque[_QueuedFrame]()
        self.is_closed = False
        # Whether the round trip is so long that transfers do not wait for acknowledgments.
        self.is_distant = False
        # Numbers the transfers.
        self._numbers = itertools.count()
        self._streams: list[_OutgoingStream] = []

    def begin(self, source: Joined) -> OutgoingTransfer:
        """Return the transfer of an array that is not empty; none of it is released yet."""
        return OutgoingTransfer(self, next(self._numbers), source)

    def enqueue(self, frame: _QueuedFrame) -> None:
        """Hand a frame to the streams; the caller holds the lock."""
        self.queue.append(frame)
        self._wake_or_open_stream()

    def _wake_or_open_stream(self) -> None:
        """Wake a stream, or open one; the caller holds the lock."""
        if (
            idle := next((stream for stream in self._streams if stream.is_asleep), None)
        ) is not None:
            idle.wake()
        elif len(self._streams) < self._max_streams and not self.is_closed:
            self._streams.append(_OutgoingStream(self, len(self._streams)))

    def widen(self) -> None:
        """Use several streams from now on, unless their number was given.

        It is called when the peer turns out to be distant or slow, where one TCP connection may not
        fill the link. A Unix socket, which has no port, keeps its one stream.
        """
        if (
            self._requested_streams is None
            and self._max_streams == 1
            and self.address.port is not None
        ):
            with self.lock:
                self._max_streams = _WIDE_STREAMS
                for _ in range(min(len(self.queue), _WIDE_STREAMS)):
                    self._wake_or_open_stream()

    def close(self) -> None:
        """End the streams, and drop all frames; their transfers are never done."""
        with self.lock:
            self.is_closed = True
            _discard(self.queue)
            for stream in self._streams:
                stream.interrupt()


@final
class _OutgoingStream:
    """A thread with one connection at a time.

    Attributes:
        unconfirmed: The frames that it has taken, and that the peer has not counted.
        counted: Those that the peer has.
        is_asleep: Whether it waits for the queue.
    """

    def __init__(self, sender: Sender, index: int) -> None:
        """Start the thread of stream ``index``, which sends frames from the sender's queue."""
        self._sender = sender
        self._index = index
        # The frames taken but not acknowledged, which are sent again after a reconnection.
        self.unconfirmed = deque[_QueuedFrame]()
        # Whether the thread waits for a frame, and must be woken through `_wake_write`.
        self.is_asleep = False
        self._connection: Connection | None = None
        # The total number of frames that the peer has acknowledged.
        self.counted = 0
        # The bytes of an acknowledgment that has arrived only in part.
        self._unparsed_counts = bytearray()
        # A score that rises with slow writes and falls with fast ones; if high, streams are added.
        self._slow_frames = 0.0
        self._read_buffer = memoryview(bytearray(64 * COUNT.size))
        self._wake_read, self._wake_write = socket.socketpair()
        # A forked child closes its copies of the sockets in this set.
        inherited.update((self._wake_read, self._wake_write))
        start_thread("sender", self._run)

    def wake(self) -> None:
        """End its sleep; the caller holds the sender's lock."""
        self.is_asleep = False
        self._wake_write.send(b"\0")

    def interrupt(self) -> None:
        """Make it notice that the sender is closed; the caller holds the sender's lock."""
        if self.is_asleep:
            self.wake()
        if self._connection is not None:
            self._connection.interrupt()

    def _run(self) -> None:
        """Send frames until the sender is closed; reconnect with back-off after each error.

        This is the stream's thread. It connects only when it has a frame to send. Once attempts to
        connect have failed for ``patience`` seconds, each failure is reported to ``on_failure``.
        """
        sender = self._sender
        failing_since = None
        pause = 0.0
        while not sender.is_closed:
            # Unacknowledged frames are sent again first. Without any frame, sleep until woken.
            if not self.unconfirmed and self._take() is None:
                self._wake_read.recv(1)
                continue
            began = time.monotonic()
            is_connected = False
            try:
                connection = self._connect()
                failing_since = None
                pause = 0.0
                is_connected = True
                self._serve(connection)
            except OSError as error:
                # A connection that breaks is simply opened again; only failures to connect count.
                if not is_connected:
                    failing_since = began if failing_since is None else failing_since
                    if time.monotonic() - failing_since >= sender.own.patience:
                        sender.on_failure(error)
            with sender.lock:
                old_connection = self._connection
                self._connection = None
                # A stream without a connection must not count as idle, or new frames would wait
                # for it instead of waking another.
                if self.is_asleep:
                    self.wake()
            if old_connection is not None:
                old_connection.close()
            time.sleep(pause := min(2 * pause + 0.005, 0.5))
        with sender.lock:
            self.is_asleep = False
            _discard(self.unconfirmed)
            self._wake_read.close()
            self._wake_write.close()

    def _connect(self) -> Connection:
        """Open and authenticate a connection, and confirm the frames that the peer already has."""
        sender = self._sender
        own = self._sender.own
        # The dial takes at most 3 s, since the caller retries. `patience` is the time [s] after
        # which unacknowledged data end the connection.
        connection = dial(sender.address, min(own.patience, 3.0), own.patience)
        with sender.lock:
            self._connection = connection
            # If `close` ran during the dial, it has missed this connection.
            if sender.is_closed:
                connection.interrupt()
        # On a link with a long round trip, one TCP connection cannot use all the bandwidth.
        if connection.round_trip > _DISTANT:
            sender.is_distant = True
            sender.widen()
        # The handshake has no time limit, since the peer's program may hold the GIL for long.
        hello = {"service": "stream", "from": own.name, "index": self._index}
        connection.greet(own.credentials, sender.address.name, hello)
        # Drop any partial acknowledgment of the old connection. The peer begins with its total of
        # received frames, and those need not be sent again.
        self._unparsed_counts.clear()
        self._confirm(*COUNT.unpack(connection.read(COUNT.size)))
        return connection

    def _take(self) -> _QueuedFrame | None:
        """Move the next frame from the sender's queue to ``unconfirmed``, and return it.

        Returns ``None`` if the queue is empty or the sender is closed. The caller then sleeps on
        its wake-up socket. With an empty queue, ``is_asleep`` is set so that the next frame wakes
        it.
        """
        with self._sender.lock:
            if self._sender.is_closed:
                # Nobody else will wake the caller, so it wakes itself.
                if not self.is_asleep:
                    self._wake_write.send(b"\0")
                return None
            self.is_asleep = not self._sender.queue
            if self.is_asleep:
                return None
            self.unconfirmed.append(frame := self._sender.queue.popleft())
            return frame

    def _serve(self, connection: Connection) -> None:
        """Send frames on a new connection, until it fails or the sender is closed.

        It first resends the frames that the peer has not acknowledged. The peer acknowledges by
        sending the total number of frames that it has received on this stream.
        """
        for repeated in [*self.unconfirmed]:
            self._write(connection, repeated)
        while not self._sender.is_closed:
            if (frame := self._take()) is not None:
                self._write(connection, frame)
            else:
                # Sleep until an acknowledgment arrives or a frame is queued.
                connection.await_bytes(1, self._wake_read)
                with suppress(BlockingIOError):
                    self._wake_read.recv(64, socket.MSG_DONTWAIT)
            self._unparsed_counts += self._read_buffer[: connection.read_some(self._read_buffer)]
            # Counts are cumulative, so only the latest complete one matters.
            if complete := len(self._unparsed_counts) // COUNT.size * COUNT.size:
                self._confirm(*COUNT.unpack_from(self._unparsed_counts, complete - COUNT.size))
                del self._unparsed_counts[:complete]

    def _write(self, connection: Connection, frame: _QueuedFrame) -> None:
        """Send one frame; ask for more streams if frames keep taking long."""
        began = time.monotonic()
        sent_bytes = 0
        while True:
            # The lock is not held while waiting, so that `detach` can replace the views by a copy.
            with frame.lock:
                sent_bytes += connection.write_some(_skip(frame.views, sent_bytes))
                if sent_bytes == sum(map(len, frame.views)):
                    break
            connection.await_writable()
        # With a long round trip, the transfer completes without waiting for acknowledgments.
        if self._sender.is_distant:
            frame.transfer._mark_sent(frame, is_counted=False)
        # The kernel takes frames in bursts, so a fast one does not end a slow period at once.
        self._slow_frames = (
            self._slow_frames + 1
            if time.monotonic() - began > _SLOW
            else max(self._slow_frames - 0.5, 0)
        )
        if self._slow_frames >= _STEADY:
            self._sender.widen()

    def _confirm(self, count: int) -> None:
        """Release the frames up to ``count``, the total that the peer has got on this stream."""
        if not 0 <= count - self.counted <= len(self.unconfirmed):
            raise ConnectionError(f"the peer has counted {count} frames after {self.counted}")
        while self.counted < count:
            self.counted += 1
            with self._sender.lock:
                frame = self.unconfirmed.popleft()
            frame.transfer._mark_sent(frame, is_counted=True)


def _discard(frames: deque[_QueuedFrame]) -> None:
    """Free the frames that a lost peer has not received; the caller holds the sender's lock."""
    if frames:
        clear_message_cache()  # it has grown with this backlog
    # A frame and its transfer refer to each other, which would keep both until a collection.
    for frame in frames:
        del frame.transfer._frames[frame]
    frames.clear()


def _skip(views: Sequence[memoryview], size: int) -> list[memoryview]:
    """Return the views without their first ``size`` bytes."""
    for k, view in enumerate(views):
        if size < len(view):
            return [view[size:], *views[k + 1 :]]
        size -= len(view)
    return []
