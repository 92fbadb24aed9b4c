"""The wire format: 4 bytes of length, a JSON header, and the bytes of each buffer, in frames.

Invariant: nothing is unpickled, and a buffer is allocated only once the frames that have arrived
are known to hold exactly its bytes.

The arrays of a large message are not in its frames, but are transfers of
:mod:`dectool.backends.bulk`, which the header lists.
"""

from __future__ import annotations

import collections
import json
import math
import operator
import sys
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from dectool._io._containers import find_named_tuple
from dectool._io._json import from_json, to_json
from dectool._kernels._buffer_pool import empty_message
from dectool.backends.bulk._streams import Description, TransferManifest
from dectool.communicator import Channel, Message
from dectool.communicator.arrays._arrays import Buffer, Leaf, Phantom
from dectool.communicator.arrays._bucket import Bucket
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._layout import BUCKET, Layout
from dectool.errors import ArgumentTypeError

PROTOCOL = 4
"""Version of this format and of the messages in it; the workers of a run must agree on it."""

FRAME = 1 << 15
"""Largest frame [byte]. ZeroMQ counts only a complete frame as a sign of life (libzmq #2709)."""

Frame = bytes | memoryview

EncodedBuffer = tuple[int | str, list[int]]
"""The dtype, or the item size of a phantom, and the shape of a buffer, as JSON."""

_LARGEST_HEADER = 1 << 26

_DEEPEST = 1000
"""Nesting of a header's JSON; Python's default recursion limit."""
_DTYPES = {np.dtype(code).str for code in "?bhilqBHILQefdgFDG"}


class MalformedError(ValueError):
    """The frames are not a message."""


class Packet(NamedTuple):
    """What one worker sends to another.

    Attributes:
        sender: Its rank, and the number of its start.
        kind: Selects the handler.
        args: JSON values for the handler.
        message: Arrays, if any.
        number: Number of the sender's earlier packets to this worker; -1 if it is never repeated.
        manifest: The transfers of the message, if it has any.
    """

    sender: tuple[int, int]
    kind: str
    args: Sequence[Any]
    message: Message | None = None
    number: int = -1
    manifest: TransferManifest | None = None


class AnnouncedMessage(Message):
    """The description of a message whose transfers have not been claimed; it has no buffers."""

    __slots__ = ("described",)

    def __init__(self, described: list[Description], layout: Layout | None, sequence: int) -> None:
        super().__init__((), layout, sequence)
        self.described = described


def encode(packet: Packet) -> list[Frame]:
    """Return the frames of a packet, which may be views of its buffers.

    The first bytes are the length of a JSON header, which the header and the bytes of the arrays
    follow. With a manifest, the arrays are sent on separate streams and only described here.
    """
    message = packet.message
    arrays = []
    description = None
    if message is not None:
        if packet.manifest is None:
            arrays = [
                _view_bytes(buffer) for buffer in message.buffers if isinstance(buffer, np.ndarray)
            ]
        layout = message.layout and _encode_layout(message.layout)
        description = [int(message.sequence), layout, [*map(describe_buffer, message.buffers)]]
    fields = [*packet.sender, packet.kind, packet.args, description, packet.number, packet.manifest]
    header = json.dumps(fields).encode()
    parts: list[Frame] = [len(header).to_bytes(4, "little") + header, *arrays]
    if sum(map(len, parts)) <= FRAME:
        return [b"".join(parts)]
    return [part[at : at + FRAME] for part in parts for at in range(0, len(part), FRAME)]


def decode(frames: Sequence[Frame]) -> Packet:
    """Invert :func:`encode`, for any division into frames.

    The message of a packet with a manifest is :class:`AnnouncedMessage`.

    Raises:
        MalformedError: The frames are not a message.
    """
    try:
        return _decode(_FrameReader(frames))
    except (ValueError, TypeError, LookupError, AttributeError, ArithmeticError) as error:
        raise MalformedError(f"{type(error).__name__}: {error}"[:200]) from None
    except RecursionError:
        raise MalformedError("the header is nested too deeply") from None


def _check_depth(header: bytearray) -> bytearray:
    """Return a header unless it is nested too deeply; Python would parse megabytes of it.

    The depth is the running count of opening minus closing brackets. A header of at most
    ``_DEEPEST`` bytes cannot exceed the limit.
    """
    if len(header) > _DEEPEST:
        text = np.frombuffer(header, np.uint8) | 0x20  # which turns square brackets into braces
        depth_changes = (text == ord("{")).view(np.int8) - (text == ord("}")).view(np.int8)
        # 16 bits suffice, since the sum exceeds the limit before it wraps around.
        if np.cumsum(depth_changes, dtype=np.int16).max() > _DEEPEST:
            raise RecursionError
    return header


