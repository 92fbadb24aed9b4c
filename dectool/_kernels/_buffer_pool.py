"""Reuse of the memory of large results after the program has dropped them.

The system clears each page of fresh memory, which takes a third of a kernel's speed.
"""

from __future__ import annotations

import math
import sys
import threading
from typing import Any

import numpy as np

from dectool._kernels._extension import Array

SMALLEST = 1 << 18
"""Smallest size of a result whose memory is reused [byte]; smaller ones are cheap to allocate."""

MOST, LARGEST = 8, 1 << 30
"""Largest number of results kept, and their largest total size [byte]."""


class Room:
    """A cache of large byte arrays; one is free when no view of it is left.

    Args:
        most: Number of arrays that are kept.
        largest: Their total size [byte], if that is limited.
    """

    def __init__(self, most: int = MOST, largest: int | None = LARGEST) -> None:
        self._most, self._largest = most, largest or math.inf
        self._lock = threading.Lock()
        self._kept: list[Array] = [np.empty(0, np.uint8)]
        self._unused = -1
        # Reference count of an unused array, measured, as it depends on the version of Python.
        self._unused = self._search(0)[1]
        self._kept.clear()

    def _search(self, size: int) -> tuple[Array | None, int]:
        """Return a free array of this size, and the reference count of the last array examined."""
        count = 0
        for memory in self._kept:
            if memory.nbytes == size:
                count = sys.getrefcount(memory)
                if count == self._unused:
                    return memory, count
        return None, count

    def find(self, shape: tuple[int, ...], kind: np.dtype[Any], size: int) -> Array:
        """Return an array of ``size`` bytes, from free memory if there is any."""
        memory, _ = self._search(size)
        if memory is None:
            memory = np.empty(size, np.uint8)
            self._kept.append(memory)
            while len(self._kept) > self._most or sum(m.nbytes for m in self._kept) > self._largest:
                del self._kept[0]
        shown: Array = memory.view(kind)
        return shown if len(shape) == 1 else shown.reshape(shape)

    def empty(self, shape: tuple[int, ...], kind: np.dtype[Any]) -> Array:
        """Return an array, from the cache unless another thread is using that."""
        size = math.prod(shape) * kind.itemsize
        if size < SMALLEST or not self._lock.acquire(blocking=False):
            return np.empty(shape, kind)
        try:
            return self.find(shape, kind, size)
        finally:
            self._lock.release()

    def clear(self) -> None:
        """Empty the cache; an array that is in use is freed with its last view."""
        with self._lock:
            self._kept.clear()


_ROOM = Room()
_IN_FLIGHT = Room(128)


def empty_message(shape: tuple[int, ...], dtype: Any) -> Array:
    """Return an :func:`empty` array for a message; between hosts, many are in flight at once."""
    return _IN_FLIGHT.empty(shape, np.dtype(dtype))


def clear_message_cache() -> None:
    """Give back the memory that :func:`empty_message` keeps for reuse."""
    _IN_FLIGHT.clear()


def clear_caches() -> None:
    """Give back the memory that :func:`empty` and :func:`empty_message` keep for reuse."""
    _ROOM.clear()
    _IN_FLIGHT.clear()


def empty(shape: tuple[int, ...], dtype: Any) -> Array:
    """Return an uninitialized array, like ``np.empty``, reusing memory if it is large.

    Example:
        >>> first = empty((1000, 1000), "float32")
        >>> address = first.ctypes.data
        >>> del first
        >>> empty((1000, 500), "float64").ctypes.data == address
        True
    """
    return _ROOM.empty(shape, np.dtype(dtype))


def empty_like(x: Array) -> Array:
    """Return an uninitialized array of the shape and dtype of another.

    Example:
        >>> empty_like(np.ones((2, 3), np.float32)).shape
        (2, 3)
    """
    shape, kind = x.shape, x.dtype
    return np.empty(shape, kind) if x.nbytes < SMALLEST else _ROOM.empty(shape, kind)
