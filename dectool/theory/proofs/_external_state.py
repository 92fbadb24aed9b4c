"""Reads the values outside its State that a step can reach, and might keep as a second state.

Invariant: a reachable value is part of the summary, or it is refused. Generators are left to the
check for random draws, logs are only written, and annotations take no part in a step.
"""

from __future__ import annotations

import io
import itertools
import logging
import pickle
import random
from collections import deque
from collections.abc import Hashable, Iterator
from dataclasses import Field
from functools import partial
from numbers import Number
from types import (
    BuiltinFunctionType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
)
from typing import Any, cast

import numpy as np

from dectool._user_code._annotations import is_annotate_function
from dectool._user_code._code import globals_in, is_user_module, names_in
from dectool._user_code._walk import list_referents
from dectool._utils._origin import is_dectool
from dectool.theory.proofs._symbols import Counter, Refusal

_SKIPPED = (
    logging.Logger,
    np.random.Generator,
    np.random.RandomState,
    random.Random,
    Field,
    GetSetDescriptorType,
    MemberDescriptorType,
)
_CONTAINERS = (list, tuple, set, frozenset, deque, dict, MappingProxyType)
_CODE = (type, ModuleType, FunctionType, BuiltinFunctionType)
_WRAPPERS = (MethodType, MethodWrapperType, partial, property, classmethod, staticmethod)
_ENVIRONMENT = frozenset({"datetime", "os", "posix", "secrets", "socket", "subprocess", "time"})
"""Modules whose functions read the world outside the process's objects."""
_INDIRECT = frozenset({"eval", "exec", "globals", "input", "open"})
"""Built-in functions that reach values which the code does not name."""


def read_outside(*roots: Any) -> Hashable:
    """Return a summary that changes whenever a value that ``roots`` can reach does.

    Raises:
        Refusal: A value cannot be read.
    """
    summary: list[Hashable] = []
    seen: dict[int, tuple[int, Any]] = {}
    left = [*roots]
    while left:
        value = left.pop()
        if isinstance(value, Number | str | bytes | itertools.count | None):
            summary.append(repr(value))
        elif id(value) in seen:
            summary.append(("seen", seen[id(value)][0]))
        elif not (isinstance(value, _SKIPPED) or _is_output(value) or is_annotate_function(value)):
            seen[id(value)] = (len(seen), value)
            summary.append(_summarize(value))
            left += _list_parts(value)
    return tuple(summary)


def _is_output(value: Any) -> bool:
    return isinstance(value, io.IOBase) and (value.closed or value.writable())


def _summarize(value: Any) -> Hashable:
    """Return what an object holds besides its parts."""
    kind = type(value)
    if isinstance(value, np.ndarray):
        return hash(value.tobytes())
    if isinstance(value, _CONTAINERS):
        return len(value)
    if isinstance(value, Counter):
        return value.value
    if isinstance(value, _CODE):
        module = value.__name__ if isinstance(value, ModuleType) else value.__module__
        if module in _ENVIRONMENT:
            raise _refuse(f"the module {module}")
        return value.__name__
    if isinstance(value, _WRAPPERS) or _is_plain(kind) or hasattr(value, "__wrapped__"):
        return cast("Hashable", kind)
    if isinstance(value, Iterator):
        raise _refuse(f"an iterator ({kind.__name__})")
    try:
        return hash(pickle.dumps(value))
    except Exception:
        raise _refuse(f"a {kind.__name__}") from None


def _is_plain(kind: type) -> bool:
    """Return whether instances keep all their state in attributes."""
    modules = {base.__module__ for base in kind.__mro__[:-1]}
    modules -= {"abc", "collections.abc", "enum", "functools", "types", "typing"}
    return all(is_dectool(module) or is_user_module(module) for module in modules)


def _list_parts(value: Any) -> list[Any]:
    kind = type(value)
    if isinstance(value, FunctionType):
        return _list_function_parts(value)
    if isinstance(value, type):
        own = [base for base in value.__mro__ if is_user_module(base.__module__)]
        members = [member for base in own for member in vars(base).items()]
        # Descriptors, such as the fields of a named tuple, keep their values in the instances.
        return [
            member
            for name, member in members
            if (isinstance(member, FunctionType) and name not in ("__repr__", "__annotate_func__"))
            or not (name.startswith(("__", "_abc_")) or name in getattr(value, "_fields", ()))
        ]
    if isinstance(value, _CONTAINERS):
        parts = [*value, *(value.values() if isinstance(value, dict | MappingProxyType) else ())]
    else:
        parts = list_referents(value)
    if is_user_module(kind.__module__):
        parts += [kind, object.__getstate__(value)]  # the attributes, with those in __slots__
    return parts


def _list_function_parts(function: FunctionType) -> list[Any]:
    parts = list_referents(function)
    if not is_user_module(function.__module__):
        return parts
    for name in sorted(_INDIRECT.intersection(globals_in(function.__code__))):
        raise _refuse(f"the result of {name}()")
    modules = [vars(part) for part in parts if isinstance(part, ModuleType)]
    attributes = [module.get(name) for module in modules for name in names_in(function.__code__)]
    return [*parts, vars(function), *(value for value in attributes if not callable(value))]


def _refuse(what: str) -> Refusal:
    return Refusal(
        "changes from step to step",
        f"the step can reach {what}, whose state cannot be read; keep what changes in the State, "
        "or compute it from grad.step",
    )
