"""The frame parser returns what was encoded, and refuses all else before it allocates."""

from __future__ import annotations

import collections
import json
import tracemalloc

import numpy as np
import pytest
from hypothesis import given, strategies as st
from hypothesis.extra import numpy as arrays

from dectool import fusion
from dectool.backends.elastic._wire import FRAME, MalformedError, Packet, decode, encode
from dectool.communicator import Message
from dectool.communicator.arrays._packing import pack, unpack
from dectool.errors import ArgumentTypeError

Point = collections.namedtuple("Point", "x y")

LEAVES = arrays.arrays(
    st.sampled_from(["f2", "f4", "f8", "c8", "i1", "u8", "?"]),
    arrays.array_shapes(min_dims=0, min_side=0, max_side=3),
)
KEYS = st.text(max_size=2) | st.integers() | st.tuples(st.integers(), st.binary(max_size=2))
TREES = st.recursive(
    LEAVES,
    lambda inner: (
        st.lists(inner, min_size=1, max_size=3)
        | st.builds(Point, inner, inner)
        | st.dictionaries(KEYS, inner, min_size=1, max_size=3)
    ),
    max_leaves=5,
)


def encode_value(value):
    return b"".join(encode(Packet((1, 2), "data", ["key"], Message(*pack(value), 7))))


def describe(value):
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, value.tobytes()
    if isinstance(value, dict):
        return [(key, describe(one)) for key, one in value.items()]
    return type(value), [*map(describe, value)]


def with_header(*fields, data=b""):
    header = json.dumps([*fields, 0, None]).encode()
    return [len(header).to_bytes(4, "little") + header + data]


@pytest.mark.slow
@given(TREES, st.lists(st.integers(0, 400), max_size=4))
def test_any_division_into_frames_returns_the_value(value, cuts):
    data, cuts = encode_value(value), sorted(cuts)
    packet = decode([data[a:b] for a, b in zip([0, *cuts], [*cuts, None], strict=True)])
    assert (*packet[:3], packet.message.sequence) == ((1, 2), "data", ["key"], 7)
    assert packet.message.layout.signature == pack(value)[1].signature
    assert describe(unpack(packet.message.buffers, packet.message.layout)) == describe(value)


@pytest.mark.slow
@given(TREES, st.data())
def test_damaged_frames_are_refused_or_hold_no_more_than_was_sent(value, draw):
    data = bytearray(encode_value(value))
    for _ in range(draw.draw(st.integers(1, 3))):
        start = draw.draw(st.integers(0, len(data)))
        junk = st.binary(max_size=3) | st.sampled_from([b"9", b"-", b"null", b"[", b"1e999", b"O"])
        data[start : start + draw.draw(st.integers(0, 3))] = draw.draw(junk)
    try:
        message = decode([bytes(data)]).message
    except MalformedError:
        return
    buffers = [one for one in message.buffers if isinstance(one, np.ndarray)] if message else []
    assert sum(one.nbytes for one in buffers) <= len(data)
    assert not any(one.dtype.hasobject for one in buffers)


@given(st.lists(st.binary(max_size=40), max_size=3))
def test_random_bytes_are_refused(frames):
    with pytest.raises(MalformedError):
        decode(frames)


@pytest.mark.parametrize(
    "frames",
    [
        [b"\xff\xff\xff\x03"],
        with_header(0, 0, "data", [], [0, None, [["<f8", [1 << 27]]]], data=b"12345678"),
        with_header(0, 0, "data", [], [0, None, [["<f8", [1 << 27]], ["<f8", [-(1 << 27)]]]]),
        with_header(0, 0, "data", [], [0, None, [["|O", [1]]]], data=b"12345678"),
        with_header(0, 0, "data", [], [0, '{"other": ["os", "system"]}', []]),
        with_header(0, 0, "data", [], None, data=b"extra"),
        [(10**5).to_bytes(4, "little") + b"[" * 10**5],
    ],
    ids=["header", "buffer", "negative", "objects", "code", "trailing", "nesting"],
)
def test_announced_sizes_and_types_are_checked_before_allocation(frames):
    tracemalloc.start()
    try:
        with pytest.raises(MalformedError):
            decode(frames)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_large_buffers_and_buckets_travel_in_small_frames():
    buckets = fusion.Buckets({"w": np.arange(50_000.0), "b": np.ones(3)}, bucket_bytes=1024)
    frames = encode(Packet((0, 0), "data", [], Message(*pack([buckets]))))
    assert max(map(len, frames)) == FRAME
    message = decode(frames).message
    (received,) = unpack(message.buffers, message.layout)
    assert describe(received.views) == describe(buckets.views)


def test_a_key_that_would_need_pickle_is_refused_by_name():
    with pytest.raises(ArgumentTypeError, match=r"key range\(0, 1\).*strings, numbers"):
        encode_value({range(1): np.ones(1)})
