"""Random numbers that are hashes of a key.

Invariant: a sample depends only on its key, never on the order of events.
"""

from __future__ import annotations

import bisect
import hashlib
import math
from typing import final


def hash_key(*key: object) -> int:
    """Return 64 random bits for a key."""
    return int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=8).digest(), "little")


def uniform(*key: object) -> float:
    """Return the deterministic uniform sample in [0, 1) for a key.

    Example:
        >>> uniform(0, "link", 1, 2) == uniform(0, "link", 1, 2) != uniform(0, "link", 1, 3)
        True
    """
    return (hash_key(*key) >> 11) * 2.0**-53


def exponential(mean: float, *key: object) -> float:
    """Return the deterministic exponential sample for a key."""
    return -mean * math.log1p(-uniform(*key))


@final
class Periods:
    """Alternating "off" and "on" periods of exponential length, generated as far as needed.

    Args:
        mean_off: Mean time before and between "on" periods [s].
        mean_on: Mean length of an "on" period [s].
        key: Key of the random numbers.
    """

    def __init__(self, mean_off: float, mean_on: float, *key: object) -> None:
        self._means = (mean_off, mean_on)
        self._key = key
        # Time 0, then the beginnings and ends of periods in turn.
        self._changes: list[float] = [0.0]

    def _extend(self, time: float) -> None:
        changes = self._changes
        while changes[-1] <= time:
            number = len(changes)
            mean = self._means[(number - 1) % 2]
            changes.append(changes[-1] + exponential(mean, *self._key, number))

    def next_change(self, time: float) -> tuple[bool, float]:
        """Return whether ``time`` lies in a period, and when that changes next."""
        self._extend(time)
        place = bisect.bisect_right(self._changes, time)
        return place % 2 == 0, self._changes[place]

    def meets(self, start: float, stop: float) -> bool:
        """Return whether a period overlaps the closed interval from ``start`` to ``stop``."""
        inside, change = self.next_change(start)
        return inside or change <= stop
