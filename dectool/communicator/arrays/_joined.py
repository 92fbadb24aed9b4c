"""A flat buffer whose pieces stay where they are, such as the gradients of a bucket."""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections.abc import Sequence
from typing import final

import numpy as np

from dectool._kernels._buffer_pool import empty_message
from dectool._utils._types import Array


@final
class Joined:
    """The concatenation of arrays, which is only read.

    Args:
        pieces: Arrays of one dtype; at least one.
        into: Memory of the same size for a copy, or for the result of a collective.
    """

    __slots__ = ("_pieces", "_starts", "dtype", "into", "itemsize", "nbytes", "shape", "size")

    def __init__(self, pieces: Sequence[Array], into: Array | None = None) -> None:
        self.dtype, self.itemsize, self.into = pieces[0].dtype, pieces[0].itemsize, into
        self._pieces = [one.ravel() for one in pieces if one.size]
        self._starts = [0, *itertools.accumulate(map(len, self._pieces))]
        self.size = self._starts[-1]
        self.shape, self.nbytes = (self.size,), self.size * self.itemsize

    def slice(self, start: int, stop: int) -> list[Array]:
        """Return views of the elements from ``start`` to ``stop``."""
        views, k = [], bisect_right(self._starts, start) - 1
        while start < stop:
            first = self._starts[k]
            views.append(self._pieces[k][start - first : stop - first])
            k, start = k + 1, self._starts[k + 1]
        return views

    def view_bytes(self, start: int, stop: int) -> list[memoryview]:
        """Return views of the bytes from ``start`` to ``stop``, which lie between elements."""
        views = self.slice(start // self.itemsize, stop // self.itemsize)
        return [one.view(np.uint8).data for one in views]

    def find_room(self) -> Array:
        """Return ``into``, or else an uninitialized array of this size."""
        return empty_message(self.shape, self.dtype) if self.into is None else self.into

    def copy(self) -> Array:
        """Return the values as one array, in :meth:`find_room`."""
        room = self.find_room()
        return np.concatenate(self._pieces, out=room) if self._pieces else room


def find_joined(buffers: Sequence[object]) -> Joined | None:
    """Return the one buffer of a collective, if it is joined."""
    return buffers[0] if buffers and isinstance(buffers[0], Joined) else None
