"""Passing a large result to the driver through shared memory, if both are on one machine.

Otherwise the result goes through the pipes of ``mpiexec``: four processes, in chunks of 4 KiB. The
driver tests whether it can map the memory by trying, since on another machine or in another
container the same process ID may belong to a different process.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from dectool.backends.mpi.memory._shared_memory import MemoryHandle, SharedMemory, attach

LARGE = 1 << 20
"""Minimum size of a result that is passed through shared memory [byte]."""

_PLACE = struct.Struct("<3q16s")


@contextmanager
def share_result(content: bytes) -> Iterator[bytes | None]:
    """Copy bytes to shared memory for the duration of the block; yield its packed location.

    Yields ``None`` if shared memory is unavailable.
    """
    try:
        memory = SharedMemory(len(content))
    except OSError:
        yield None
        return
    np.frombuffer(memory.map, np.uint8)[:] = np.frombuffer(content, np.uint8)
    yield _PLACE.pack(*memory.place)


def map_result(place: bytes) -> memoryview | None:
    """Map the memory at a packed location; ``None`` if this process cannot access it."""
    try:
        return np.frombuffer(attach(MemoryHandle(*_PLACE.unpack(place))), np.uint8).data
    except OSError:
        return None
