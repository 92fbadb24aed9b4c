"""Stand-ins for the functions that would turn a batched value into a plain one.

``float``, ``math.sqrt`` and ``np.array`` cannot be overloaded by their argument, and ``np.zeros``
has none. While a step runs in groups, its code finds these stand-ins under their names.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, final

import numpy as np

from dectool._batched._functions import call_function
from dectool._batched._rules import LARGEST_COPY, share
from dectool._batched._values import RANKS, Batched, for_each_rank
from dectool._user_code._walk import list_names, list_referents

_CREATING = (
    np.arange, np.array, np.asarray, np.empty, np.eye, np.full, np.identity, np.ones, np.zeros,
)  # fmt: skip
"""Their new arrays are batched, so that each rank can write into its own."""
_OF_ONE_ARRAY = (
    np.argmax, np.argmin, np.argsort, np.linalg.norm, np.max, np.mean, np.median, np.min, np.prod,
    np.sort, np.std, np.sum, np.var,
)  # fmt: skip
"""They convert a list in their first argument to an array."""
_OF_NUMBERS = [value for name, value in vars(math).items() if callable(value) and name[0] != "_"]
_TYPE_OF = frozenset({"type", "__class__", "__annotations__", "fields"})
"""Names through which code can get the types ``float`` and ``int`` themselves."""


@final
class Conversions:
    """Creates the stand-ins for code that reaches some objects."""

    def __init__(self, reachable: list[Any]) -> None:
        # The code may compare a function that it holds as a value with its name, using `is`.
        holders = [value for value in reachable if type(value) is not FunctionType]
        self._held = {
            id(value)
            for holder in holders
            for value in list_referents(holder)
            if value is not type(holder)
        }
        if any(_TYPE_OF & list_names(value) for value in reachable):  # as in `type(x) is float`
            self._held |= {id(float), id(int)}

    def adapt(self, value: Any) -> Any:
        """Return the stand-in of a module or a function, if it has one."""
        if id(value) in self._held:
            return None
        if any(value is module for module in (math, np, np.linalg)):
            return _Module(value, self)
        calls: Iterable[tuple[Iterable[object], Any]] = (
            (_CREATING, _create),
            (_OF_ONE_ARRAY, _call_on_list),
            (_OF_NUMBERS, _call_on_numbers),
        )
        for functions, call in calls:
            if any(value is function for function in functions):
                return partial(call, value)
        return None

    def adapt_builtin(self, name: str) -> Any:
        """Return the stand-in of a built-in name, if it has one."""
        kind = {"float": float, "int": int}.get(name)
        return None if kind is None or id(kind) in self._held else NumberType(kind)


@final
class _Module:
    def __init__(self, module: ModuleType, conversions: Conversions) -> None:
        self._module = module
        self._conversions = conversions

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._module, name)
        return vars(self).setdefault(name, self._conversions.adapt(value) or value)


@final
class NumberType:
    """Stands for ``float`` or ``int``: as a conversion, as a dtype, and in ``isinstance``."""

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self.dtype: np.dtype[Any] = np.dtype(kind)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return _call_on_numbers(self._kind, *args, **options)

    def __instancecheck__(self, value: Any) -> bool:
        return isinstance(value, self._kind)


def _has_batched(value: Any) -> bool:
    if type(value) in (list, tuple, deque):
        return any(map(_has_batched, value))
    return type(value) is Batched


def _call_on_numbers(function: Any, /, *args: Any, **options: Any) -> Any:
    if _has_batched(args):
        return for_each_rank(function, *args, **options)
    return function(*args, **options)


def _call_on_list(function: Any, /, *args: Any, **options: Any) -> Any:
    if args and type(args[0]) is not Batched and _has_batched(args[0]):
        return function(call_function(np.array, list(args[0])), *args[1:], **options)
    return function(*args, **options)


def _create(function: Any, /, *args: Any, **options: Any) -> Any:
    if _has_batched((*args, *options.values())):
        listed = [list(value) if type(value) is deque else value for value in args]
        return call_function(function, *listed, **options)
    array = function(*args, **options)
    is_new = array.base is None and not any(array is given for given in (*args, *options.values()))
    is_usual = array.ndim and array.dtype.kind in "biufc" and array.flags.c_contiguous
    if RANKS.get() and is_new and is_usual and array.nbytes <= LARGEST_COPY:
        return Batched(share(array, RANKS.get()).copy())
    return array
