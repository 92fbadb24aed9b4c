"""Finds the objects and functions that a user's code can reach, without running it."""

from __future__ import annotations

import functools
import random
from collections import deque
from collections.abc import Iterable
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from dectool._utils._code import globals_in, is_dectool, is_user_module, names_in
from dectool._utils._origin import is_builtin
from dectool.topology import Schedule


def find_reachable(root: Any, *skipped: Any) -> list[Any]:
    """Return the user's objects and functions that an object refers to, itself included.

    The order depends only on the structure, so it is the same in another process. The search
    does not enter ``skipped``.
    """
    seen: dict[int, Any] = {}
    left = [root]
    closed = {*map(id, skipped)}
    while left:
        if id(value := left.pop()) not in seen:
            seen[id(value)] = value
            left.extend(() if id(value) in closed else _referents(value))
    return [*seen.values()]


def list_names(value: Any) -> set[Any]:
    """Return the names and constants in a function of the user; nothing for any other value."""
    if not isinstance(value, FunctionType) or is_dectool(value.__module__):
        return set()
    return {*names_in(value.__code__), *value.__code__.co_consts}


def _is_member(name: str) -> bool:
    """Return whether a name in a class is the user's own, and may be used during a run."""
    return name == "__call__" or not name.startswith(("__", "_abc_"))


def _referents(value: Any) -> Iterable[Any]:
    """Return the user's objects and functions that an object can reach directly."""
    if isinstance(value, FunctionType):
        cells = [cell for cell in value.__closure__ or () if cell != type(cell)()]
        found = [*(cell.cell_contents for cell in cells), value.__defaults__, value.__kwdefaults__]
        names = names_in(value.__code__)
        if is_user_module(value.__module__) or value.__name__ in ("init", "step"):
            found += [value.__globals__.get(name) for name in globals_in(value.__code__)]
        modules = [one for one in found if isinstance(one, ModuleType)]
        inside = [vars(one) for one in modules if is_user_module(one.__name__)]
        return [*found, *(module.get(name) for module in inside for name in names)]
    if isinstance(value, (list, tuple, dict, deque)):
        items = value.values() if isinstance(value, dict) else value
        return items if len(value) <= 100_000 else ()
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if isinstance(value, type):
        own = [vars(base) for base in value.__mro__[:-1] if not is_builtin(base)]
        used = [m for b in own for name, m in b.items() if _is_member(name)]
        return used if is_user_module(value.__module__) or hasattr(value, "step") else ()
    if isinstance(value, (ModuleType, np.ndarray, random.Random)):
        return ()
    bound = [getattr(value, name, None) for name in ("__self__", "__func__", "fget")]
    if type(value) is Schedule:
        return [value._make]
    has_code = hasattr(value, "step") or hasattr(type(value), "_has_own_code")
    if is_builtin(type(value)) and not has_code:  # it may only wrap functions of the user
        return [one for one in getattr(value, "__dict__", {}).values() if callable(one)]
    return [*bound, type(value), getattr(value, "__dict__", None)]
