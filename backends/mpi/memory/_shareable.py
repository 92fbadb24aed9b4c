"""Arrays that move into shared memory on demand, without changing their address.

Existing views therefore stay valid. Before a fork, the arrays become private again (copy-on-write),
so a child that saves or evaluates a model sees a snapshot, as with any other array.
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

from dectool.backends.mpi.memory._shared_memory import MemoryHandle, SharedMemory, attach


@final
class Shareable(mmap.mmap):
    """Memory pages that hold one array; created by :func:`shareable_like`."""

    def __init__(self, *_: int) -> None:
        """Track private pages that can later move into shared memory at the same address.

        The arguments are those of ``mmap.mmap``, whose ``__new__`` has already used them.
        """
        # Held from `share` on, for as long as other processes use the array.
        self.lent = threading.Lock()
        self._address = np.frombuffer(self, np.uint8).ctypes.data
        self._shared: SharedMemory | None = None  # `None` while the pages are private
        # The location and mapping of other ranks' arrays, by rank.
        self._others: dict[int, tuple[MemoryHandle, Any]] = {}

    def share(self) -> MemoryHandle:
        """Move the array into shared memory if needed; return its location for other processes.

        Raises:
            OSError: Shared memory is unavailable.
        """
        if self._shared is None:
            shared = SharedMemory(len(self))
            np.frombuffer(shared.map, np.uint8)[:] = np.frombuffer(self, np.uint8)
            # Mapping the copy over the array's own pages keeps all existing views valid.
            shared.move_to(self._address, mmap.MAP_SHARED)
            self._shared = shared
            # Registered arrays are made private again before a fork.
            _SHARED[self._address] = self
        return self._shared.place

    def withdraw(self) -> None:
        """Make the array private (copy-on-write), unless other processes are using it.

        It is called before a fork, so that the child sees a snapshot. ``lent`` is locked for as
        long as other processes use the array.
        """
        if not self.lent.acquire(blocking=False):
            return
        try:
            if self._shared is not None:
                self._shared.move_to(self._address, mmap.MAP_PRIVATE)
                self._shared = None
        finally:
            self.lent.release()

    def counterpart(self, rank: int, place: MemoryHandle) -> Any:
        """Return the memory of another rank's array, which stays mapped as long as this one.

        The mapping is cached by rank, and renewed if that rank offers another location (``place``).

        Raises:
            OSError: The memory cannot be mapped.
        """
        if rank not in self._others or self._others[rank][0] != place:
            self._others[rank] = place, attach(place)
        return self._others[rank][1]


_SHARED: weakref.WeakValueDictionary[int, Shareable] = weakref.WeakValueDictionary()


def shareable_like(array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Like ``np.zeros_like``, but on Linux the result's ``base`` is a :class:`Shareable`.

    Such an array can later move into shared memory without changing its address.
    """
    if sys.platform != "linux":
        return np.zeros_like(array)
    pages = Shareable(-1, array.nbytes, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError, AttributeError):  # as in NumPy, if huge pages are available
        pages.madvise(mmap.MADV_HUGEPAGE)
    return np.ndarray(array.shape, array.dtype, pages)


def _withdraw_all() -> None:
    for pages in list(_SHARED.values()):
        pages.withdraw()


if sys.platform == "linux":
    os.register_at_fork(before=_withdraw_all)
