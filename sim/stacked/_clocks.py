"""Virtual times of all ranks at once, by max-plus recursion."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any, cast

import numpy as np

from dectool._utils._types import Ints
from dectool.communicator.operations._rounds import Round
from dectool.errors import UnsupportedOperation
from dectool.sim.compute import Times
from dectool.sim.network import AlphaBeta, NetworkModel
from dectool.sim.stacked._rounds import RoundTraffic, traffic

_MOST_IN_TABLE = 512
"""Ranks up to which a row of a table for each turn costs less than a call of the network model."""
_KEPT_TOTALS = 64
"""Number of different collectives whose counts are cached."""


class MessageEdges:
    """Messages of one exchange; each sender's messages are in ascending order of receivers.

    Args:
        sources: Sender of each message, shape (E,).
        targets: Receiver of each message, shape (E,).
    """

    def __init__(self, sources: Any, targets: Any) -> None:
        self.sources: Ints = np.asarray(sources, np.int64)
        self.targets: Ints = np.asarray(targets, np.int64)
        self._out_degrees: Ints | None = None

    def __len__(self) -> int:
        return len(self.sources)

    @cached_property
    def by_source(self) -> Ints:
        """Indices that sort the messages by sender, then receiver."""
        return np.lexsort((self.targets, self.sources))

    @cached_property
    def from_sources(self) -> Ints:
        """Indices that undo :attr:`by_source`."""
        return np.argsort(self.by_source)

    def out_degrees(self, size: int) -> Ints:
        """Return the number of messages that each of ``size`` ranks sends."""
        if self._out_degrees is None:
            self._out_degrees = np.bincount(self.sources, minlength=size)
        return self._out_degrees

    @cached_property
    def turns(self) -> Ints:
        """The number of messages that the sender of each sends before it."""
        ordered = self.sources[self.by_source]
        turns = np.empty_like(ordered)
        turns[self.by_source] = np.arange(len(ordered)) - ordered.searchsorted(ordered)
        return turns

    @cached_property
    def slots(self) -> list[Ints]:
        """Indices of each sender's first message, then of each sender's second, and so on."""
        order = np.lexsort((self.sources, self.turns))
        return np.split(order, np.bincount(self.turns).cumsum()[:-1]) if len(order) else []

    @cached_property
    def last(self) -> tuple[Ints, Ints]:
        """The senders, and the index of the last message of each."""
        senders, last_edges = np.unique(self.sources[self.by_source[::-1]], return_index=True)
        return senders, self.by_source[::-1][last_edges]

    @cached_property
    def by_target(self) -> tuple[Ints, Ints, Ints]:
        """Indices that sort by receiver, the start of each receiver's group, and the receivers."""
        order = np.argsort(self.targets, kind="stable")
        ordered = self.targets[order]
        starts = np.flatnonzero(np.r_[True, ordered[1:] != ordered[:-1]]) if len(order) else order
        return order, starts, ordered[starts]


def connect_all_pairs(size: int, groups: int = 1) -> MessageEdges:
    """Return the messages between all ranks within consecutive groups of ``size`` ranks."""
    sources, targets = np.nonzero(~np.eye(size, dtype=bool))
    first = (np.arange(groups) * size)[:, None]
    return MessageEdges((first + sources).ravel(), (first + targets).ravel())


class Sent:
    """Payload bytes sent, by rank.

    Repeated sends over the same edges accumulate in one counter and are attributed to ranks lazily,
    because doing so on every send would cost a tenth of a small step.

    Args:
        size: Number of ranks.
    """

    def __init__(self, size: int) -> None:
        self._by_rank: Ints = np.zeros(size, np.int64)
        self._edges: MessageEdges | None = None
        self._on_each = 0
        self._total: int | None = 0

    def count(self, edges: MessageEdges, nbytes: int) -> None:
        """Add ``nbytes`` for each edge."""
        if edges is not self._edges:
            self._settle()
            self._edges = edges
        self._on_each += nbytes
        if self._total is not None:
            self._total += nbytes * len(edges.sources)

    @property
    def total(self) -> int:
        """Bytes that all ranks have sent."""
        if self._total is None:
            self._total = int(self.by_rank.sum())
        return self._total

    @property
    def by_rank(self) -> Ints:
        """Bytes that each rank has sent, shape (n,); may be changed in place."""
        self._settle()
        self._total = None
        return self._by_rank

    def _settle(self) -> None:
        if self._edges is not None and self._on_each:
            self._by_rank += self._edges.out_degrees(len(self._by_rank)) * self._on_each
            self._on_each = 0


