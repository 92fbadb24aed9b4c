"""Copies of a user's functions that cannot have side effects, for calls on batched values.

One call can replace those of all ranks only if nothing but its result is observable. So the copy
reaches only what is known to be harmless: constants, read-only views of data, NumPy's mathematics
and other such copies. A function that refers to anything else, on any branch, has no copy.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from functools import lru_cache, partial
from types import CellType, CodeType, FunctionType, MappingProxyType, ModuleType, SimpleNamespace
from typing import Any, final

import numpy as np

from dectool._batched._batchable import find_doubts
from dectool._batched._conversions import NumberType
from dectool._batched._functions import call_function
from dectool._user_code._code import assigned_in, list_codes, list_instructions, list_operations
from dectool._user_code._walk import read_cell

CONSTANTS = (type(None), int, float, complex, str, np.number, np.bool_)
"""Types of values that cannot be modified."""

_MODULES = {"math", "numpy", "numpy.linalg", "scipy", "scipy.special"}
_HARMLESS: tuple[object, ...] = (
    abs, all, any, bool, dict, enumerate, int, len, list, max, min, pow, range, reversed, slice,
    sum, tuple, zip, np.arange, np.dtype, np.errstate, np.eye, np.finfo, np.float32, np.float64,
    np.int64, np.linspace, np.ones, np.zeros,
)  # fmt: skip
_FORBIDDEN = {"STORE_ATTR", "DELETE_ATTR", "IMPORT_NAME"}
_LOOPHOLES = {"at", "base", "ctypes", "dump", "flags", "setflags", "tofile"}
"""Attributes through which a read-only array can have an effect."""
_MOST_ITEMS = 64
_UNDEFINED = object()


class _ImpureError(Exception):
    """A function refers to something that is not known to be harmless."""


@final
class PureCopy:
    """The copy of a function, for the present values of the variables that it reads.

    Attributes:
        function: The copy; ``None`` if the function may have side effects.
    """

    def __init__(self, function: Any) -> None:
        self._inputs: list[tuple[Callable[[], Any], Any]] = []
        self._originals: list[FunctionType] = []
        self._reads_mutable = False
        try:
            self.function: Any = self._copy(function, frozenset())
        except _ImpureError:
            self.function = None
            self._inputs.clear()

    @property
    def is_current(self) -> bool:
        """Whether no variable that the function reads has been assigned since it was copied."""
        return all(read() is value for read, value in self._inputs)

    @property
    def is_constant(self) -> bool:
        """Whether it reads only immutable values, which no function of their module assigns."""
        if self.function is None or self._reads_mutable:
            return False
        return not any(map(_may_be_reassigned, self._originals))

    def _watch(self, getter: Callable[..., Any], *args: Any) -> Any:
        read = partial(getter, *args)
        value = read()
        self._inputs.append((read, value))
        return value

    def _copy(self, value: Any, attributes: frozenset[str]) -> Any:
        """Return a harmless equivalent of a value; a module keeps only the given attributes."""
        kind = type(value)
        if issubclass(kind, CONSTANTS):
            return value
        if kind is np.ndarray and not value.dtype.hasobject:
            self._reads_mutable = True
            view = value.view()
            view.flags.writeable = False
            return view
        if kind is tuple:
            return tuple(self._copy(item, attributes) for item in value)
        if kind is dict:
            self._reads_mutable = True
            return MappingProxyType(self._copy_items(value, attributes))
        if kind is ModuleType and value.__name__ in _MODULES:
            members = {name: getattr(value, name) for name in attributes.intersection(dir(value))}
            return SimpleNamespace(
                **{name: self._copy(item, attributes - {name}) for name, item in members.items()}
            )
        if kind is partial:
            function, *args = self._copy((value.func, *value.args), attributes)
            return partial(function, *args, **self._copy_items(value.keywords, attributes))
        if (adapted := _adapt_library_function(value)) is not None:
            return adapted
        if kind is FunctionType and len(self._originals) < _MOST_ITEMS:  # the limit ends recursion
            return self._copy_function(value)
        raise _ImpureError

    def _copy_items(self, items: dict[Any, Any], attributes: frozenset[str]) -> dict[Any, Any]:
        if self._watch(len, items) + len(self._inputs) > 4 * _MOST_ITEMS:
            raise _ImpureError
        return {key: self._copy(self._watch(items.get, key), attributes) for key in items}

    def _copy_function(self, function: Any) -> FunctionType:
        self._originals.append(function)
        code = self._watch(getattr, function, "__code__")
        variables, attributes = _list_names(code)
        if any(find_doubts(function)):
            raise _ImpureError
        namespace = {"__name__": function.__module__, "__builtins__": function.__builtins__}
        for name in variables:
            default = function.__builtins__.get(name, _UNDEFINED)
            value = self._watch(function.__globals__.get, name, default)
            namespace[name] = self._copy(value, attributes)
        contents = tuple(self._watch(read_cell, cell) for cell in function.__closure__ or ())
        cells = tuple(map(CellType, self._copy(contents, attributes)))
        defaults = self._copy(self._watch(getattr, function, "__defaults__"), attributes)
        copy = FunctionType(code, namespace, function.__name__, defaults, cells)
        copy.__kwdefaults__ = self._copy_items(function.__kwdefaults__ or {}, attributes)
        return copy


def _adapt_library_function(value: Any) -> Any:
    """Return a mathematical function in a form that takes batched values; else ``None``."""
    if type(value) is np.ufunc:  # those of np.frompyfunc run any code, on objects
        return value if any("O" not in types for types in value.types) else None
    if type(value) is type(np.sum):
        return None if value.__name__.startswith("save") else value
    if any(value is harmless for harmless in _HARMLESS):
        return value
    if value is float:
        return NumberType(float)
    special = sys.modules.get("scipy.special")
    converting = [np.array, np.asarray, *filter(callable, vars(math).values())]
    if special is not None:
        converting += [special.logsumexp, special.softmax, special.log_softmax]
    if any(value is function for function in converting):
        return partial(_call_converting, value)
    return None


def _call_converting(function: Any, /, *args: Any, **options: Any) -> Any:
    """Call a function that would convert a batched argument to a plain array or number."""
    if all(issubclass(type(argument), (*CONSTANTS, np.ndarray)) for argument in args):
        return function(*args, **options)
    return call_function(function, *args, **options)


@lru_cache(maxsize=256)
def _list_names(code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """Return the global variables and the attributes that code reads.

    Raises:
        _ImpureError: It assigns to more than its own variables.
    """
    steps = list_instructions(code)
    variables = frozenset(step.argval for step in steps if step.opname == "LOAD_GLOBAL")
    attributes = frozenset(step.argval for step in steps if step.opname == "LOAD_ATTR")
    escapes = any(name in _LOOPHOLES or name.startswith("_") for name in attributes)
    if any(assigned_in(code)) or escapes or _FORBIDDEN & list_operations(code):
        raise _ImpureError
    return variables, attributes


def _may_be_reassigned(function: FunctionType) -> bool:
    """Return whether code in a function's module assigns an outer variable that it reads."""
    variables = _list_names(function.__code__)[0].union(function.__code__.co_freevars)
    members = [*function.__globals__.values()]
    classes = [member for member in members if issubclass(type(member), type)]
    members += [method for kind in classes for method in vars(kind).values()]
    functions = [member for member in members if type(member) is FunctionType]
    codes = [member.__code__ for member in functions if member.__globals__ is function.__globals__]
    parts = (part for code in codes for part in list_codes(code))
    return any(variables & names for part in parts for names in assigned_in(part))
