"""Names for types: NumPy arrays of any shape, type variables, and the kinds of dict."""

import builtins
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

Array = np.ndarray[Any, Any]
Floats = np.ndarray[Any, np.dtype[np.float64]]
Ints = np.ndarray[Any, np.dtype[np.int64]]
Bools = np.ndarray[Any, np.dtype[np.bool_]]
Bytes = np.ndarray[Any, np.dtype[np.uint8]]

FROZEN_DICT: type[dict[Any, Any]] = getattr(builtins, "frozendict", dict)
"""New in Python 3.15, and no subclass of dict."""
DICTS = (dict, FROZEN_DICT)