def _decode(reader: _FrameReader) -> Packet:
    """Read and validate a packet; any error means that it is malformed."""
    length = int.from_bytes(reader.read(4), "little")
    if length > _LARGEST_HEADER:
        raise ValueError(f"a header of {length} bytes")
    rank, start, kind, args, description, number, encoded_manifest = json.loads(
        _check_depth(reader.read(length))
    )
    sequence, layout, specs = description or (0, None, [])
    if [*map(type, (rank, start, kind, args, sequence, number))] != [int, int, str, list, int, int]:
        raise TypeError("a field of the header has another type")
    shapes_and_dtypes = [*map(parse_buffer, specs)]
    parsed_layout = None if layout is None else _decode_layout(layout)
    # The arrays of a large message arrive separately, in the transfers that the manifest lists.
    if encoded_manifest is not None:
        numbers = [*map(operator.index, encoded_manifest[0])]
        manifest = TransferManifest(numbers, is_streamed=bool(encoded_manifest[1]))
        return Packet(
            (rank, start),
            kind,
            args,
            AnnouncedMessage(shapes_and_dtypes, parsed_layout, sequence),
            number,
            manifest,
        )
    # Check the size before allocating. A phantom has an item size as its dtype, and no bytes.
    size = sum(
        math.prod(shape) * dtype.itemsize
        for shape, dtype in shapes_and_dtypes
        if isinstance(dtype, np.dtype)
    )
    if size != reader.left:
        raise ValueError(f"the header announces {size} bytes, and {reader.left} follow")
    buffers = tuple(
        Phantom(shape, dtype)
        if isinstance(dtype, int)
        else reader.fill(empty_message(shape, dtype))
        for shape, dtype in shapes_and_dtypes
    )
    message = Message(buffers, parsed_layout, sequence) if description else None
    return Packet((rank, start), kind, args, message, number)


class _FrameReader:
    """Frames as one stream of bytes."""

    def __init__(self, frames: Sequence[Frame]) -> None:
        self._frames = collections.deque(memoryview(frame) for frame in frames)
        self.left = sum(map(len, self._frames))

    def read(self, size: int) -> bytearray:
        """Return the next ``size`` bytes; the size comes from a peer, so it is checked first."""
        if size > self.left:
            raise ValueError(f"{size} bytes are announced, and {self.left} follow")
        self._copy_into(memoryview(data := bytearray(size)))
        return data

    def fill(self, array: NDArray[np.generic]) -> NDArray[np.generic]:
        self._copy_into(_view_bytes(array))
        return array

    def _copy_into(self, target: memoryview) -> None:
        """Fill a buffer with the next bytes, across the borders of frames."""
        self.left -= len(target)
        while target:
            frame = self._frames.popleft()
            count = min(len(frame), len(target))
            target[:count] = frame[:count]
            target = target[count:]
            if count < len(frame):
                self._frames.appendleft(frame[count:])


def _view_bytes(array: NDArray[np.generic]) -> memoryview:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def describe_buffer(buffer: Buffer) -> EncodedBuffer:
    """Return what a header says of a buffer.

    That is its dtype and its shape. A ``Phantom`` has no data, and its item size replaces the
    dtype.
    """
    shape = [*map(int, buffer.shape)]
    if isinstance(buffer, Phantom):
        return int(buffer.itemsize), shape
    # The codes of the types in ml_dtypes are ambiguous.
    return buffer.dtype.str if buffer.dtype.str in _DTYPES else buffer.dtype.name, shape


def parse_buffer(described: Any) -> Description:
    """Return the shape, and the dtype or the item size, from :func:`describe_buffer`."""
    code, shape = described
    return _check_shape(shape), code if type(code) is int else _parse_dtype(code)


def _parse_dtype(code: str) -> np.dtype[np.generic]:
    """Return a numeric dtype; bytes from the wire must never become pointers to objects."""
    if code in _DTYPES:
        return np.dtype(code)
    # Any other code must name a type of ml_dtypes, such as bfloat16. The module is not imported for
    # a packet, and a `KeyError` marks the packet as malformed.
    kind = vars(sys.modules["ml_dtypes"])[code]
    if not (isinstance(kind, type) and issubclass(kind, np.generic)):
        raise TypeError(f"dtype {code!r}")
    return np.dtype(kind)


