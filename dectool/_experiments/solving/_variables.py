"""Snapshots of the variables that a user's code reaches, under the names that it uses for them.

The private data of libraries and of dectool, such as their caches, are left out.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator
from functools import partial
from types import (
    BuiltinMethodType,
    CellType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

import numpy as np

from dectool._utils._code import assigned_in, globals_in, is_dectool, is_user_module, names_in
from dectool._utils._origin import is_builtin
from dectool.algorithms import Algorithm
from dectool.problems import Problem

_LARGEST = 1 << 16
"""Number of items of an array or a container that are read."""

SCALARS = frozenset({type(None), bool, int, float, str, bytes, np.float32, np.float64, np.int64})
_CONTAINERS = (dict, list, tuple, deque)
_ITERATORS = (itertools.cycle, GeneratorType)
_WRAPPERS = (partial, MethodType, BuiltinMethodType, staticmethod, classmethod, property)


class Holder(NamedTuple):
    """An object, its name, and the variables or items that it had."""

    value: Any
    name: str
    contents: dict[Any, Any]

    def name_item(self, key: Any) -> str:
        """Return the expression for one of the contents."""
        kind = type(self.value)
        if kind is FunctionType:
            return str(key)
        if not isinstance(key, str):
            return self.name
        return f'{self.name}["{key}"]' if issubclass(kind, dict) else f"{self.name}.{key}"


def take_snapshot(root: Any) -> dict[int, Holder]:
    """Return the objects that ``root``, named ``self``, can reach, by their ids."""
    found: dict[int, Holder] = {}
    left = deque([("self", root)])
    while left:
        name, value = left.popleft()
        if type(value) not in SCALARS and id(value) not in found:
            found[id(value)] = Holder(value, name, _read_contents(value))
            left.extend(_list_referents(found[id(value)]))
    return found


def _is_own(kind: type) -> bool:
    if is_builtin(kind) or issubclass(kind, Problem):
        return False
    return is_user_module(kind.__module__) or issubclass(kind, Algorithm)


def _read_cells(function: FunctionType) -> dict[str, Any]:
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: cell.cell_contents for name, cell in cells if cell != CellType()}


def _read_contents(value: Any) -> dict[Any, Any]:
    kind = type(value)  # isinstance would take a batched value for an array or a list
    if kind is FunctionType:
        if not _is_own_function(value):
            return {}
        names, nonlocals = assigned_in(value.__code__)
        cells = _read_cells(value)
        assigned = {name: cells.get(name) for name in sorted(nonlocals)}
        return assigned | {name: value.__globals__.get(name) for name in sorted(names)}
    if kind is np.ndarray:
        return {0: _digest(value)}
    if kind is itertools.count:
        return {0: repr(value)}
    if kind in _ITERATORS:
        return {0: object()}  # its position cannot be read, and any use changes it
    if issubclass(kind, dict):
        return dict(itertools.islice(value.items(), _LARGEST))
    if issubclass(kind, _CONTAINERS):
        return dict(itertools.islice(enumerate(value), max(0, len(value) - _LARGEST), None))
    return _read_attributes(value)


def _digest(array: np.ndarray[Any, Any]) -> int:
    """Return a number that changes with an array; summing is much faster than hashing."""
    stride = array.size // _LARGEST + 1
    flat = array.ravel() if stride == 1 else array.flat[::stride]
    if flat.dtype.kind not in "fiu" or flat.itemsize > 8:
        return hash(flat.tobytes())
    total = flat.view(f"u{flat.itemsize}").sum()
    return hash((total, flat[:: flat.size // 256 + 1].tobytes()))  # the sum misses a reordering


def _read_attributes(value: Any) -> dict[str, Any]:
    kind = type(value)
    if kind is ModuleType:
        is_own = is_user_module(value.__name__)
    elif issubclass(kind, type):
        is_own = _is_own(value)
    else:
        is_own = kind is SimpleNamespace or kind.__module__ == "argparse" or _is_own(kind)
    if not is_own:
        return {}
    slots = [name for name, one in vars(kind).items() if type(one) is MemberDescriptorType]
    found = {name: getattr(value, name, None) for name in slots} | {
        **getattr(value, "__dict__", {})
    }
    return {name: one for name, one in found.items() if name == "__call__" or name[:2] != "__"}


def _is_own_function(function: FunctionType) -> bool:
    module = function.__globals__.get("__name__")
    is_method = function.__name__ in ("init", "step") and not is_dectool(module)
    return is_method or is_user_module(module)


def _list_referents(holder: Holder) -> Iterator[tuple[str, Any]]:
    value, name, contents = holder
    kind = type(value)
    if kind is FunctionType:
        yield from _list_variables(value)
        return
    if kind is ModuleType:  # each function lists the members that it names
        return
    for key, item in contents.items():
        if type(item) not in SCALARS:
            yield holder.name_item(key), item
    if issubclass(kind, type):
        yield from ((base.__name__, base) for base in value.__bases__)
    elif kind in _WRAPPERS:
        for part in ("__self__", "__func__", "fget", "func", "args", "keywords"):
            yield name, getattr(value, part, None)
    elif _is_own(kind):
        yield kind.__name__, kind
    elif is_builtin(kind) and not issubclass(kind, Problem):
        yield from ((name, one) for one in getattr(value, "__dict__", {}).values() if callable(one))


def _list_variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    code = function.__code__
    variables = _read_cells(function)
    if not _is_own_function(function):  # it may wrap a function of the user
        yield from ((name, one) for name, one in variables.items() if callable(one))
        return
    parameters = reversed(code.co_varnames[: code.co_argcount])
    variables.update(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
    variables.update(function.__kwdefaults__ or {})
    variables.update({name: function.__globals__.get(name) for name in globals_in(code)})
    yield function.__name__, vars(function)
    left = [*variables.items()]
    entered = set()
    while left:
        name, value = left.pop()
        yield name, value
        if type(value) is ModuleType and value not in entered and is_user_module(value.__name__):
            entered.add(value)
            left += [(f"{name}.{member}", vars(value).get(member)) for member in names_in(code)]
