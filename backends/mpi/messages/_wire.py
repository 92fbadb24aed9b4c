"""The wire format: a message is sent as one packet, or as a header packet and data packets.

A packet is one MPI message. The first packet begins with the length of the header, in 8 bytes. The
header is a pickle of the channel, the sequence number, the layout, and the dtype and shape of each
buffer. Up to :data:`INLINE` bytes of data follow in the same packet. Larger data are sent in
separate packets, of :data:`CUT` bytes within a node (limited by MPI's counts) and of :data:`PIECE`
bytes between nodes.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from dectool._kernels import empty
from dectool._kernels._buffer_pool import empty_message
from dectool._utils._types import Bytes
from dectool._utils._unpickling import unpickle
from dectool.communicator import Channel, Message
from dectool.communicator.arrays._arrays import Buffer, Leaf, Phantom
from dectool.communicator.arrays._packing import Layout

FIRST = 1
DATA = 2
END = 3
"""Tags of the first packet of a message, of data packets, and of a rank's last message."""
NOTE = 4
SCRIPT_ENDED = 5
"""Tags of the notes that prove a deadlock, and of a script's final step count; both are JSON."""
STOPPING = 6
"""Tag of the note that calls a rank to agree on where to stop."""
PAUSE = 7
"""Tag of the note that calls an asynchronous rank to a pause, whose number it has as JSON."""

INLINE = 64 * 1024
"""Maximum payload of the first packet [byte]."""
CUT = 1 << 30
"""Largest data packet within a node [byte]."""
PIECE = 64 * 1024
"""Largest data packet to another node [byte], which MPI sends without a handshake.

On a full-duplex link of 100 Mbit/s, a single packet of 16 MiB reaches half of the bandwidth,
because the directions alternate in MPICH's rendezvous protocol; packets of this size reach 98 %.
Persistent requests gain nothing: posting takes 0.8 us, or 0.3 us with them, out of 520 us for a
packet at 1 Gbit/s. Larger UCX segments and different spin and sleep times do not help either.
"""

ALIGNED = 64
"""Alignment of buffers in shared memory [byte]."""

_Specs = tuple[tuple[str, tuple[int, ...], int], ...]


class Header(NamedTuple):
    """The description of a message: everything except its data.

    Attributes:
        channel: The operation that the message belongs to.
        sequence: Number of the call on this channel.
        layout: The pickled layout of the value, or ``b""``.
        buffers: Dtype, shape and item size of each buffer.
        inline: Whether the data are in the first packet.
        piece: Size of the data packets that follow otherwise [byte].
        number: This message's position among all sent to that rank on the channel, if some of these
            go through shared memory; else -1.
        ticket: Where the receiver can map the sender's shared buffer, or ``None``.
    """

    channel: Channel
    sequence: int
    layout: bytes
    buffers: _Specs
    inline: bool
    piece: int
    number: int = -1
    ticket: Any = None


def encode(
    message: Message,
    channel: Channel,
    piece: int,
    number: int = -1,
    ticket: Any = None,
) -> tuple[Bytes, list[Bytes]]:
    """Return the first packet of a message, and the data packets that follow it.

    The first packet has the header, and also the data if they are small. ``piece`` is the size of
    a data packet [byte]; see :class:`Header` for ``number`` and ``ticket``.
    """
    inline = message.nbytes <= INLINE
    specs = tuple(map(_spec, message.buffers))
    layout = _layout_bytes(message.layout)
    # A plain tuple, since pickle looks up the class of a `Header` by an import at both ends.
    fields = (channel, message.sequence, layout, specs, inline, piece, number, ticket)
    header = pickle.dumps(fields, pickle.HIGHEST_PROTOCOL)
    # The header follows its length, which takes 8 bytes.
    head = np.frombuffer(len(header).to_bytes(8, "little") + header, np.uint8)
    if not inline:
        return head, [*raw(message.buffers, piece)]
    data = [as_bytes(buffer) for buffer in message.buffers if isinstance(buffer, np.ndarray)]
    return (np.concatenate([head, *data]) if data else head), []


def decode(message: Bytes) -> tuple[Header, Bytes]:
    """Return the header of a first packet, and the data in it."""
    packet = message.data
    length = int.from_bytes(packet[:8], "little")
    header = Header._make(unpickle(packet[8 : 8 + length], "communicator"))
    return header, message[8 + length :]


