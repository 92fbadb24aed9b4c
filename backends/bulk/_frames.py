"""The format of a stream.

A frame is a header and the next :data:`FRAME` bytes of a transfer, or its last. No field states the
length of a frame, so none can be larger. In the other direction travels the number of frames that
have been received on the stream: after the handshake, and after each frame.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

FRAME = 1 << 20
"""Size of a frame [byte]: a multiple of any item size, and small enough to stay in the cache."""

HEADER = struct.Struct("<QQQ")
COUNT = struct.Struct("<Q")

MOST_STREAMS = 64


class FrameHeader(NamedTuple):
    """Where a frame belongs.

    Attributes:
        number: Tells its transfer from the sender's others to the same peer.
        size: Size of that transfer [byte].
        start: Position of the frame in it [byte].
    """

    number: int
    size: int
    start: int

    @property
    def stop(self) -> int:
        """Position of the frame's end [byte]."""
        return min(self.start + FRAME, self.size)


def parse_header(data: bytes | bytearray) -> FrameHeader:
    """Return the fields of a header.

    Raises:
        ValueError: The frame is not one of its transfer.
    """
    header = FrameHeader(*HEADER.unpack(data))
    if header.start % FRAME or header.start >= header.size:
        raise ValueError(f"a frame at byte {header.start} of {header.size}")
    return header


def count_frames(size: int) -> int:
    """Return the number of frames of a transfer of ``size`` bytes."""
    return -(-size // FRAME)