class Clocks:
    """Clocks, port times and counters of all ranks.

    Args:
        size: Number of ranks.
        network: Network model; must not queue at receivers, as the order of arrivals would not
            follow from a recursion.

    Attributes:
        time: Clock of each rank [s], shape (n,).
        port: Time at which each rank's network interface is free to send [s], shape (n,).
        messages: Messages sent by all ranks.
        sent: Payload bytes sent.
    """

    def __init__(self, size: int, network: NetworkModel) -> None:
        if network.serial_receive:
            raise UnsupportedOperation(
                f"backend 'stacked' cannot time {network!r}: messages queue at the receivers, in "
                "an order that a max-plus recursion cannot model. Use backend='sim', or AlphaBeta"
            )
        self.network = network
        self.time: Times = np.zeros(size)
        self.port: Times = np.zeros(size)
        self.messages = 0
        # Shared with the copies made for background operations.
        self.sent = Sent(size)
        self.in_background = 0
        self._equal = True
        self._divisor = 1
        self._totals: dict[Hashable, tuple[int, Ints]] = {}

    @contextmanager
    def _divide_sizes(self, divisor: int) -> Iterator[None]:
        """Time and count all sizes in a block as that many times smaller; counts are rounded."""
        sent, outer = self.sent, self._divisor
        self.sent = Sent(len(self.time))
        self._divisor = outer * divisor
        try:
            yield
        finally:
            sent.by_rank[:] += np.rint(self.sent.by_rank / divisor).astype(np.int64)
            self.sent = sent
            self._divisor = outer

    @property
    def bytes(self) -> int:
        """Payload bytes sent by all ranks."""
        return self.sent.total

    @property
    def _latest(self) -> float:
        """The time of the rank that is furthest ahead [s]."""
        return float(self.time[0] if self._equal else self.time.max())

    @property
    def _trivial(self) -> bool:
        """Whether all clocks are equal and messages take no time, so that no clock can change."""
        return self._equal and self.network.is_ideal

    def advance(self, seconds: Any) -> None:
        """Advance the clocks by a number of seconds, or by one per rank."""
        self._equal = self._equal and (np.ndim(seconds) == 0 or not np.any(seconds))
        self.time = self.time + seconds

    def advance_one(self, rank: int, seconds: float) -> None:
        """Advance the clock of one rank."""
        if seconds:
            self.set_one(rank, self.time[rank] + seconds)

    def set_one(self, rank: int, time: float) -> None:
        """Set the clock of one rank [s]."""
        self._equal, self.time = False, self.time.copy()  # requests may refer to the array
        self.time[rank] = time

    def note_background(self, twin: Clocks) -> None:
        """Account for a background operation, whose end the clocks will reach later.

        Args:
            twin: Clocks at its end, which started as a copy of these.
        """
        self.messages = twin.messages
        self.in_background += 1
        self._equal = self._equal and twin._equal

    def spend(self, rate: float, nbytes: Any) -> None:
        """Advance each clock by ``nbytes`` over ``rate`` [byte/s]."""
        if rate < math.inf and np.any(nbytes):
            self.advance(nbytes / self._divisor / rate)

    def reach(self, times: Any) -> None:
        """Advance each clock to at least the given time."""
        if times is not None:
            self.time = np.maximum(self.time, times)

    def exchange(self, edges: MessageEdges, nbytes: Any, delays: Any = None) -> Times | None:
        """Send messages at the current clocks; return when each rank has received all of its own.

        Args:
            edges: The messages.
            nbytes: Bytes of each message: a number, or shape (E,).
            delays: Further time until the receiver knows of each message [s], shape (E,).

        Returns:
            Times [s], shape (n,), or ``None`` if no clock changes.
        """
        count = len(edges.sources)
        self.messages += count
        if isinstance(nbytes, int):
            self.sent.count(edges, nbytes)
        else:
            each = np.broadcast_to(nbytes, count)
            self.sent.by_rank[:] += np.bincount(edges.sources, each, len(self.time)).astype(
                np.int64
            )
        if not count or (self._trivial and delays is None):
            return None
        self._refuse_contention()
        self._equal = False
        arrivals = self._send_in_turn(edges, nbytes)
        if delays is not None:
            arrivals += delays
        order, starts, receivers = edges.by_target
        latest: Times = np.maximum.reduceat(arrivals[order], starts)
        if len(receivers) == len(self.time):
            return latest
        complete = np.full(len(self.time), -np.inf)
        complete[receivers] = latest
        return complete

    def _send_in_turn(self, edges: MessageEdges, nbytes: Any) -> Times:
        """Send each rank's messages one after another; return their arrivals, shape (E,)."""
        network = self.network
        sources = edges.sources
        arrivals: Times = np.empty(len(sources))
        if type(network) is not AlphaBeta or len(self.time) > _MOST_IN_TABLE:
            for slot in edges.slots:
                size = nbytes[slot] if np.ndim(nbytes) else nbytes
                arrivals[slot] = self._send(sources[slot], edges.targets[slot], size)
            return arrivals
        size = nbytes if self._divisor == 1 else nbytes / self._divisor
        if network.serial_send:  # the time on the port does not depend on the start
            table = np.zeros((len(edges.slots) + 1, len(self.time)))
            table[0] = np.maximum(self.time, self.port)
            table[1:][edges.turns, sources] = network.transfer(sources, edges.targets, size, 0.0)[0]
            start = np.add.accumulate(table)[edges.turns, sources]
        else:
            start = self.time[sources]
        released, arrivals = network.transfer(sources, edges.targets, size, start)
        senders, last = edges.last
        self.port[senders] = released[last]
        return cast("Times", arrivals)

    def deliver(self, messages: RoundTraffic) -> None:
        """Advance the clocks by the messages of one round."""
        senders, receivers = messages.senders, messages.receivers
        self.messages += len(senders)
        self.sent.by_rank[senders] += messages.nbytes
        if not self._trivial and len(senders):
            self._refuse_contention()
            self._equal = False
            # A copy, since a network model may add to the sizes in place.
            arrivals = self._send(senders, receivers, messages.nbytes.copy())
            ends = np.maximum(self.time[receivers], arrivals)
            self.time[receivers] = ends

    def run_pairs(self, pairs: Iterable[tuple[Any, Any]], nbytes: int) -> None:
        """Advance the clocks by the rounds of an all-to-all with blocks of ``nbytes``."""
        for dest, source in pairs:
            step = Round(dest, source, (0, nbytes), (0, nbytes), False)
            self.deliver(traffic([step], [1], len(self.time)))

    def _run_collective(self, key: Hashable, send: Callable[[Clocks], None]) -> None:
        """Call ``send(self)``, or only add its cached counts if no clock can change.

        Calls with equal keys must send the same messages.
        """
        if not self._trivial:
            send(self)
            return
        if key not in self._totals:
            if len(self._totals) == _KEPT_TOTALS:
                self._totals.clear()
            counter = Clocks(len(self.time), self.network)
            send(counter)
            self._totals[key] = counter.messages, counter.sent.by_rank
        messages, nbytes = self._totals[key]
        self.messages += messages
        self.sent.by_rank[:] += nbytes

    def _send(self, sources: Any, targets: Any, nbytes: Any) -> Any:
        if self._divisor != 1:
            nbytes = nbytes / self._divisor
        start = self.time[sources]
        if self.network.serial_send:
            start = np.maximum(start, self.port[sources])
        self.port[sources], arrivals = self.network.transfer(sources, targets, nbytes, start)
        return arrivals

    def _refuse_contention(self) -> None:
        if self.in_background and self.network.serial_send and not self.network.is_ideal:
            raise UnsupportedOperation(
                "backend 'stacked' cannot time messages that are sent while a non-blocking "
                "operation shares the same port; wait for it first, use AlphaBeta(..., "
                "port='parallel'), or backend='sim'"
            )