def empty_buffers(header: Header) -> tuple[Buffer, ...]:
    """Allocate the buffers that a header describes.

    An empty dtype stands for a meta tensor, which gets a ``Phantom``: a buffer without data.
    """
    # This packet size marks a message from another host; many of those are in flight at once.
    allocate = empty_message if header.piece == PIECE else empty
    return tuple(
        Phantom(shape, itemsize) if not dtype else allocate(shape, dtype)
        for dtype, shape, itemsize in header.buffers
    )


def fill(buffers: Sequence[Buffer], data: Bytes) -> None:
    """Copy the data of a first packet into the buffers."""
    start = 0
    for buffer in buffers:
        # Other buffers stand for meta tensors, which have no data.
        if isinstance(buffer, np.ndarray):
            flat = as_bytes(buffer)
            flat[:] = data[start : start + flat.size]
            start += flat.size


def raw(buffers: Sequence[Buffer], size: int) -> Iterator[Bytes]:
    """Yield the bytes of all buffers as views, one for each data packet."""
    for buffer in buffers:
        # Other buffers stand for meta tensors, which have no data.
        if isinstance(buffer, np.ndarray):
            flat = as_bytes(buffer)
            for start in range(0, flat.size, size):
                yield flat[start : start + size]


def as_bytes(buffer: np.ndarray[Any, Any]) -> Bytes:
    """Return a buffer as a flat array of bytes: a view, or a copy if it is not contiguous."""
    return np.ascontiguousarray(buffer).reshape(-1).view(np.uint8)


def _spec(buffer: Buffer) -> tuple[str, tuple[int, ...], int]:
    """Return dtype code, shape and item size of a buffer, for a message's header.

    A phantom, which stands for a meta tensor and has no data, has an empty code.
    """
    if isinstance(buffer, Phantom):
        return ("", buffer.shape, buffer.itemsize)
    # For the types of ml_dtypes, dtype.str is ambiguous; their name works once it is imported.
    code = buffer.dtype.name if buffer.dtype.kind == "V" else buffer.dtype.str
    return (code, buffer.shape, buffer.itemsize)


_PICKLED_LAYOUTS: dict[int, tuple[Layout, bytes]] = {}


def _layout_bytes(layout: Layout | None) -> bytes:
    """Return a pickled layout, cached by identity; ``b""`` for ``None``."""
    if layout is None:
        return b""
    cached = _PICKLED_LAYOUTS.get(id(layout))
    if cached is not None and cached[0] is layout:
        return cached[1]
    if len(_PICKLED_LAYOUTS) > 4096:
        _PICKLED_LAYOUTS.clear()
    parts = (layout.leaves, layout.structure, layout.code)
    packed = pickle.dumps(parts, pickle.HIGHEST_PROTOCOL)
    # The entry keeps the layout alive, so that its id cannot be reused.
    _PICKLED_LAYOUTS[id(layout)] = (layout, packed)
    return packed


@lru_cache(maxsize=4096)
def layout_of(packed: bytes) -> Layout | None:
    """Unpickle a layout; equal bytes return the same object."""
    if not packed:
        return None
    leaves, structure, code = unpickle(packed, "communicator")
    return Layout(tuple(Leaf(*leaf) for leaf in leaves), structure, code)


def pack_layout(layout: Layout, buffers: Sequence[Buffer]) -> bytes:
    """Describe a message in shared memory, for :func:`unpack_layout`."""
    specs = tuple(_spec(buffer) for buffer in buffers)
    return pickle.dumps((_layout_bytes(layout), specs), pickle.HIGHEST_PROTOCOL)


def unpack_layout(
    packed: bytes, memory: Any, offset: int
) -> tuple[Layout | None, tuple[Buffer, ...]]:
    """Return layout and buffers of a message in shared memory, as views.

    Each buffer starts at a multiple of :data:`ALIGNED` bytes after ``offset``.
    """
    layout, specs = _unpickle(packed)
    buffers: list[Buffer] = []
    for dtype, shape, _ in specs:
        buffer = np.ndarray(shape, dtype, memory, offset)
        # Round the size up to a multiple of ALIGNED.
        offset += -(-buffer.nbytes // ALIGNED) * ALIGNED
        buffers.append(buffer)
    return layout_of(layout), tuple(buffers)


@lru_cache(maxsize=4096)
def _unpickle(packed: bytes) -> tuple[bytes, _Specs]:
    layout, specs = unpickle(packed, "communicator")
    return layout, specs
