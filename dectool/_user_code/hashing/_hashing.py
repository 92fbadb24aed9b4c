"""A hash of functions and values that is the same in every process, and after an upgrade.

A pickle is not: it has addresses, file names and caches, and of an imported function only the name.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from pathlib import Path, PurePath
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, NamedTuple, final

import numpy as np

from dectool._user_code._code import is_user_module, names_in
from dectool._user_code._files import ReadFiles
from dectool._user_code._inputs import is_users_module
from dectool._user_code._walk import read_cells
from dectool._user_code.hashing._chunked_array import Pieces
from dectool._user_code.hashing._source_text import describe_source
from dectool._utils._optional import is_tensor
from dectool._utils._origin import is_dectool, read_members

_PLAIN = (type(None), bool, int, float, complex, str, bytes, type(...))

_BOOKKEEPING = frozenset({
    "__doc__", "__firstlineno__", "__slotnames__", "__static_attributes__", "__dict__",
    "__weakref__", "__annotations__", "__annotate_func__", "__annotations_cache__",
    "__orig_bases__", "__parameters__", "__type_params__", "__match_args__", "__dataclass_fields__",
    "__dataclass_params__", "__classdictcell__", "_abc_impl",
})  # fmt: skip
"""Attributes that Python gives a class, and that differ between its versions."""

_MISSING = type("_MISSING_TYPE", (), {"__module__": "dataclasses"})()
"""What keys have for ``dataclasses.MISSING``: its form before Python 3.15."""

_PACKAGES_IN_KEYS = {
    "dectool._frontend._calibrate": "dectool.planning",
    "dectool._frontend._planner": "dectool.planning",
    "dectool._user_code._modules": "dectool.backends",
}
"""The packages under which stored keys have the definitions of these modules."""


def move_path(path: str, old: str, new: str) -> str:
    """Return where a path is after a directory has moved; any other text as it is."""
    return new + path[len(old) :] if (path + os.sep).startswith(old + os.sep) else path


@final
class Hasher:
    """Hashes values by their parts, each object once.

    Args:
        list_parts: Yields what determines a value that is no number or text.
        root: Paths below this directory count relative to it.

    Attributes:
        known: The objects that it has met, with their hashes, by id. They are kept, so that no id
            is used again.
        has_cycle: Whether an object contains itself, so that its hash depends on the way to it.
    """

    def __init__(self, list_parts: Callable[[Any], Iterator[Any]], root: str | None) -> None:
        self.known: dict[int, tuple[Any, bytes]] = {}
        self.has_cycle = False
        self._list_parts = list_parts
        self._root = root
        self._open: set[int] = set()

    def digest(self, value: Any) -> bytes:
        """Return the hash of a value."""
        if self._root is not None and isinstance(value, (str, PurePath)):
            value = move_path(str(value), self._root, "<root>")
        if type(value) in _PLAIN:
            return hashlib.sha256(value if type(value) is bytes else ascii(value).encode()).digest()
        if type(value) is Pieces:
            return self._digest_pieces(value)
        if id(value) in self._open:
            self.has_cycle = True
            return b"cycle"
        if id(value) not in self.known:
            self._open.add(id(value))
            try:
                parts = [self.digest(part) for part in self._list_parts(value)]
            finally:
                self._open.remove(id(value))
            parts = sorted(parts) if isinstance(value, (set, frozenset)) else parts
            self.known[id(value)] = value, hashlib.sha256(b"".join(parts)).digest()
        return self.known[id(value)][1]

    def _digest_pieces(self, array: Pieces) -> bytes:
        """Return the hash that the whole array has; see :func:`list_contents`."""
        content = hashlib.sha256()
        for piece in array.produce():
            content.update(piece.tobytes())
        header = map(self.digest, ("ndarray", "float64", array.shape))
        return hashlib.sha256(b"".join([*header, content.digest()])).digest()


class Unkeyed(NamedTuple):
    """An option that changes no result; a dict has the same hash with and without such an item."""

    value: Any


def list_parts(value: Any) -> Iterator[Any]:
    """Yield what determines a value; stored keys depend on each part and on their order."""
    kind = type(value)
    if isinstance(value, PurePath):
        yield from ("Path", str(value))
        return
    yield kind.__qualname__
    if (contents := list_contents(value)) is not None:
        yield from contents
    elif isinstance(value, FunctionType):
        yield from _describe_function(value)
    elif isinstance(value, type):
        yield from _describe_class(value)
    elif isinstance(value, CodeType):
        yield from (sys.implementation.cache_tag, value.co_code, value.co_consts, value.co_names)
        yield from (value.co_varnames, value.co_freevars, value.co_exceptiontable)
        yield from (value.co_argcount, value.co_kwonlyargcount)
    elif isinstance(value, MethodType) and value.__self__ is np.random.mtrand._rand:
        yield value.__name__  # as after `from numpy.random import normal`; each run seeds it
    elif isinstance(value, MethodType):
        yield from (value.__func__, value.__self__)
    elif isinstance(value, functools.partial):
        yield from (kind, value.func, value.args, value.keywords)
    elif isinstance(value, functools.cached_property):
        yield value.func
    elif isinstance(value, Enum):
        yield from (kind, value.name, value.value)
    elif isinstance(value, np.generic):
        yield np.asarray(value)
    elif kind is MappingProxyType:
        yield dict(value)
    elif is_dectool(kind.__module__):
        yield kind
        yield from _describe_user_defined(value)
    else:
        yield kind
        yield from list_state(value)


def list_contents(value: Any) -> list[Any] | None:
    """Return the parts of a container, an array, a descriptor or a module; else ``None``."""
    kind = type(value)
    if kind in (list, tuple, set, frozenset):
        return list(value)
    if kind is dict:
        return [item for item in value.items() if type(item[1]) is not Unkeyed]
    if isinstance(value, ModuleType):
        if is_user_module(value.__name__) and (file := getattr(value, "__file__", None)):
            members = filter(is_users, vars(value).values())
            return [value.__name__, Path(file).read_bytes(), *members]
        return [value.__name__]
    if isinstance(value, (staticmethod, classmethod, property)):
        return [getattr(value, "__func__", None) or getattr(value, "fget", None)]
    if isinstance(value, np.ndarray):
        content = value.tolist() if value.dtype.hasobject else value.tobytes()
        return [str(value.dtype), value.shape, content]
    if is_tensor(value):
        if value.is_meta:
            return [str(value.dtype), tuple(value.shape)]
        flat = value.detach().cpu().to_dense().contiguous().reshape(-1)
        return [str(value.dtype), tuple(value.shape), flat.view(sys.modules["torch"].uint8).numpy()]
    # The __module__ of Cython's types is a descriptor.
    if str(kind.__module__).startswith("scipy.sparse") and hasattr(kind, "tocoo"):
        return [value.shape, (entries := value.tocoo()).row, entries.col, entries.data]
    return None


def is_users(value: Any) -> bool:
    """Return whether a value is a module, function or class of the user's."""
    if isinstance(value, ModuleType):
        return is_user_module(value.__name__)
    return isinstance(value, (FunctionType, type)) and is_users_module(value.__module__)


