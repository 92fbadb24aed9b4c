"""Copy-on-write copies of arrays: private mappings of one unlinked file.

A dataset that 10,000 ranks only read is held in memory once.
"""

from __future__ import annotations

import mmap
import weakref
from collections.abc import Hashable, Mapping
from typing import Any, NamedTuple

import numpy as np

from dectool._utils._types import Array
from dectool.sim._memory_files import map_privately, open_memory_file

_MOST = 30_000
"""Maximum number of live mappings; Linux allows 65,530 per process, shared with other code."""
_MOST_SEPARATE = 8
"""Arrays that a rank maps one by one, before it maps the whole file. Windows reserves memory for
all of a private mapping, so a rank that reads only its shard must not map those of the others."""
_ALIGNMENT = 64

_live = weakref.WeakValueDictionary[int, Array]()


class _Entry(NamedTuple):
    """Where an array lies in the file; offset and size are in bytes."""

    offset: int
    size: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    strides: tuple[int, ...]

    def view(self, memory: Any, start: int = 0) -> Array:
        """Return the array in a mapping that begins at byte ``start`` of the file."""
        return np.ndarray(self.shape, self.dtype, memory, self.offset - start, self.strides)


class Pages:
    """The contents of some arrays, of which each rank gets one copy.

    Args:
        arrays: By any key; none is empty, and their dtypes hold no Python objects.
        ranks: Number of ranks.
    """

    def __init__(self, arrays: Mapping[Hashable, Array], ranks: int) -> None:
        self._entries: dict[Hashable, _Entry] = {}
        self._size = 0
        for key, x in arrays.items():
            strides = np.empty_like(x).strides
            self._entries[key] = _Entry(self._size, x.nbytes, x.shape, x.dtype, strides)
            self._size += x.nbytes + -x.nbytes % _ALIGNMENT
        # By rank: how many more arrays it may map separately, and its mapping of the whole file.
        self._separate = [min(_MOST_SEPARATE, _MOST // ranks - 1)] * ranks
        self._whole = weakref.WeakValueDictionary[int, Array]()
        if arrays:
            self._file = open_memory_file(self._size)
            weakref.finalize(self, self._file.close)
            with mmap.mmap(self._file.fileno(), self._size) as shared:
                for key, x in arrays.items():
                    self._entries[key].view(shared)[...] = x
            self._original = self._map(0, self._size)

    def __contains__(self, key: Hashable) -> bool:
        return key in self._entries

    def copy(self, key: Hashable, rank: int) -> Array:
        """Return a rank's writable copy of an array; call it once for each array and rank."""
        entry = self._entries[key]
        if (memory := self._whole.get(rank)) is not None:
            return entry.view(memory)
        if len(_live) >= _MOST:
            return entry.view(self._original).copy(order="K")
        if self._separate[rank] > 0:
            self._separate[rank] -= 1
            start = entry.offset - entry.offset % mmap.ALLOCATIONGRANULARITY
            return entry.view(self._map(start, entry.offset + entry.size), start)
        memory = self._map(0, self._size)
        self._whole[rank] = memory
        return entry.view(memory)

    def _map(self, start: int, stop: int) -> Array:
        memory = map_privately(self._file.fileno(), start, stop - start)
        _live[id(memory)] = memory
        return memory
