"""Streams deliver each byte once, to those who know the secret, whatever their connections do."""

from __future__ import annotations

import contextlib
import gc
import os
import select
import socket
import threading
import time
import tracemalloc

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from dectool._kernels._buffer_pool import clear_message_cache
from dectool.backends.bulk._connection import Address, AuthenticationError, dial
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._frames import COUNT, FRAME, HEADER, parse_header
from dectool.backends.bulk._receiving import Inbox
from dectool.backends.bulk._sending import Sender
from dectool.backends.bulk._streams import StreamServer, TransferManifest, claim
from dectool.communicator.arrays._joined import Joined
from tests.backends.listeners import count_received_frames

SECRET = bytes(range(32))
BOTH = pytest.mark.parametrize("encrypts", [False, True], ids=["plain", "TLS"])


class Pair:
    """A sender, the inbox of its peer, and a relay between them that can cut and hold the bytes."""

    def __init__(self, encrypts=False, streams=1, limit=1 << 30, cuts=(), hold=None):
        credentials = Credentials(SECRET, encrypts=encrypts)
        self.own, self.peer = (
            StreamServer(credentials, 5.0, limit),
            StreamServer(credentials, 5.0, limit),
        )
        listener = self.peer.listener
        self.address = Address("127.0.0.1", listener.listen("127.0.0.1", 0), listener.name)
        self.inbox = self.peer.find_inbox(self.own.listener.name)
        self.cuts, self.hold, self.seen = [*cuts], hold, bytearray()
        self.held, self.go_on = threading.Event(), threading.Event()
        self._relay = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._accept, daemon=True).start()
        relayed = self.address._replace(port=self._relay.getsockname()[1])
        self.sender = Sender(self.own.listener, relayed, streams)

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                caller = self._relay.accept()[0]
                threading.Thread(target=self._pass_on, args=(caller,), daemon=True).start()

    def _pass_on(self, caller):
        with caller, contextlib.suppress(OSError), socket.socket() as callee:
            callee.connect(self.address[:2])
            left = self.cuts.pop() if self.cuts else 1 << 60
            while left > 0:
                source = select.select([caller, callee], [], [])[0][0]
                if not (data := source.recv(min(left, 1 << 16))):
                    return
                if source is caller:
                    self.seen += data
                    left -= len(data)
                    if self.hold is not None and len(self.seen) > self.hold:
                        self.held.set()
                        self.go_on.wait()
                (callee if source is caller else caller).sendall(data)

    def send(self, *pieces):
        departure = self.sender.begin(Joined(pieces))
        departure.release()
        return departure

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.go_on.set()
        with contextlib.suppress(OSError):
            self._relay.shutdown(socket.SHUT_RDWR)
        for one in (self._relay, self.sender, self.own, self.peer):
            one.close()


def finish(transfer):
    transfer.call_when_done((done := threading.Event()).set)
    assert done.wait(30)
    return transfer


def draw_bytes(size, seed=0):
    return np.random.default_rng(seed).integers(1, 256, size, np.uint8)


class Counter:
    """A sink that adds the frames up, so that one that comes twice shows."""

    def __init__(self, size):
        self.total = np.zeros(size, np.int16)

    def find_target(self, start, stop):
        return None

    def take(self, start, stop, data):
        self.total[start:stop] += data


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(
    st.booleans(),
    st.integers(1, 3),
    st.lists(st.integers(1, 3 * FRAME) | st.sampled_from([FRAME, 1]), min_size=1, max_size=3),
    st.lists(st.integers(1, 2 * FRAME) | st.integers(1, 300), max_size=4),
)
def test_each_byte_arrives_once_through_resets(encrypts, streams, sizes, cuts):
    pieces = [draw_bytes(size, size) for size in sizes]
    with Pair(encrypts, streams, cuts=cuts) as pair:
        stored, streamed = pair.send(*pieces), pair.send(*pieces)
        arrival = pair.inbox.claim(streamed.number, sum(sizes))
        arrival.attach(sink := Counter(sum(sizes)))
        finish(arrival), finish(stored), finish(streamed)
        whole = finish(pair.inbox.claim(stored.number, sum(sizes))).stored
    assert whole.tobytes() == np.concatenate(pieces).tobytes()
    assert np.array_equal(sink.total, whole)