def _name_package(module: str) -> str:
    """Return a module's package, in which a definition may move: in dectool, the public one."""
    if module in _PACKAGES_IN_KEYS:
        return _PACKAGES_IN_KEYS[module]
    first, second = (*module.split("."), "_")[:2]
    if is_dectool(first) and not second.startswith("_"):
        return f"{first}.{second}"
    return first.lstrip("_")  # a type may move between `collections` and `_collections`


def _describe_function(function: FunctionType) -> Iterator[Any]:
    # Unlike __module__ and __qualname__, these are not replaced by functools.wraps.
    code = function.__code__
    module = function.__globals__.get("__name__")
    is_user_defined = has_users_code(function)
    package = "" if is_user_defined else _name_package(str(module))
    yield from (package, code.co_qualname)
    is_library = is_dectool(package) or package in sys.stdlib_module_names
    # The name of a lambda or a local function is not unique.
    marks = ("<lambda>", "<locals>") if is_dectool(package) else ("<lambda>",)
    if not is_library or any(mark in code.co_qualname for mark in marks):
        yield from (describe_source(function) or code, function.__defaults__)
        yield function.__kwdefaults__
    yield from list_closure(function)
    if is_user_defined:
        names = sorted(function.__globals__.keys() & names_in(code))
        yield {name: function.__globals__[name] for name in names}


def has_users_code(function: FunctionType) -> bool:
    """Return whether a function is the user's, and not a library's wrapper around one."""
    return is_users_module(function.__globals__.get("__name__"))


