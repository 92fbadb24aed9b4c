"""A Python number, or an array without axes, for each rank, stored in one array.

Code that does not know :class:`Scalars` sees a sequence of them, and handles them rank by rank.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, final

import numpy as np

from dectool._utils._types import Array

LARGEST_INTEGER = 1 << 31
"""Magnitude up to which integers have exact products in int64, and exact copies in float64."""


@final
class Scalars:
    """Rank i has ``flat[i]``.

    Args:
        flat: The numbers, (n,). Python's are float64, or int64 up to :data:`LARGEST_INTEGER`.
        are_arrays: Whether a rank has a view without axes, as ``np.where`` returns for numbers,
            instead of a Python number.
    """

    __slots__ = ("are_arrays", "flat")

    def __init__(self, flat: Array, *, are_arrays: bool = False) -> None:
        self.flat = flat
        self.are_arrays = are_arrays

    def __len__(self) -> int:
        return len(self.flat)

    def __getitem__(self, rank: int) -> Any:
        return self.flat[rank, ...] if self.are_arrays else self.flat.item(rank)

    def __iter__(self) -> Iterator[Any]:
        if self.are_arrays:
            return map(self.__getitem__, range(len(self)))
        numbers: list[Any] = self.flat.tolist()
        return iter(numbers)

    def __array__(self, dtype: Any = None, copy: Any = None) -> Array:
        return np.array(self.flat, dtype)


def read_numbers(rows: Any) -> Array | None:
    """Return the array (n,) of :class:`Scalars`, or of a list of small Python numbers of one type.

    The caller must not change the array of Python numbers.
    """
    if type(rows) is Scalars:
        return rows.flat
    if type(rows) is not list or (kind := type(rows[0])) not in (bool, int, float):
        return None
    if len({*map(type, rows)}) > 1 or (kind is int and max(map(abs, rows)) > LARGEST_INTEGER):
        return None
    return np.array(rows, kind)
