"""What a cached function of the user may read besides its arguments: variables, and files."""

from __future__ import annotations

import itertools
import os
import re
import sys
from collections.abc import Iterator
from numbers import Number
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from dectool._solve._inputs import CACHED_FUNCTION, reads_files
from dectool._user_code._code import globals_in, names_in
from dectool._user_code._constants import list_assigned_once
from dectool._user_code._inputs import ABSENT
from dectool._user_code._lru_cache import list_entries
from dectool._user_code._walk import find_reachable, list_names
from dectool._user_code.hashing._fingerprint import Fingerprint
from dectool._user_code.hashing._hashing import is_users, list_closure

_MOST_CALLS = 1000
"""Number of calls whose arguments are searched for a path."""
_CONSTANTS = (
    type(None),
    Number,
    np.bool_,
    str,
    bytes,
    range,
    PurePath,
    FunctionType,
    CACHED_FUNCTION,
)
_READER = re.compile(r"(im)?read|load|open|fetch_|memmap")
"""How the names of functions that read files begin."""


def list_changeable(used: Fingerprint) -> Iterator[str]:
    """Yield the names of the variables that some functions read, and that may have changed."""
    yield from used.imports
    for function in used.functions:
        scope = function.__globals__
        variables = {name: scope[name] for name in globals_in(function.__code__) if name in scope}
        for name in variables.keys() & list_assigned_once(function):
            if _is_constant(variables[name], used):
                del variables[name]
        variables.update(list_closure(function))
        for name, value in variables.items():
            if not (_is_import(value) or getattr(value, "__wrapped__", None) is function):
                yield name
        defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        if not all(_is_constant(value, used) or _is_import(value) for value in defaults):
            yield "a default value"


def _is_constant(value: Any, used: Fingerprint) -> bool:
    """Return whether a value cannot be edited in place; a function's variables count separately."""
    if type(value) is tuple:
        return all(_is_constant(item, used) for item in value)
    is_generator = any(value is generator for generator in used.generators)
    return is_generator or isinstance(value, _CONSTANTS)


def _is_import(value: Any) -> bool:
    """Return whether a value is a library, or one of its definitions."""
    if isinstance(value, ModuleType | np.ufunc):
        return not is_users(value)
    module = sys.modules.get(str(getattr(value, "__module__", "")))
    is_member = getattr(module, str(getattr(value, "__name__", "")), ABSENT) is value
    return is_member and not is_users(module)


def may_read_files(function: Any) -> bool:
    """Return whether a function is a library's, names a reader, or has the path of a file."""
    if not is_users(function.__wrapped__) or reads_files(function):
        return True
    for part in find_reachable(function):
        is_users_function = type(part) is FunctionType and is_users(part)
        if is_users_function and any(map(_READER.match, names_in(part.__code__))):
            return True
        if any(map(_is_path, [part, *list_names(part)])):
            return True
    entries = itertools.islice(list_entries(function), _MOST_CALLS)
    arguments = (value for entry in entries for value in (*entry.args, *entry.kwargs.values()))
    return any(map(_is_path, arguments))


def _is_path(value: Any) -> bool:
    return issubclass(type(value), PurePath) or (type(value) is str and os.path.isfile(value))
