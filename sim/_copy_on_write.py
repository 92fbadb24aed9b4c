"""Copy-on-write copies of large arrays: private mappings of one unlinked file.

A dataset that 10,000 ranks only read is held in memory once.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import tempfile
from typing import Any

import numpy as np

_LIBRARY = ctypes.CDLL(None, use_errno=True)
_LIBRARY.mmap.restype = ctypes.c_void_p
_LIBRARY.mmap.argtypes = [
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
]
_LIBRARY.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_FAILED = ctypes.c_void_p(-1).value
_MOST = 30_000
"""Maximum number of live mappings; Linux allows 65,530 per process, shared with other code."""


class _PrivateMapping:
    """A private mapping of a file, unmapped when its last array is freed.

    Not ``mmap.mmap``, which keeps a file descriptor open for each mapping.
    """

    __slots__ = ("__array_interface__", "_address", "_size")

    count = 0

    def __init__(self, file: int, size: int) -> None:
        self._size = size
        self._address = _LIBRARY.mmap(
            None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE, file, 0
        )
        if self._address == _FAILED:
            self._address = None
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        type(self).count += 1
        self.__array_interface__ = {
            "data": (self._address, False),
            "shape": (size,),
            "typestr": "|u1",
            "version": 3,
        }

    def __del__(self, munmap: Any = _LIBRARY.munmap) -> None:
        if self._address is not None:
            munmap(self._address, self._size)
            type(self).count -= 1


class Pages:
    """The contents of an array, from which any number of copies are made.

    Args:
        x: The array; its dtype holds no Python objects.
    """

    def __init__(self, x: np.ndarray[Any, Any]) -> None:
        like = np.empty_like(x, subok=False)
        self._shape, self._dtype, self._strides = x.shape, x.dtype, like.strides
        self._size = x.nbytes
        if hasattr(os, "memfd_create"):
            self._file = os.memfd_create("dectool")
        else:
            with tempfile.TemporaryFile() as file:
                self._file = os.dup(file.fileno())
        os.truncate(self._file, self._size)
        with mmap.mmap(self._file, self._size) as shared:
            there = np.ndarray(self._shape, self._dtype, shared, strides=self._strides)
            there[...] = x
            del there
        self._first = self._map()

    def __del__(self, close: Any = os.close) -> None:
        close(self._file)

    def copy(self) -> np.ndarray[Any, Any]:
        """Return an independent, writable copy of the array."""
        return self._map() if _PrivateMapping.count < _MOST else self._first.copy(order="K")

    def _map(self) -> np.ndarray[Any, Any]:
        memory = _PrivateMapping(self._file, self._size)
        there = np.asarray(memory)
        del memory.__array_interface__  # read once; thousands would burden the garbage collector
        return np.ndarray(self._shape, self._dtype, there, strides=self._strides)
