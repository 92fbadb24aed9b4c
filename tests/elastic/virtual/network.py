"""Sockets and a store in memory, which fail as ZeroMQ's sockets and a store's clients do."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from dectool.backends.bulk._receiving import Inbox
from dectool.backends.elastic._links import LinkState, PeerAddress
from dectool.backends.elastic._store import Keys, StoreUnreachableError
from tests.elastic.virtual.kernel import Condition, Kernel, Thread


class Network:
    """Machines, the links between their processes, and the store.

    Attributes:
        cut: The machines that cannot reach the others.
        cuts_store: Whether they cannot reach the store either.
        on_packet: Called with the sockets that send, those that are to receive, and the bytes.
    """

    def __init__(self, kernel: Kernel) -> None:
        self.kernel = kernel
        self.cut, self.cuts_store = frozenset[str](), False
        self.sockets: dict[str, MemorySockets] = {}
        self.links: list[Link] = []
        self.values: dict[str, bytes] = {}
        self.on_packet: Callable[[MemorySockets, MemorySockets, bytes], None] = lambda *args: None
        self._latency = kernel.random.choice([0.0005, 0.005, 0.02])

    def draw_latency(self, a: str, b: str) -> float:
        """Return the time of a packet between two machines [s]."""
        return (0.0002 if a == b else self._latency) * (0.2 + self.kernel.random.random() ** 3)

    def reset(self, process: Any) -> None:
        """Reset the connections from and to a process."""
        for link in self.links:
            if process in (link._source.process, link._target.process):
                link.reset()

    def review(self) -> None:
        """Follow a change of the partition or of a process."""
        self.links = [link for link in self.links if not link.is_closed]
        for link in self.links:
            link.review()


class MemorySockets:
    """Replaces ``Sockets``."""

    def __init__(self, network: Network, deliver: Callable[[list[Any]], None]) -> None:
        self.network, self.deliver, self.process = network, deliver, network.kernel.current.process
        self.machine, number = self.process.machine, len(network.sockets)
        self.address = PeerAddress(
            self.machine, self.machine, number, f"socket {number}", None, None
        )
        network.sockets[self.address.path] = self
        self.streams = SimpleNamespace(find_inbox=lambda name: Inbox(0))  # all messages are small
        self.streams.listener = SimpleNamespace(services={}, credentials=None)
        self._inbox: deque[tuple[Callable[[Any], None], Any]] = deque()
        self._arrived, self._is_closed = Condition(network.kernel), False

    @property
    def is_open(self) -> bool:
        return self.process.is_alive and not self._is_closed

    def start(self) -> None:
        Thread(self.network.kernel, self._receive, daemon=True).start()

    def close(self) -> None:
        self._is_closed = True
        self.network.review()

    def connect(self, address: PeerAddress, timeout: float, changed: Any) -> Link:
        link = Link(self, self.network.sockets[address.path], timeout, changed)
        self.network.links.append(link)
        link.review()
        return link

    def put(self, function: Callable[[Any], None], value: Any) -> None:
        """Have the receiving thread call a function."""
        self._inbox.append((function, value))
        self._arrived.notify()

    def _receive(self) -> None:
        while not self._is_closed:
            if self._inbox:
                function, value = self._inbox.popleft()
                function(value)
            else:
                self._arrived.wait()


class Link:
    """Packets arrive in order. Silence holds them back, and breaks the link after its timeout.

    A break or a reset loses any of them, and closing the link any of the latest.
    """

    def __init__(self, source, target, timeout, changed) -> None:
        self._source, self._target, self._network = source, target, source.network
        self._kernel, self._timeout, self._changed = source.network.kernel, timeout, changed
        self.is_closed, self._state = False, None
        self._queue: deque[bytes] = deque()
        self._condition, self._changes, self._last = "", 0, 0.0

    def send(self, frames: Any) -> None:
        if not self.is_closed and not self._kernel.is_over:
            self._queue.append(data := b"".join(frames))
            self._network.on_packet(self._source, self._target, data)
            self._schedule()

    def close(self) -> None:
        self.is_closed = True
        for _ in range(self._kernel.random.randint(0, len(self._queue))):
            self._queue.pop()

    def review(self) -> None:
        source, target, cut = self._source, self._target, self._network.cut
        if not source.is_open:
            self.close()
            return
        is_frozen = source.process.is_frozen or target.process.is_frozen
        is_cut = (source.machine in cut) != (target.machine in cut)
        if is_frozen or is_cut or target.process.has_vanished:
            condition = "silent"
        else:
            condition = "up" if target.is_open else "refused"
        if condition != self._condition:
            self._condition, self._changes = condition, self._changes + 1
            # The timer starts at the first heartbeat after the last sign of life.
            silence = self._timeout * self._kernel.random.uniform(0.8, 1.0)
            delay = silence if condition == "silent" else self._draw_latency()
            self._kernel.call_later(delay, self._report, self._changes)

    def _draw_latency(self) -> float:
        return self._network.draw_latency(self._source.machine, self._target.machine)

    def _report(self, change: int) -> None:
        if change != self._changes or self.is_closed:
            return
        state = LinkState[self._condition.upper()]
        if state is not LinkState.UP:
            self._queue = deque(one for one in self._queue if self._kernel.random.random() < 0.3)
        if state is LinkState.UP or self._state is not LinkState.REFUSED:
            self._set(state)

    def _set(self, state: LinkState) -> None:
        if state is not self._state:
            self._state = state
            self._source.put(self._changed, state)
        for _ in self._queue:
            self._schedule()

    def reset(self) -> None:
        """End the connection, as a NAT might; the next attempt succeeds."""
        if self._state is LinkState.UP and self._condition == "up":
            self._queue.clear()
            self._set(LinkState.SILENT)
            self._kernel.call_later(0.05 + self._draw_latency(), self._report, self._changes)

    def _schedule(self) -> None:
        self._last = max(self._last, self._kernel.now + self._draw_latency())
        self._kernel.call_at(self._last, self._arrive)

    def _arrive(self) -> None:
        if self._queue and self._state is LinkState.UP and self._condition == "up":
            self._target.put(self._target.deliver, [self._queue.popleft()])


def create_keys(network: Network, location: Any, token: Any, attempt: float, patience: float):
    """Return real ``Keys`` whose requests go to the network's store."""
    keys, kernel = Keys(location, token, attempt, patience), network.kernel

    def access(key: str, value: bytes | None, wait: float | None) -> bytes | None:
        machine = kernel.current.process.machine
        deadline = kernel.now + (patience if wait is None else wait)
        while True:
            kernel.sleep(network.draw_latency(machine, "store"))
            if not (network.cuts_store and machine in network.cut):
                if value is not None:
                    network.values.setdefault(key, value)
                found = network.values.get(key)
                kernel.sleep(network.draw_latency(machine, "store"))
                if not (network.cuts_store and machine in network.cut):  # else the reply is lost
                    return found
            kernel.sleep(attempt)
            if kernel.now >= deadline:
                raise StoreUnreachableError(f"cannot reach the store at {location} (no answer)")

    keys._access = access
    return keys
