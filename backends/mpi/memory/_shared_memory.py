"""Anonymous shared memory that other processes of the node can map.

It has no name in any file system, so a killed job leaves nothing behind. Other processes open it
through its creator's file descriptor in ``/proc``, and it is freed when the last process unmaps it.

Process IDs and file descriptors are reused, and differ between PID namespaces. The memory therefore
ends in random bytes, its *mark*, which a process verifies before it uses a mapping.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import stat
import sys
import weakref
from ctypes import c_int, c_long, c_size_t, c_void_p
from functools import cache
from typing import Any, NamedTuple

MOST_RANKS = 1024
"""Maximum number of ranks on a node that can share memory; must match `_shared.h`."""

_MARK = 16
"""Size of the mark [byte]."""

_CLOSE_ON_EXEC = 1
"""MFD_CLOEXEC of the C library."""

_FIXED = 0x10
"""MAP_FIXED of the C library."""


class MemoryHandle(NamedTuple):
    """Location of shared memory: process ID, file descriptor, size [byte] and mark."""

    process: int
    descriptor: int
    size: int
    mark: bytes


class SharedMemory:
    """Memory of this process that other processes can map.

    Args:
        size: Size [byte]; pages that are never touched take no memory.

    Raises:
        OSError: The system is out of memory, or has no anonymous files.
    """

    def __init__(self, size: int) -> None:
        """Create and map an anonymous file, which other processes can open with ``place``."""
        self._descriptor = _create_anonymous_file()
        # Other processes verify these random bytes, since process IDs and descriptors are reused.
        mark = os.urandom(_MARK)
        try:
            # Writing past the end also sets the size of the file.
            os.pwrite(self._descriptor, mark, size)
            self.map = _map_file(self._descriptor, size)
        except BaseException:
            os.close(self._descriptor)
            raise
        self.place = MemoryHandle(os.getpid(), self._descriptor, size, mark)
        # Existing mappings stay valid. A __del__ could run after the exit has cleared this module.
        weakref.finalize(self, os.close, self._descriptor).atexit = False

    def move_to(self, address: int, flags: int) -> None:
        """Map the memory over pages that the caller owns, and release ``map``.

        Args:
            address: Address of the first page.
            flags: ``mmap.MAP_SHARED`` or ``mmap.MAP_PRIVATE``.
        """
        mode = mmap.PROT_READ | mmap.PROT_WRITE, flags | _FIXED
        if _load_libc().mmap(address, self.place.size, *mode, self._descriptor, 0) != address:
            raise _last_os_error()
        self.map = None


def attach(place: MemoryHandle) -> Any:
    """Map the memory of another process.

    It is opened through that process's descriptor in ``/proc``. The random bytes after its end
    (``place.mark``) prove that it is the expected memory.

    Raises:
        OSError: The memory no longer exists, or its process is inaccessible.
    """
    path = f"/proc/{place.process}/fd/{place.descriptor}"
    # The descriptor may have been reused. Check before opening it, since it could be a device.
    if not stat.S_ISREG(os.stat(path).st_mode):
        raise OSError(f"{path} is not a shared memory segment")
    descriptor = os.open(path, os.O_RDWR)
    try:
        if os.pread(descriptor, _MARK, place.size) != place.mark:
            raise OSError(f"{path} is not the expected shared memory segment")
        return _map_file(descriptor, place.size)
    finally:
        os.close(descriptor)


def _create_anonymous_file() -> int:
    """Return the descriptor of a new anonymous file in memory.

    Raises:
        OSError: The system has no such files.
    """
    if sys.platform == "linux":
        if hasattr(os, "memfd_create"):
            return os.memfd_create("dectool")
        # Python was built for an older C library, without memfd_create.
        make = getattr(_load_libc(), "memfd_create", None)
        if make is not None:
            descriptor: int = make(b"dectool", _CLOSE_ON_EXEC)
            if descriptor < 0:
                raise _last_os_error()
            return descriptor
    raise OSError("this system does not support anonymous shared memory")


def _map_file(descriptor: int, size: int) -> Any:
    """Map a file as a ctypes array, which has an address; it keeps no descriptor open."""
    return (ctypes.c_char * size).from_buffer(mmap.mmap(descriptor, size, trackfd=False))


@cache
def _load_libc() -> ctypes.CDLL:
    """Return the C library, with the signature of ``mmap``."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.argtypes = [c_void_p, c_size_t, c_int, c_int, c_int, c_long]
    libc.mmap.restype = c_void_p
    return libc


def _last_os_error() -> OSError:
    """Return the error of this thread's latest call to the C library."""
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number))
