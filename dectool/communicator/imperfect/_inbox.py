"""The messages that are in transit on some edges, and those that have arrived.

Each edge has a ring of slots, one for each step up to its longest delay. A message goes to the
slot of the step in which it arrives, so a step touches two slots of each edge, however long the
delays are.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, final

import numpy as np

from dectool._utils._memory import ALWAYS_FITS, memory_limit
from dectool._utils._text import format_size
from dectool._utils._types import Array, Ints
from dectool.errors import ArgumentError
from dectool.topology.schedules._links import Links

_BLOCK = 1 << 14
"""The number of draws that are made at once."""
_MOST_STEPS = 64
_INDEX_BYTES = 48
"""Size of the steps and indices that go with a slot while it is saved."""


def check_transit(links: Links, slots: float, messages: Sequence[Sequence[Array]]) -> None:
    """Raise an ``ArgumentError`` unless the messages in transit fit into memory.

    Args:
        links: The network.
        slots: Number of slots for an exchange, on all ranks that share this memory.
        messages: The buffers of each exchange of a step, each (edges, elements).
    """
    sizes = [sum(rows.shape[1] * rows.itemsize for rows in message) for message in messages]
    needed = slots * sum(2 * size + _INDEX_BYTES for size in sizes)  # a run's result has a copy
    if needed > ALWAYS_FITS and needed > memory_limit():
        raise ArgumentError(
            f"with delays of up to {links.longest.max()} steps, the messages in transit take "
            f"{format_size(needed)}, which does not fit into memory; pass a shorter delay"
        )


@final
class InBlocks:
    """Computes the rows of some arrays (steps, width) for many steps at once."""

    def __init__(self, compute: Callable[[Ints], Sequence[Array]], width: int) -> None:
        self._compute = compute
        self._length = min(_BLOCK // (width + 1) + 1, _MOST_STEPS)
        self._block = -1
        self._arrays: Sequence[Array] = ()

    def __getitem__(self, k: int) -> list[Array]:
        block, offset = divmod(k, self._length)
        if block != self._block:
            self._arrays = self._compute(np.arange(k - offset, k - offset + self._length)[:, None])
            self._block = block
        return [array[offset] for array in self._arrays]


@final
class Rings:
    """The slots of some edges, given their numbers; a last slot takes the lost messages.

    Attributes:
        places: For step k, the slot to which each edge's message goes, and the one that is due.
    """

    def __init__(self, links: Links, edges: Ints) -> None:
        self.edges = edges
        self.receivers = links.ends[0][edges]
        self._lengths = links.longest[edges] + 1
        self._starts = self._lengths.cumsum() - self._lengths
        self.size = int(self._lengths.sum())
        self.longest = int(self._lengths.max(initial=1))
        self._links = links
        self.places = InBlocks(self._list_slots, len(edges))

    def _list_slots(self, steps: Ints) -> tuple[Ints, Ints]:
        delays, arrives = self._links.draw_delays(steps, self.edges)
        lengths = self._lengths
        now = steps % (self.longest if self.size == self.longest * len(lengths) else lengths)
        later = now + delays
        later = later - lengths * (later >= lengths)
        return np.where(arrives, self._starts + later, self.size), self._starts + now

    def list_by_arrival(self, k: int) -> tuple[Ints, Ints]:
        """Return the slots of each edge in turn, from that of step k on; and their edges."""
        owners = np.arange(len(self.edges)).repeat(self._lengths)
        starts = self._starts[owners]
        return starts + (k + np.arange(self.size) - starts) % self._lengths[owners], owners


@final
class Inbox:
    """The messages of one exchange of a step, over all steps.

    Args:
        rings: The edges.
        first: What the edges hold until a message arrives, each buffer (edges, elements).
        k: The step of the first message.
        adds: Whether arrivals add up; otherwise the newest counts.

    Attributes:
        held: The newest message of each edge, or the sum of the unread ones.
    """

    def __init__(self, rings: Rings, first: Sequence[Array], k: int, *, adds: bool) -> None:
        self.rings = rings
        self.adds = adds
        self.held = [np.zeros_like(rows) if adds else rows.copy() for rows in first]
        self._is_unread = np.zeros(len(rings.edges), bool)
        self._transit = [np.zeros((rings.size + 1, rows.shape[1]), rows.dtype) for rows in first]
        # The step in which the message in each slot was sent, and that of each edge's newest.
        self._sent = np.full(rings.size + 1, k - rings.longest)
        self._newest = np.full(len(rings.edges), k - rings.longest)

    def take_step(self, k: int, message: Sequence[Array] | None) -> None:
        """Put the message of step k on its way, if there is one; let those that are due arrive."""
        landing, due = self.rings.places[k]
        if self.adds:
            for index, transit in enumerate(self._transit):
                if message is not None:
                    _put(transit, landing, transit.take(landing, 0) + message[index])
                self.held[index] += transit.take(due, 0)
                transit[due] = transit[-1] = 0
            return
        if message is not None:
            self._sent[landing] = k
            for transit, rows in zip(self._transit, message, strict=True):
                _put(transit, landing, rows)
        sent = self._sent[due]
        (fresh,) = (sent > self._newest).nonzero()  # a message that was overtaken never counts
        np.maximum(self._newest, sent, out=self._newest)
        self._is_unread[fresh] = True
        for transit, buffered in zip(self._transit, self.held, strict=True):
            _put(buffered, fresh, transit.take(due[fresh], 0))

    def take_sums(self, waits: Any) -> list[Array]:
        """Return the sums, and forget them unless the receiver ``waits``: a flag or a mask."""
        sums = self.held
        self.held = [
            np.where(np.reshape(waits, (-1, 1)), rows, rows.dtype.type(0)) for rows in sums
        ]
        return sums

    def take_unread(self) -> Array:
        """Return whether the newest message of each edge is unread, and mark it as read."""
        is_unread = self._is_unread
        self._is_unread = np.zeros_like(is_unread)
        return is_unread

    def save(self, k: int) -> dict[str, Array]:
        """Return the arrays before step k; those of the ranks, joined, are those of all edges.

        They do not depend on k itself, so that a step is the same map of them in every period.
        """
        slots, owners = self.rings.list_by_arrival(k)
        saved: dict[str, Any] = {"edges": self.rings.edges}
        is_stale = np.zeros(len(slots), bool)
        if not self.adds:
            is_stale = self._sent[slots] <= self._newest[owners]
            # Older messages are all alike, and must not seem to change from step to step.
            oldest = k - self.rings._lengths
            saved["ages"] = k - np.maximum(self._sent[slots], oldest[owners])
            saved["age"] = k - np.maximum(self._newest, oldest)
            saved["is_unread"] = self._is_unread.copy()
        for index, (transit, buffered) in enumerate(zip(self._transit, self.held, strict=True)):
            saved[f"held {index}"] = buffered.copy()
            saved[f"transit {index}"] = rows = transit[slots]
            rows[is_stale] = 0
        return saved

    @staticmethod
    def load(rings: Rings, saved: Mapping[str, Array], k: int, links: Links) -> Inbox:
        """Return the inbox of some edges, given the joined results of :meth:`save`."""
        is_local = np.isin(saved["edges"], rings.edges)
        has_slot = is_local.repeat(links.longest[saved["edges"]] + 1)
        count = sum(name.startswith("held") for name in saved)
        buffered = [saved[f"held {index}"][is_local] for index in range(count)]
        inbox = Inbox(rings, buffered, k, adds="ages" not in saved)
        inbox.held = buffered
        slots, _ = rings.list_by_arrival(k)
        for index, transit in enumerate(inbox._transit):
            transit[slots] = saved[f"transit {index}"][has_slot]
        if not inbox.adds:
            inbox._sent[slots] = k - saved["ages"][has_slot]
            inbox._newest = k - saved["age"][is_local]
            inbox._is_unread = saved["is_unread"][is_local]
        return inbox


def _put(array: Array, slots: Ints, rows: Any) -> None:
    """Do ``array[places] = rows``, which is faster if each row is one element."""
    if array.shape[1]:
        row = f"V{array.strides[0]}"
        array.view(row).put(slots, np.ascontiguousarray(rows).view(row))
