"""Arrays that move into shared memory when that is needed, and keep their address.

So views of them stay valid. Before a fork they become private again, without a copy: a child that
saves or evaluates a model has the values of that moment, as with any other array.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import sys
import threading
import weakref
from typing import Any, final

import numpy as np

from dectool.backends.mpi.memory._shared_memory import Place, SharedMemory, attach


@final
class Shareable(mmap.mmap):
    """Pages that hold one array; :func:`shareable_like` makes them.

    Attributes:
        lent: A lock, held from :meth:`share` on for as long as other processes use the array.
    """

    def __init__(self, *_: int) -> None:
        self.lent = threading.Lock()
        self._address = np.frombuffer(self, np.uint8).ctypes.data
        self._shared: SharedMemory | None = None
        self._others: dict[int, tuple[Place, Any]] = {}

    def share(self) -> Place:
        """Return where other processes can map the array.

        Raises:
            OSError: The system gives no shared memory.
        """
        if self._shared is None:
            shared = SharedMemory(len(self))
            np.frombuffer(shared.map, np.uint8)[:] = np.frombuffer(self, np.uint8)
            shared.move_to(self._address, mmap.MAP_SHARED)
            self._shared = shared
            _SHARED[self._address] = self
        return self._shared.place

    def withdraw(self) -> None:
        """Make the array private, unless it is lent; its pages are copied when they are written."""
        if not self.lent.acquire(blocking=False):
            return
        try:
            if self._shared is not None:
                self._shared.move_to(self._address, mmap.MAP_PRIVATE)
                self._shared = None
        finally:
            self.lent.release()

    def counterpart(self, rank: int, place: Place) -> Any:
        """Return the memory of another rank's array, which stays mapped as long as this one.

        Raises:
            OSError: It is out of reach.
        """
        if rank not in self._others or self._others[rank][0] != place:
            self._others[rank] = place, attach(place)
        return self._others[rank][1]


_SHARED: weakref.WeakValueDictionary[int, Shareable] = weakref.WeakValueDictionary()


def shareable_like(array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Return zeros like an array; on Linux their ``base`` is :class:`Shareable`."""
    if sys.platform != "linux":
        return np.zeros_like(array)
    pages = Shareable(-1, array.nbytes, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError, AttributeError):  # as NumPy does, if there are such pages
        pages.madvise(mmap.MADV_HUGEPAGE)
    return np.ndarray(array.shape, array.dtype, pages)


def _withdraw_all() -> None:
    for pages in list(_SHARED.values()):
        pages.withdraw()


if sys.platform == "linux":
    os.register_at_fork(before=_withdraw_all)
