"""Undoes what a run has written into the data that its code holds, so that it can start over."""

from __future__ import annotations

import copy
import random
from collections import deque
from collections.abc import Callable
from numbers import Number
from types import ModuleType
from typing import Any

import numpy as np

from dectool.communicator._reach import find_reachable
from dectool.problems._differentiable import is_tensor

_LARGEST = 1 << 27
"""Size of the arrays [byte] up to which they are copied."""

_CONTAINERS = (dict, list, set, deque)
_CONSTANTS = (
    type(None), Number, np.generic, np.dtype, str, bytes, tuple, frozenset, range, slice, property,
    ModuleType,
)  # fmt: skip
_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
"""Their states are replaced for a run, and put back after it."""


def prepare_undo(code: Any) -> Callable[[], None] | None:
    """Return a function that restores all data that some code reaches; ``None`` if none can."""
    reached = find_reachable(code)
    arrays = [one for one in reached if isinstance(one, np.ndarray) and one.flags.writeable]
    if any(map(_is_opaque, reached)) or sum(array.nbytes for array in arrays) > _LARGEST:
        return None
    containers = [one for one in reached if isinstance(one, _CONTAINERS)]
    saved = [(one, copy.copy(one)) for one in (*arrays, *containers)]

    def undo() -> None:
        for value, before in saved:
            if isinstance(value, np.ndarray):
                value[...] = before
            else:
                value.clear()
                (value.extend if isinstance(value, list | deque) else value.update)(before)

    return undo


def _is_opaque(value: Any) -> bool:
    """Return whether an object may have a state besides its attributes and items."""
    if isinstance(value, np.ndarray):
        return bool(value.dtype.hasobject)
    if isinstance(value, (*_CONTAINERS, *_CONSTANTS, *_GENERATORS)) or callable(value):
        return False
    return is_tensor(value) or not hasattr(value, "__dict__")