@pytest.mark.slow
@BOTH
def test_a_detached_array_may_change_while_the_peer_is_stalled(encrypts):
    values = draw_bytes(24 * FRAME + 5)
    expected = values.tobytes()
    with Pair(encrypts, hold=FRAME // 2) as pair:
        departure = pair.send(values)
        assert pair.held.wait(30)
        departure.detach()
        values[:] = 0
        pair.go_on.set()
        assert finish(pair.inbox.claim(departure.number, len(values))).stored.tobytes() == expected


def test_an_abandoned_result_is_never_written_again():
    result = np.zeros(FRAME, np.uint8)

    class InPlace(Counter):
        def find_target(self, start, stop):
            return result[start:stop]

    with Pair(hold=FRAME // 2) as pair:
        arrival = pair.inbox.claim(0, FRAME)
        arrival.attach(InPlace(FRAME))
        departure = pair.send(draw_bytes(FRAME))
        while not result[0]:  # the frame has begun
            time.sleep(0.01)
        arrival.abandon()
        result[:] = 0
        pair.go_on.set()
        finish(departure)
    assert not result.any()


@BOTH
def test_only_tls_hides_the_values(encrypts):
    values = draw_bytes(1000)
    with Pair(encrypts) as pair:
        finish(pair.send(values))
        assert (values[:64].tobytes() in pair.seen) != encrypts
        with contextlib.closing(dial(pair.address, 5.0, 5.0)) as connection:
            connection.greet(pair.own.listener.credentials, pair.address.name, {"service": ""})
            assert not encrypts or connection._socket.version() == "TLSv1.3"


def test_frames_without_a_header_are_stored_only_up_to_the_limit():
    with Pair(limit=3 * FRAME) as pair:
        first, second = (pair.send(draw_bytes(2 * FRAME, seed)) for seed in (0, 1))
        finish(first)
        time.sleep(0.1)
        assert count_received_frames(pair.peer) == 2
        pair.inbox.claim(first.number, 2 * FRAME)
        finish(second)
        assert count_received_frames(pair.peer) == 4


@pytest.mark.slow
@BOTH
def test_strangers_and_oversized_frames_change_nothing(encrypts):
    with Pair(encrypts, limit=8 * FRAME) as pair:
        own, name = pair.own.listener, pair.address.name
        hello = {"service": "stream", "from": own.name, "index": 0}
        finish(pair.send(draw_bytes(10)))
        others = (
            Credentials(bytes(32), encrypts=encrypts),
            Credentials(SECRET, encrypts=not encrypts),
        )
        for credentials, to in [(others[0], name), (others[1], name), (own.credentials, "other")]:
            with contextlib.closing(dial(pair.address, 5.0, 5.0)) as connection:
                connection.deadline = time.monotonic() + 0.3  # with TLS at one end, both may wait
                with pytest.raises((AuthenticationError, TimeoutError, BrokenPipeError)):
                    connection.greet(credentials, to, hello)
        with socket.create_connection(pair.address[:2]) as raw, contextlib.suppress(OSError):
            raw.sendall(os.urandom(1 << 16))
        for header in [(1, 1 << 62, 0), (1, 10, FRAME), (1, 2 * FRAME, 7), (0, 11, 0)]:
            with contextlib.closing(dial(pair.address, 5.0, 5.0)) as connection:
                connection.greet(own.credentials, name, hello)
                assert COUNT.unpack(connection.read(COUNT.size)) == (1,)
                connection.write(HEADER.pack(*header))
        departure = pair.send(values := draw_bytes(FRAME + 1))
        arrival = finish(pair.inbox.claim(departure.number, len(values)))
        assert arrival.stored.tobytes() == values.tobytes()


class Recorded:
    """A connection that has received some bytes, and then ends."""

    def __init__(self, data, inbox):
        self._left, self._inbox = memoryview(data), inbox

    def read_some(self, view):
        if not self._left:
            raise ConnectionResetError
        count = min(len(view), len(self._left))
        view[:count], self._left = self._left[:count], self._left[count:]
        return count

    def read(self, size):
        if self.read_some(memoryview(data := bytearray(size))) < size:
            raise ConnectionResetError
        return data

    write = await_bytes = lambda self, what: None


FIELDS = st.integers(0, 20) | st.integers(0, 3).map(FRAME.__mul__) | st.integers(0, 2**64 - 1)
HEADERS = st.builds(HEADER.pack, FIELDS, FIELDS, FIELDS)


@given(st.lists(HEADERS | st.binary(max_size=30), max_size=6))
def test_no_bytes_allocate_more_than_the_limit_or_raise_anything_else(parts):
    inbox = Inbox(2 * FRAME)

    def give_up():  # in place of waiting for a header
        raise ConnectionAbortedError

    inbox.changed.wait = give_up
    tracemalloc.start()
    try:
        with pytest.raises((ValueError, ConnectionError)):
            inbox.serve(Recorded(b"".join(parts), inbox), 0)
        assert tracemalloc.get_traced_memory()[1] < 3.2 * FRAME  # with the stream's own buffer
    finally:
        tracemalloc.stop()


@given(HEADERS)
def test_a_frame_lies_within_its_transfer_and_is_never_larger_than_the_format_allows(data):
    with contextlib.suppress(ValueError):
        header = parse_header(data)
        assert header.start < header.stop <= min(header.size, header.start + FRAME)


@pytest.mark.parametrize(
    ("numbers", "described"),
    [([0], [((1 << 60,), np.dtype("f4"))]), ([0, 1], [((8,), np.dtype("f4"))]), ([0], [((8,), 4)])],
    ids=["larger than memory", "more transfers than arrays", "phantom"],
)
def test_a_header_is_checked_before_its_arrays_are_allocated(numbers, described):
    with pytest.raises(ValueError, match="the transfers"):
        claim(Inbox(0), TransferManifest(numbers, False), described, None, 0)


def test_the_backlog_of_a_lost_peer_is_freed_without_a_garbage_collection():
    data = draw_bytes(FRAME)
    clear_message_cache()
    gc.disable()
    tracemalloc.start()
    try:
        with Pair(hold=0) as pair:
            for _ in range(20):
                pair.send(data).detach()
            backlog, _ = tracemalloc.get_traced_memory()
            pair.sender.close()
            for _ in range(20):
                pair.send(data).detach()
            remaining, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert backlog >= 20 * FRAME
    assert remaining < 3 * FRAME
