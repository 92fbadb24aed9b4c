"""Packets and frames: the formats used in the pipes between the ranks and the driver.

All ranks and guards share the standard error of ``mpiexec``, and write *packets* to it: chunks of a
stream, prefixed with the rank and the stream number. A packet has PIPE_BUF bytes, which divides the
launchers' read size (64 KiB or 4 KiB), so packets are never split. It ends with a newline, because
Open MPI buffers incomplete lines. Binary streams carry *frames*: a kind and a payload.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import NamedTuple

OUT, ERR, REPORT, STACK, GUARD = range(5)
"""The streams of a rank: stdout, stderr, frames, stack traces, and its guard's frames."""

CHUNK = 1 << 16
"""Largest single read or write [byte]."""

_WIDE = 1 << 20
_NARROW = 1 << 13
"""Assumed pipe capacity if the system does not report it [byte].

Linux limits pipes to this size for a user who has many of them.
"""

_PACKET = select.PIPE_BUF
_MAGIC = b"\0dectool"
_HEADER = struct.Struct("<8sIHH")
_PAYLOAD = _PACKET - _HEADER.size - 1
_FRAME = struct.Struct("<8sQ")
# Linux splits a write only between pages, and so between packets.
_AT_ONCE = CHUNK if sys.platform == "linux" else _PACKET


class Frame(NamedTuple):
    """One message of a binary stream."""

    kind: str
    content: bytes


def packets(rank: int, stream: int, data: bytes) -> bytes:
    """Encode a chunk of a rank's output stream as packets for the pipe that all ranks share.

    Each packet is padded to ``PIPE_BUF`` bytes, so that no write or launcher's read splits it, and
    ends with a newline, because Open MPI buffers incomplete lines.
    """
    pieces = (data[at : at + _PAYLOAD] for at in range(0, len(data), _PAYLOAD))
    return b"".join(
        (_HEADER.pack(_MAGIC, rank, stream, len(piece)) + piece).ljust(_PACKET - 1, b"\0") + b"\n"
        for piece in pieces
    )


class PacketParser:
    """Parses the output of ``mpiexec`` into packets; keeps all other text in ``other``.

    Example:
        >>> parser = PacketParser()
        >>> list(parser.feed(b"A banner." + packets(3, OUT, b"hello") + b"That is"))
        [(3, 0, b'hello')]
        >>> bytes(parser.other)
        b'A banner.That is'
    """

    def __init__(self) -> None:
        self._rest = b""
        self.other = bytearray()

    def feed(self, data: bytes) -> Iterator[tuple[int, int, bytes]]:
        """Parse further output; yield rank, stream and content of each packet.

        Text of the launcher between packets goes to ``other``. An incomplete packet is kept for the
        next call.
        """
        data = self._rest + data
        position = 0
        while position < len(data):
            # The data may end in the middle of the magic bytes, so a prefix of them also matches.
            if not data.startswith(_MAGIC[: len(data) - position], position):
                start = data.find(_MAGIC[:1], position + 1)
                end = len(data) if start < 0 else start
                self.other += data[position:end]
                position = end
            elif len(data) - position < _PACKET:
                break
            else:
                _, rank, stream, size = _HEADER.unpack_from(data, position)
                begin = position + _HEADER.size
                yield rank, stream, data[begin : begin + size]
                position += _PACKET
        self._rest = data[position:]


def encode_frame(kind: str, content: bytes = b"") -> bytes:
    """Encode a frame."""
    return _FRAME.pack(kind.encode(), len(content)) + content


class FrameParser:
    """Parses a stream into frames.

    Example:
        >>> parser = FrameParser()
        >>> list(parser.feed(encode_frame("a", b"12") + encode_frame("b")[:9]))
        [Frame(kind='a', content=b'12')]
        >>> list(parser.feed(encode_frame("b")[9:]))
        [Frame(kind='b', content=b'')]
    """

    def __init__(self) -> None:
        self._data = bytearray()

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Parse the next chunk of the stream; yield each complete frame."""
        self._data += data
        while len(self._data) >= _FRAME.size:
            kind, size = _FRAME.unpack_from(self._data)
            end = _FRAME.size + size
            if len(self._data) < end:
                return
            with memoryview(self._data) as view:  # a slice of the bytearray would copy twice
                frame = Frame(kind.rstrip(b"\0").decode(), bytes(view[_FRAME.size : end]))
            del self._data[:end]
            yield frame


def ready(
    readable: Collection[int], writable: Collection[int], seconds: float | None
) -> tuple[set[int], set[int]]:
    """Wait until a pipe can be read or written, or its other end is closed.

    Returns:
        The readable pipes, including those at EOF, and the writable ones, including those whose
        read end is closed.
    """
    poll = select.poll()
    for pipe in readable:
        poll.register(pipe, select.POLLIN)
    for pipe in writable:
        poll.register(pipe, select.POLLOUT)
    signaled = {pipe for pipe, _ in poll.poll(None if seconds is None else 1000.0 * seconds)}
    return signaled & set(readable), signaled & set(writable)


def write_some(pipe: int, data: bytearray) -> None:
    """Write without blocking, and remove what was written from ``data``."""
    with memoryview(data) as view:
        try:
            written = os.write(pipe, view[:_AT_ONCE])
        except BlockingIOError:
            return
    del data[:written]


def write_all(pipe: int, data: bytes) -> None:
    """Write all of ``data``, blocking while the pipe is full."""
    left = memoryview(data)
    while left:
        left = left[os.write(pipe, left) :]


def widen(pipe: int) -> int:
    """Enlarge a pipe if the system allows it; return its capacity [byte]."""
    if sys.platform == "linux":
        with suppress(OSError):
            return fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, _WIDE)
        with suppress(OSError):
            return fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)
    return _NARROW


def read_some(pipe: int) -> bytes | None:
    """Read without blocking; return ``b""`` at EOF, and ``None`` if no data is available."""
    try:
        return os.read(pipe, CHUNK)
    except BlockingIOError:
        return None
