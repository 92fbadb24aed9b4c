"""The order in which a rank's unread messages arrive, for receives from any rank."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import TYPE_CHECKING, final

from dectool.communicator import Channel
from dectool.communicator._wait_report import ANY_RANK, is_point_to_point

if TYPE_CHECKING:
    from dectool.sim._mailbox import Key

Address = tuple[int, Channel]
"""Destination and channel."""


@dataclass(eq=False, slots=True)
class _Inbox:
    """The next unread message from each source at one address.

    Attributes:
        times: The arrival [s] by source.
        heap: Arrival, rank in the group and source; it may have outdated entries.
        unsorted: The sources that are yet to enter the heap. Only the receiver knows its group.
    """

    times: dict[int, float] = field(default_factory=dict)
    heap: list[tuple[float, int, int]] = field(default_factory=list)
    unsorted: set[int] = field(default_factory=set)


@final
class Arrivals:
    """An index of the next unread point-to-point message from each source.

    A source's later messages are left out, so they cannot overtake that one.

    Args:
        on_message: Called with the address of each message that is added.
    """

    def __init__(self, on_message: Callable[[Address], None]) -> None:
        self._on_message = on_message
        self._inboxes: defaultdict[Address, _Inbox] = defaultdict(_Inbox)

    def add(self, key: Key, arrival: float) -> None:
        """Set the arrival [s] of a key's next message."""
        if is_point_to_point(key[2]):
            inbox = self._inboxes[key[1:]]
            inbox.times[key[0]] = arrival
            inbox.unsorted.add(key[0])
            self._on_message(key[1:])

    def discard(self, key: Key) -> None:
        """Note that a key has no unread message."""
        if (inbox := self._inboxes.get(key[1:])) is not None:
            inbox.times.pop(key[0], None)
            inbox.unsorted.discard(key[0])
            if not inbox.times:
                del self._inboxes[key[1:]]

    def find_first(self, address: Address, to_group: Callable[[int], int]) -> tuple[float, int]:
        """Return the earliest arrival [s], or ``inf``, and its lowest source in the group.

        ``to_group`` maps a rank of the whole run to its rank in the channel's group.
        """
        inbox = self._inboxes.get(address)
        if inbox is None:
            return math.inf, ANY_RANK
        heap = inbox.heap
        for source in inbox.unsorted:
            heappush(heap, (inbox.times[source], to_group(source), source))
        inbox.unsorted.clear()
        while inbox.times.get(heap[0][2]) != heap[0][0]:
            heappop(heap)
        return heap[0][:2]
