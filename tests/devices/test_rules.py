"""Faults planted into what moves arrays, each of which the checking device reveals."""

from __future__ import annotations

import copy
import threading
from collections import deque
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from dectool.backends.devices._ipc import IpcMailbox
from dectool.backends.devices._links import Links
from dectool.backends.devices._session import Session
from dectool.backends.devices._streams import Streams
from dectool.backends.mpi.windows._cells import LocalLine
from dectool.backends.mpi.windows._on_devices import DeviceValues
from dectool.communicator.arrays._devices import install
from dectool.compression import MinMax8
from dectool.testing.devices._checking import CheckingDevice, RuleError

X = np.arange(6.0)


class OneRank:
    """A rank that talks to itself."""

    rank, size, node, members, is_world = 0, 1, 0, (0,), True

    def __init__(self) -> None:
        self.sent: deque[Any] = deque()
        self.look = self.meanwhile = self.idle = lambda *given: None

    def tell(self, content: Any, dest: int, topic: Any) -> None:
        self.sent.append(copy.deepcopy(content))

    def listen(self, source: int, topic: Any) -> Any:
        return SimpleNamespace(complete=False)

    def hear(self, receipts: Any) -> list[Any]:
        return [self.sent.popleft() for _ in receipts]


class Forgetful(CheckingDevice):
    """A device of which one wait is left out, of a stream or of the host."""

    def __init__(self, left_out: int) -> None:
        super().__init__()
        self.calls = 0
        self.left_out = left_out

    def wait(self, stream: Any, event: Any) -> None:
        self.calls += 1
        if self.calls != self.left_out:
            super().wait(stream, event)

    def synchronize(self, event: Any) -> None:
        self.calls += 1
        if self.calls != self.left_out:
            super().synchronize(event)


def there_and_back(session: Session, x: Any) -> Any:
    return x.here(x.host())


def compressed(session: Session, x: Any) -> Any:
    codes = session.arrays.encode(MinMax8(), x)
    return session.arrays.decode(MinMax8(), there_and_back(session, codes), x.empty())


def by_nccl(session: Session, x: Any) -> Any:
    links, room = Links(session, OneRank()), x.empty()
    links._connection = session.arrays.device.connect(OneRank(), [0])
    branch = links.transfer([(0, [x.copy()])], [(0, [room])])
    branch.join()
    return room.scaled(1.0)


def by_ipc(session: Session, x: Any) -> Any:
    mailbox = IpcMailbox(session.arrays, session.sharing, OneRank())
    return mailbox.read(0, mailbox.write([x], [0]), [x])[0].scaled(1.0)


def into_a_window(session: Session, x: Any) -> Any:
    values = DeviceValues(session, [x], 0, 1)
    memory = bytearray(values.tail)
    values.allocate(memory, 1)
    (cell,) = values.buffers(memory, 0)
    lock = threading.Lock()
    line = LocalLine(lock, 1)
    with session.arrays.streams.on_side_stream("array"), values.holding(line, lock.acquire):
        cell[...] = x
    return cell


def result(work: Any, device: CheckingDevice) -> np.ndarray[Any, Any]:
    session = Session(device, everywhere=True)
    before = install(session.arrays)
    try:
        return np.array(work(session, session.arrays.opened(X.copy(), 0)).flat)
    finally:
        install(before)


@pytest.mark.parametrize(
    ("work", "waits"),
    [(there_and_back, 4), (compressed, 4), (by_nccl, 2), (by_ipc, 2), (into_a_window, 2)],
)
def test_each_event_is_needed(work: Any, waits: int) -> None:
    whole = Forgetful(0)
    assert result(work, whole) == pytest.approx(X, abs=0.01)
    assert whole.calls == waits
    for left_out in range(1, waits + 1):
        with suppress(RuleError):  # of memory that the wait would have protected
            assert result(work, Forgetful(left_out)) != pytest.approx(X, abs=0.01), left_out


def test_a_cell_stays_locked_until_its_work_is_done(monkeypatch: pytest.MonkeyPatch) -> None:
    device = CheckingDevice()
    session = Session(device, everywhere=True)
    values = DeviceValues(session, [session.arrays.opened(X.copy(), 0)], 0, 1)
    values.wake = lambda: None
    lock = threading.Lock()
    line = LocalLine(lock, 1)
    monkeypatch.setattr(device, "is_done", lambda event: False)
    for acquire in (lock.acquire, pytest.fail):  # this process takes it over without waiting
        with values.holding(line, acquire):
            pass
        values.unlock_finished()
        assert lock.locked()
    monkeypatch.undo()
    values.unlock_finished()
    assert not lock.locked()


def test_what_a_transfer_uses_must_be_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    current = Streams.current
    monkeypatch.setattr(Streams, "current", lambda self, library, *used: current(self, library))
    with pytest.raises(RuleError, match="freed before the work"):
        result(by_nccl, CheckingDevice())


def test_the_host_must_not_wait_within_a_graph(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Streams, "refuse_capture", lambda self, library: None)
    device = CheckingDevice()
    device.graph = []
    with pytest.raises(RuleError, match="from the host during graph capture"):
        result(there_and_back, device)


def test_memory_is_kept_until_it_has_been_used() -> None:
    device = CheckingDevice()
    stream, out = device.stream(), device.pinned(8)

    def copy(keep: bool) -> Any:
        host = device.pinned(8)
        device.copy(device.memory(out), device.memory(host), stream)
        return host if keep else None

    kept = copy(keep=True)
    device.synchronize(device.record(stream))
    del kept
    copy(keep=False)
    with pytest.raises(RuleError, match="freed before the work"):
        device.synchronize(device.record(stream))


def test_sends_and_receives_belong_to_a_group() -> None:
    device = CheckingDevice()
    connection = device.connect(OneRank(), [0])
    with pytest.raises(RuleError, match="send without a group"):
        connection.send(device.memory(device.pinned(8)), 0, device.stream())


def test_a_group_is_on_one_stream() -> None:
    device = CheckingDevice()
    connection = device.connect(OneRank(), [0])
    group = connection.group()
    group.__enter__()
    for stream in (device.stream(), device.stream()):
        connection.send(device.memory(device.pinned(8)), 0, stream)
    with pytest.raises(RuleError, match="on one stream"):
        group.__exit__(None, None, None)


@pytest.mark.parametrize("received", [[8, 16], [16, 8, 8]], ids=["size", "order"])
def test_what_is_sent_and_received_must_match(received: list[int]) -> None:
    device = CheckingDevice()
    connection = device.connect(OneRank(), [0])
    stream, sent = device.stream(), [16, 8, 8][: len(received)]
    if len(received) == 3:
        received = [8, 16, 8]
    kept = [device.pinned(size) for size in (*sent, *received)]
    with connection.group():
        for memory in kept[: len(sent)]:
            connection.send(device.memory(memory), 0, stream)
        for memory in kept[len(sent) :]:
            connection.receive(device.memory(memory), 0, stream)
    with pytest.raises(RuleError, match="the same sizes in the same order"):
        device.synchronize(device.record(stream))


def test_columns_of_a_buffer_reach_the_host_without_the_gaps_between_them() -> None:
    def fetch_columns(session: Session, x: Any) -> Any:
        return x.reshape(2, 3)[:, 1:].host()

    assert result(fetch_columns, CheckingDevice()).tolist() == [1.0, 2.0, 4.0, 5.0]
