"""The order in which a rank's unread messages arrive, for receives from any rank."""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush
from typing import TYPE_CHECKING, final

from dectool.communicator import Channel
from dectool.communicator._report import ANY_RANK, is_point_to_point

if TYPE_CHECKING:
    from dectool.sim._mailbox import Key

Address = tuple[int, Channel]
"""Destination and channel."""


@final
class Arrivals:
    """An index of the next unread point-to-point message from each source.

    A source's later messages are left out, so they cannot overtake that one.

    Args:
        on_message: Called with the address of each message that is added.
    """

    def __init__(self, on_message: Callable[[Address], None]) -> None:
        self._on_message = on_message
        # The arrival by source, and a heap of (arrival, source) that may have outdated entries.
        self._inboxes: dict[Address, tuple[dict[int, float], list[tuple[float, int]]]] = {}

    def add(self, key: Key, arrival: float) -> None:
        """Set the arrival [s] of a key's next message."""
        if not is_point_to_point(key[2]):
            return
        address = key[1:]
        times, heap = self._inboxes.setdefault(address, ({}, []))
        times[key[0]] = arrival
        heappush(heap, (arrival, key[0]))
        if len(heap) > 2 * len(times):
            heap[:] = sorted((time, source) for source, time in times.items())
        self._on_message(address)

    def discard(self, key: Key) -> None:
        """Note that a key has no unread message."""
        address = key[1:]
        if (inbox := self._inboxes.get(address)) is not None:
            times, _ = inbox
            times.pop(key[0], None)
            if not times:
                del self._inboxes[address]

    def find_first(self, address: Address) -> tuple[float, int]:
        """Return the earliest arrival [s] and its lowest source; ``inf`` if nothing is known."""
        inbox = self._inboxes.get(address)
        if inbox is None:
            return math.inf, ANY_RANK
        times, heap = inbox
        while times.get(heap[0][1]) != heap[0][0]:
            heappop(heap)
        return heap[0]
