"""Files in memory and their copy-on-write mappings, on each operating system."""

from __future__ import annotations

import mmap
import os
import sys
import tempfile
from typing import IO, Any

import numpy as np

from dectool._utils._system import load_libc, map_pages


def open_memory_file(size: int) -> IO[bytes]:
    """Return a file of ``size`` zero bytes that is deleted with its last mapping."""
    file: IO[bytes]
    if hasattr(os, "memfd_create"):
        file = os.fdopen(os.memfd_create("dectool"), "r+b")
    else:
        file = tempfile.TemporaryFile()  # noqa: SIM115
    file.truncate(size)
    return file


def map_privately(descriptor: int, offset: int, size: int) -> np.ndarray[Any, Any]:
    """Return some bytes of a file as an array whose changes nobody else sees.

    ``offset`` is a multiple of ``mmap.ALLOCATIONGRANULARITY``.
    """
    if sys.platform == "win32":
        memory = mmap.mmap(descriptor, size, access=mmap.ACCESS_COPY, offset=offset)
        return np.frombuffer(memory, np.uint8)
    mapping = _PrivateMapping(descriptor, offset, size)
    array = np.asarray(mapping)
    del mapping.__array_interface__  # read once; thousands would burden the garbage collector
    return array


if sys.platform != "win32":
    _LIBRARY = load_libc()

    class _PrivateMapping:
        """A private mapping of a file, unmapped when its last array is freed.

        Not ``mmap.mmap``, which keeps a file descriptor open for each mapping.
        """

        __slots__ = ("__array_interface__", "_address", "_size")

        def __init__(self, descriptor: int, offset: int, size: int) -> None:
            self._size = size
            self._address: int | None = None  # for `__del__`, if the call fails
            self._address = map_pages(None, size, mmap.MAP_PRIVATE, descriptor, offset)
            self.__array_interface__ = {
                "data": (self._address, False),
                "shape": (size,),
                "typestr": "|u1",
                "version": 3,
            }

        def __del__(self, munmap: Any = _LIBRARY.munmap) -> None:
            if self._address is not None:
                munmap(self._address, self._size)