def _check_shape(shape: object) -> tuple[int, ...]:
    """Return a list of sizes as a tuple; raise ``ValueError`` unless it is a valid shape."""
    if type(shape) is list:  # the size of a phantom may be a NumPy integer
        shape = [int(n) if isinstance(n, np.integer) else n for n in shape]
    if type(shape) is not list or not all(type(n) is int and 0 <= n < 1 << 62 for n in shape):
        raise ValueError(f"shape {shape!r}")
    return tuple(shape)


# -- layouts -------------------------------------------------------------------------------------


def check_layout(layout: Layout | None) -> None:
    """Raise the ``ArgumentTypeError`` of :func:`encode` for a layout that cannot be sent."""
    if layout is not None:
        _encode_layout(layout)


@lru_cache(maxsize=1024)
def _encode_layout(layout: Layout) -> str:
    return json.dumps(_describe_layout(layout))


@lru_cache(maxsize=1024)
def _decode_layout(text: str) -> Layout:
    return _build_layout(json.loads(text))


def _describe_layout(layout: Layout) -> object:
    leaves = tuple(map(tuple, layout.leaves))  # shorter than with the name of their class
    return to_json((leaves, layout.structure, layout.code), _describe_container)


def _build_layout(described: Any) -> Layout:
    """Invert :func:`_describe_layout`, with a check of every shape."""
    # `leaves` describes the arrays, `structure` their nesting, and `code` their compression.
    leaves, structure, code = from_json(described, _build_container)
    leaves = tuple(Leaf(origin, dtype, _check_shape([*shape])) for origin, dtype, shape in leaves)
    # The structure of a bucket is this marker, followed by alignments [byte].
    if structure is not None and structure[0] == BUCKET:
        _check_shape([*structure[1:]])
    return Layout(leaves, structure, code)


def _describe_container(kind: object) -> list[object]:
    """Return as JSON a part of a layout's structure that JSON cannot represent itself.

    That is the type of a container, or a ``Buckets`` object, of which only the shapes and layouts
    are sent. Subclasses other than named tuples become their built-in base. Anything else is a dict
    key that could only be pickled, and raises ``ArgumentTypeError``.
    """
    if isinstance(kind, Buckets):
        each = [
            [bucket._buffer.itemsize, bucket._buffer.shape, _describe_layout(bucket.layout)]
            for bucket in kind
        ]
        about = kind._structure, kind.bucket_bytes, [bucket.indices for bucket in kind]
        return ["buckets", to_json(about, _describe_container), each]
    if not (isinstance(kind, type) and issubclass(kind, (dict, list, tuple))):
        raise ArgumentTypeError(
            f"backend 'elastic' cannot send a dict with the key {kind!r}, since it pickles "
            "nothing; use strings, numbers or tuples of them as keys"
        )
    if hasattr(kind, "_fields"):
        return ["namedtuple", kind.__module__, kind.__name__, kind._fields]
    return [next(base.__name__ for base in (dict, list, tuple) if issubclass(kind, base))]


def _build_container(described: Any) -> object:
    """Return the container type, or the ``Buckets``, that :func:`_describe_container` described."""
    match described:
        case ["buckets", about, each]:
            # Bypass the constructor, since there are no arrays: each bucket gets a shape without
            # data.
            buckets = object.__new__(Buckets)
            buckets._structure, buckets.bucket_bytes, indices = from_json(about, _build_container)
            buckets._buckets = [
                Bucket(
                    Phantom(_check_shape(shape), itemsize), _build_layout(layout), bucket_indices
                )
                for (itemsize, shape, layout), bucket_indices in zip(each, indices, strict=True)
            ]
            return buckets
        case ["namedtuple", module, name, fields]:
            return find_named_tuple(module, name, tuple(fields))
    return {"dict": dict, "list": list, "tuple": tuple}[described[0]]


# -- channels ------------------------------------------------------------------------------------


def _describe_part(part: object) -> object:
    return part.item() if isinstance(part, np.generic) else repr(part)


encode_channel = json.JSONEncoder(default=_describe_part, separators=(",", ":")).encode
"""Return the text by which a channel is matched."""


def decode_channel(text: str) -> Channel:
    """Return a channel of plain values that has this text."""

    def freeze(value: object) -> object:
        return tuple(map(freeze, value)) if isinstance(value, list) else value

    return cast(Channel, freeze(json.loads(text)))