def list_closure(function: FunctionType) -> list[tuple[str, Any]]:
    """Return the name and value of each variable that a function has from enclosing ones."""
    return sorted(read_cells(function).items())


def _describe_class(kind: type) -> Iterator[Any]:
    if not is_users(kind):
        yield from (_name_package(kind.__module__), kind.__qualname__)
        return
    yield from (kind.__qualname__, kind.__bases__, list_members(kind))
    if issubclass(kind, Enum):
        yield {name: member.value for name, member in kind.__members__.items()}
    if dataclasses.is_dataclass(kind):
        params: Any = inspect.getattr_static(kind, "__dataclass_params__")
        yield params.eq, params.order, params.frozen
        for field in dataclasses.fields(kind):
            defaults = (field.default, field.default_factory)
            stable = (_MISSING if value is dataclasses.MISSING else value for value in defaults)
            yield field.name, *stable, field.init, field.compare


def list_members(kind: type) -> dict[str, Any]:
    """Return the attributes that the user's code has given a class, by name."""
    return {
        name: member
        for name, member in sorted(read_members(kind).items())
        if name not in _BOOKKEEPING and not _is_generated(kind, name, member)
    }


def _is_generated(kind: type, name: str, member: Any) -> bool:
    """Return whether a member was made for a dataclass, a named tuple or an enumeration."""
    function = getattr(member, "__func__", member)
    if not isinstance(function, FunctionType):
        return issubclass(kind, Enum) and name.startswith("_") and name.endswith("_")
    module = function.__globals__.get("__name__", "")
    return (
        module in ("dataclasses", "reprlib", "collections", "enum")
        or module.startswith("namedtuple_")
        or function.__code__.co_qualname.startswith("__create_fn__.")
    )


def list_revision(kind: type) -> list[tuple[str, int]]:
    """Return the number that the stored keys of a few of dectool's classes include."""
    return [("revision", kind._revision)] if hasattr(kind, "_revision") else []


def _describe_user_defined(value: Any) -> Iterator[Any]:
    """Yield the state of one of dectool's objects, without what has its default."""
    kind: type = type(value)
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value) if field.init]
        state = {name: getattr(value, name) for name in names}
    elif isinstance(value, tuple) and hasattr(value, "_asdict"):
        state = value._asdict()
    else:
        parts = list(list_state(value))
        if len(parts) != 4 or type(parts[1]) is not dict:
            yield from parts
            return
        state = parts.pop(1)
        yield from parts
    yield from list_revision(kind)
    defaults = list_defaults(kind)
    for name in sorted(state):
        if not _is_default(state[name], defaults.get(name.lstrip("_"))):
            yield name, state[name]


@functools.cache
def list_defaults(kind: type) -> Mapping[str, Any]:
    """Return the defaults of a class's arguments; for any other attribute, it is ``None``."""
    if dataclasses.is_dataclass(kind):
        return {
            field.name.lstrip("_"): (
                field.default_factory() if callable(field.default_factory) else field.default
            )
            for field in dataclasses.fields(kind)
        }
    try:
        parameters = inspect.signature(kind).parameters
    except ValueError:  # its constructor is that of a built-in type
        return {}
    return {name: parameter.default for name, parameter in parameters.items()}


def _is_default(value: Any, default: Any) -> bool:
    # Unlike ==, hashes tell 1 from 1.0 and True, and compare arrays.
    digest = Hasher(list_parts, None).digest
    return value is default or (type(value) is type(default) and digest(value) == digest(default))


def list_state(value: Any) -> Iterator[Any]:
    """Yield what pickle would save of an object, without its caches."""
    try:
        reduced = value.__reduce_ex__(4)
    except (
        Exception
    ):  # such as a lock or a file; see `_opaque_objects` for those that decide a result
        yield getattr(value, "__wrapped__", None)
        return
    if isinstance(reduced, str):
        yield from (reduced, getattr(value, "__wrapped__", None))
        return
    _, args, state, items, pairs = (*reduced, None, None, None)[:5]
    if is_dectool(type(value).__module__) and hasattr(type(value), "_describe_state"):
        state = value._describe_state()  # its layout has changed, and its key must not
    if type(state) is dict:
        state = {
            name: part
            for name, part in state.items()
            if name != "_cache"
            and not isinstance(getattr(type(value), str(name), None), functools.cached_property)
            and type(part) is not ReadFiles
        }
    yield from (args, state, list(items or ()), list(pairs or ()))
