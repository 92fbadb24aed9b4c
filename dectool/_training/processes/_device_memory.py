"""The GPU memory through which the ranks of a simulation pass values, by CUDA IPC.

It has the methods of :class:`SharedFile` that move values. Copies are only enqueued, so a rank
calls :meth:`DeviceMemory.flush` before it lets other ranks use what it has written or read.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, final

from dectool._training.processes._shared_file import Allocation
from dectool.communicator.arrays._devices import OnDevice, device_arrays


@final
@dataclass(frozen=True, slots=True)
class DeviceOffset:
    """A position [byte] in the allocation that an IPC handle names."""

    handle: bytes
    start: int = 0

    def __add__(self, nbytes: int) -> DeviceOffset:
        return DeviceOffset(self.handle, self.start + nbytes)


@final
class DeviceMemory:
    """One process's access to that memory.

    Args:
        memory: The backend's ``IpcMemory``: the allocations that the process owns or has mapped.
        flush: Blocks until the work on all streams of the process is done.
    """

    def __init__(self, memory: Any, flush: Callable[[], None]) -> None:
        self._memory = memory
        self.flush = flush
        self._unused: defaultdict[int, list[DeviceOffset]] = defaultdict(list)

    def allocate(self, nbytes: int) -> Allocation:
        """Return a block of at least some bytes."""
        size = self._memory.round_up(nbytes)
        unused = self._unused[size]
        return Allocation(
            unused.pop() if unused else DeviceOffset(self._memory.share(size)), unused
        )

    def empty(self, shape: tuple[int, ...], dtype: str) -> OnDevice:
        """Return an uninitialized buffer of this process."""
        return device_arrays().empty(shape, dtype, "torch")

    def write(self, offset: DeviceOffset, buffer: OnDevice) -> None:
        """Copy a contiguous buffer to a position."""
        device_arrays().copy(self._view(offset, buffer), buffer)

    def read(self, offset: DeviceOffset, out: OnDevice) -> None:
        """Fill a contiguous buffer from a position."""
        device_arrays().copy(out, self._view(offset, out))

    def _view(self, offset: DeviceOffset, like: OnDevice) -> OnDevice:
        views: tuple[OnDevice] = self._memory.buffers(offset.handle, [like], offset.start)
        return views[0]
