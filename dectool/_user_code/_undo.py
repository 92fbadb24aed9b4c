"""Undoes what a run has written into the data that its code holds."""

from __future__ import annotations

import copy
import operator
import random
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from numbers import Number
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from dectool._user_code._caches import _Watch
from dectool._user_code._code import assigned_in, is_user_module
from dectool._user_code._walk import read_cells, read_slots
from dectool._utils._optional import is_tensor
from dectool._utils._origin import is_builtin

_MOST_BYTES = 1 << 27
"""Total size of the arrays that are copied so that a run can start over."""

_CONTAINERS = (dict, list, set, deque)
_CONSTANTS = (
    type(None), Number, np.generic, np.dtype, str, bytes, tuple, frozenset, range, slice, property,
    ModuleType,
)  # fmt: skip
_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
"""Their states are replaced for a run, and put back after it."""


def can_undo(reached: list[Any]) -> bool:
    """Return whether :func:`prepare_undo` covers all the state of some objects, at a small cost."""
    arrays = [one for one in reached if isinstance(one, np.ndarray) and one.flags.writeable]
    return not any(map(_is_opaque, reached)) and sum(one.nbytes for one in arrays) <= _MOST_BYTES


def prepare_undo(reached: Iterable[Any], largest: int = _MOST_BYTES) -> Callable[[], None]:
    """Return a function that restores some objects, once.

    An array of more than ``largest`` bytes counts as constant data.
    """
    stack = ExitStack()
    for value in reached:
        _save(value, stack, largest)
    return stack.close


def is_dense_tensor(value: Any) -> bool:
    """Return whether a value is a tensor that :func:`prepare_undo` can copy."""
    return is_tensor(value) and bool(value.is_contiguous())


def _is_opaque(value: Any) -> bool:
    """Return whether an object may have a state besides its attributes and items."""
    if isinstance(value, np.ndarray):
        return bool(value.dtype.hasobject)
    if isinstance(value, (*_CONTAINERS, *_CONSTANTS, *_GENERATORS)) or callable(value):
        return False
    if type(value) is _Watch:  # it changes only between runs
        return False
    return is_tensor(value) or not hasattr(value, "__dict__")


def _save(value: Any, stack: ExitStack, largest: int) -> None:
    """Make ``stack`` restore one object when it closes."""
    if isinstance(value, _CONTAINERS):
        stack.callback(restore_items, value, copy.copy(value))
    elif isinstance(value, np.ndarray):
        if value.flags.writeable and value.nbytes <= largest:
            stack.callback(np.copyto, value, value.copy())
    elif isinstance(value, np.random.Generator):
        stack.callback(setattr, value.bit_generator, "state", value.bit_generator.state)
    elif isinstance(value, FunctionType):
        names, nonlocals = assigned_in(value.__code__)
        variables = value.__globals__
        stack.callback(variables.update, {k: variables[k] for k in names if k in variables})
        cells = dict(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
        for name, before in read_cells(value).items():
            if name in nonlocals:
                stack.callback(setattr, cells[name], "cell_contents", before)
        stack.callback(restore_items, vars(value), dict(vars(value)))
    elif isinstance(value, ModuleType):
        if is_user_module(value.__name__):
            stack.callback(vars(value).update, dict(vars(value)))
    elif isinstance(value, type):
        if not is_builtin(value):
            stack.callback(_restore_attributes, value, dict(vars(value)))
    elif is_tensor(value):
        if value.is_contiguous() and value.nbytes <= largest:
            stack.callback(value.data.copy_, value.data.clone())
    else:
        for name, before in read_slots(value).items():
            stack.callback(object.__setattr__, value, name, before)


def restore_items(value: Any, before: Any) -> None:
    """Give a container the items of its shallow copy again."""
    pair = (value.values(), before.values()) if isinstance(value, dict) else (value, before)
    # A copy of a set may have another order.
    differ = (
        [value != before] if isinstance(value, set) else map(operator.is_not, *pair, strict=False)
    )
    if len(value) != len(before) or any(differ):
        value.clear()
        (value.extend if isinstance(value, list | deque) else value.update)(before)


def _restore_attributes(kind: type, before: dict[str, Any]) -> None:
    for name in vars(kind).keys() - before.keys():
        delattr(kind, name)
    for name, value in before.items():
        if vars(kind).get(name) is not value:
            setattr(kind, name, value)
