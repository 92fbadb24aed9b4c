"""The memory that all ranks of a simulation share.

It is one file without a name, so the system frees it when the last process ends, however that
happens. On Linux it lies in memory, but not in ``/dev/shm``, which containers keep small. Ranks
copy to it and from it rather than map it: it can then grow without their notice, and a lack of
memory is an error and not a signal.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, final

import numpy as np

from dectool._kernels import empty
from dectool.errors import BackendError

_SMALLEST = mmap.ALLOCATIONGRANULARITY
"""Size of the smallest block, which aligns all of them with pages [byte]."""

_LARGE = 1 << 20
"""Size from which the memory of an unused block is worth giving back [byte]."""


def create_file() -> int:
    """Return the descriptor of a new, empty file."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("dectool-simulation")
    with tempfile.TemporaryFile(prefix="dectool-simulation-") as file:
        return os.dup(file.fileno())


@final
class Allocation:
    """A part of shared memory that one process writes, and reuses once this object is deleted.

    Attributes:
        offset: Its position in the file [byte], or on the GPU.
    """

    __slots__ = ("_unused", "offset")

    def __init__(self, offset: Any, unused: list[Any]) -> None:
        self.offset = offset
        self._unused = unused

    def __del__(self) -> None:
        self._unused.append(self.offset)


@final
class SharedFile:
    """One process's access to the file.

    Args:
        descriptor: The result of :func:`create_file`, inherited from the simulator.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._unused: defaultdict[int, list[int]] = defaultdict(list)

    def allocate(self, nbytes: int) -> Allocation:
        """Return a block of at least some bytes; only what is written takes memory."""
        # Few sizes, so that messages of varying size find blocks to reuse.
        size = max(_SMALLEST, 1 << (nbytes - 1).bit_length())
        unused = self._unused[size]
        if unused:
            return Allocation(unused.pop(), unused)
        if size >= _LARGE:  # the sizes have changed, as after the first broadcast of a model
            self._release_unused()
        with self.lock(0):  # the first bytes belong to no block
            offset = max(_SMALLEST, os.fstat(self._descriptor).st_size)
            with _explain_errors():
                os.ftruncate(self._descriptor, offset + size)
        return Allocation(offset, unused)

    def _release_unused(self) -> None:
        """Give the memory of large, unused blocks back to the system, where that is possible."""
        for size, offsets in self._unused.items():
            for offset in offsets if size >= _LARGE and sys.platform == "linux" else ():
                with suppress(OSError), mmap.mmap(self._descriptor, size, offset=offset) as block:
                    block.madvise(mmap.MADV_REMOVE)

    empty = staticmethod(empty)

    def flush(self) -> None:
        """Do nothing, since a copy is done when its call returns."""

    def write(self, offset: int, array: np.ndarray[Any, Any]) -> None:
        """Copy an array to a position [byte]."""
        data = _as_bytes(np.ascontiguousarray(array))
        done = 0
        while done < len(data):  # one call moves at most 2 GiB
            with _explain_errors():
                done += os.pwrite(self._descriptor, data[done:], offset + done)

    def read(self, offset: int, out: np.ndarray[Any, Any]) -> None:
        """Fill an array from a position [byte]."""
        target = out if out.flags.c_contiguous else np.empty(out.shape, out.dtype)
        data = _as_bytes(target)
        done = 0
        while done < len(data):
            count = os.preadv(self._descriptor, [data[done:]], offset + done)
            assert count, "the block lies within the file"
            done += count
        if target is not out:
            out[...] = target

    @contextmanager
    def lock(self, offset: int, *, blocking: bool = True) -> Iterator[bool]:
        """Exclude other processes from one byte; yield whether that has succeeded."""
        try:
            flags = fcntl.LOCK_EX if blocking else fcntl.LOCK_EX | fcntl.LOCK_NB
            fcntl.lockf(self._descriptor, flags, 1, offset)
        except BlockingIOError, PermissionError:
            is_locked = False
        else:
            is_locked = True
        try:
            yield is_locked
        finally:
            if is_locked:
                fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 1, offset)


def _as_bytes(array: np.ndarray[Any, Any]) -> memoryview:
    return array.reshape(-1).view(np.uint8).data


@contextmanager
def _explain_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BackendError(
            f"the memory that simulated ranks share cannot grow ({error.strerror}); use fewer "
            "ranks or a smaller model, or raise the limit on file sizes (ulimit -f)"
        ) from None
