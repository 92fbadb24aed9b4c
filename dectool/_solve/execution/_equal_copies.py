"""Equal arrays in the reports of simulated ranks, such as an idle rank's model, exist once."""

from __future__ import annotations

from typing import Any, final
from weakref import WeakValueDictionary

import numpy as np

from dectool.algorithms._states import is_flat, map_leaves

_SMALLEST = 1 << 14
"""Size from which an array takes more memory than the rest of a report [byte]."""
_SAMPLE = 61
"""Entries of an array by which an equal one is looked up."""


@final
class EqualCopies:
    """The large arrays that reports still hold; nothing may change them."""

    def __init__(self) -> None:
        self._held: WeakValueDictionary[Any, np.ndarray[Any, Any]] = WeakValueDictionary()

    def share(self, value: Any) -> Any:
        """Return a copy for a report, with each array replaced by an earlier equal one."""
        return value if is_flat(value) else map_leaves(self._share_leaf, value)

    def _share_leaf(self, leaf: Any) -> Any:
        if type(leaf) is not np.ndarray or leaf.nbytes < _SMALLEST:
            return leaf
        if leaf.dtype.kind not in "fiub" or leaf.itemsize > 8 or not leaf.flags.c_contiguous:
            return leaf
        bits = _view_bits(leaf)
        key = leaf.dtype, leaf.shape, bits[:: len(bits) // _SAMPLE | 1].tobytes()
        earlier = self._held.get(key)
        if earlier is not None and np.array_equal(_view_bits(earlier), bits):
            return earlier
        self._held[key] = leaf
        return leaf


def _view_bits(array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    return array.reshape(-1).view(f"u{array.itemsize}")
