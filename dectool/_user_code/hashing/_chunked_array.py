"""An array that is hashed without being built."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from numpy.typing import NDArray


class Pieces(NamedTuple):
    """A float64 array, by its shape and a function that yields its consecutive parts."""

    shape: tuple[int, ...]
    produce: Callable[[], Iterable[NDArray[Any]]]
