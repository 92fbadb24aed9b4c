"""The inputs of a user's function: its code and the values that it can read.

Unlike a fingerprint, they are compared within one process. So nothing is pickled, none of the
user's code runs, and the work is bounded: large values are sampled, and an object that cannot be
read counts by its identity, as do generators and iterators.
"""

from __future__ import annotations

import itertools
import operator
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
)
from typing import Any, NamedTuple, final

import numpy as np

from dectool._user_code._code import globals_in, is_user_module, names_in
from dectool._user_code._walk import read_slots
from dectool._utils._origin import is_builtin
from dectool.errors import AdviceWarning

_MOST_OBJECTS = 4000
_LONG = 64
"""Length above which the items of a container are read last, or only so many of them."""
_MOST_ITEMS = 80_000
"""Number of items that are read in all containers together."""
_MOST_BYTES = 1 << 27
"""Size of the arrays that are read in full, together [byte]."""
_LARGE = 1 << 20
"""Size from which an array is read in full only once in a call [byte]."""
_SAMPLE = 1021
"""Number of entries that are read of any array; a prime, which few shapes divide."""

_VALUES = (type(None), int, float, complex, str, bytes, range, np.number, np.bool_, PurePath)
_PLAIN = frozenset({type(None), bool, int, float, str, bytes})
_WRAPPED: dict[type, tuple[str, ...]] = {
    BuiltinMethodType: ("__self__", "__name__"),
    CellType: ("cell_contents",),
    MethodType: ("__func__", "__self__"),
    cached_property: ("func",),
    classmethod: ("__func__",),
    partial: ("func", "args", "keywords"),
    property: ("fget",),
    staticmethod: ("__func__",),
}
_DATA_MODULES = (
    "argparse", "collections", "ml_collections", "networkx", "omegaconf", "scipy.sparse",
    "torch.nn", "torch.utils.data.dataset", "types",
)  # fmt: skip
"""Libraries whose objects have all their data in attributes."""

ABSENT = object()
Contents = dict[Any, Any]
Variable = tuple[int, Any]
"""The id of an object or a namespace, and a key in it."""


class Change(NamedTuple):
    """A variable with the object that has it, and its two values; one may be ``ABSENT``.

    If that object has been replaced, ``origin`` is the variable that was assigned.
    """

    variable: Variable
    origin: Variable
    holder: Any
    old: Any
    new: Any

    @property
    def is_deletion(self) -> bool:
        """Whether a function's global is gone, as after ``del`` of data that are loaded."""
        return self.new is ABSENT and type(self.holder) is FunctionType

    @property
    def is_removal(self) -> bool:
        """Whether any variable or item is gone or ``None``, as when memory is freed."""
        return self.new is None or self.new is ABSENT


@final
class Inputs:
    """The present contents of the objects that some values reach.

    Args:
        owner: The object that has these values; no reference to it is kept.
        roots: The values, by name.
        read_special: Returns the contents of an object, or ``None`` to read it as usual.
        recent: Inputs since which the user has edited nothing; large arrays are then only sampled.
    """

    def __init__(
        self,
        owner: Any,
        roots: Contents,
        read_special: Callable[[Any], Contents | None],
        recent: Inputs | None = None,
    ) -> None:
        self._root = id(owner)
        self._objects: dict[int, tuple[Any, Contents | None]] = {self._root: (None, roots)}
        self._sums: dict[Any, int] = {} if recent is None else recent._sums
        self._bytes_left = _MOST_BYTES
        self._items_left = _MOST_ITEMS
        left = deque(roots.values())
        data: deque[Any] = deque()
        while (left or data) and len(self._objects) < _MOST_OBJECTS:
            value = (left or data).popleft()
            if id(value) in self._objects or issubclass(type(value), _VALUES):
                continue
            try:
                contents = read_special(value) or self._read(value)
            except AdviceWarning:  # the user's filter has made it an error
                raise
            except Exception:  # such as an empty cell, or a tensor without memory
                contents = None
            self._objects[id(value)] = value, contents
            if contents:
                queue = data if len(contents) > _LONG else left
                queue += [part for part in contents.values() if type(part) not in _PLAIN]

    def list_variables(self) -> set[Variable]:
        """Return all variables that were read."""
        return {
            self._name_variable(identity, key)
            for identity, (_, contents) in self._objects.items()
            for key in contents or ()
        }

    def list_changes(self, now: Inputs) -> Iterator[Change]:
        """Yield the differences to later inputs; an equal copy of an object is none."""
        left: list[tuple[int, int, Variable | None]] = [(self._root, now._root, None)]
        seen = {(self._root, now._root)}
        while left:
            first, second, assigned = left.pop()
            holder, before = self._objects[first]
            after = now._objects[second][1]
            assert before is not None
            assert after is not None
            for key in before | after:
                old, new = before.get(key, ABSENT), after.get(key, ABSENT)
                if old is new and id(old) not in self._objects:
                    continue
                variable = self._name_variable(first, key)
                origin = assigned or variable
                if self._has_read(old) and now._has_read(new):
                    if (pair := (id(old), id(new))) not in seen:
                        seen.add(pair)
                        left.append((*pair, None if old is new else origin))
                elif not is_equal(old, new):
                    yield Change(variable, origin, holder, old, new)

    def _has_read(self, value: Any) -> bool:
        return self._objects.get(id(value), (None, None))[1] is not None

    def _name_variable(self, identity: int, key: Any) -> Variable:
        holder = self._objects[identity][0]
        return id(holder.__globals__) if type(holder) is FunctionType else identity, key

    def _read(self, value: Any) -> Contents | None:
        """Return the variables or items of an object; ``None`` if only its identity counts."""
        kind = type(value)  # isinstance could run the user's code
        if kind is FunctionType:
            return _read_function(value)
        if kind in _WRAPPED:
            return {name: getattr(value, name) for name in _WRAPPED[kind]}
        if issubclass(kind, np.ndarray):
            return self._read_array(np.asarray(value))
        if issubclass(kind, type):
            return _read_class(value)
        if kind in (CodeType, ModuleType):
            return None
        if "torch" in sys.modules and issubclass(kind, sys.modules["torch"].Tensor):
            try:
                return self._read_array(value.detach().numpy())
            except TypeError:  # it is on a GPU, or NumPy lacks its type
                from dectool._utils._torch_compat import version

                return {"version": f"{id(value)} {version(value)}"}
        if kind.__module__.startswith("pandas") and hasattr(kind, "iloc"):
            columns = getattr(value, "columns", ())
            return {"blocks": [block.values for block in value._mgr.blocks], "names": [*columns]}
        for base in (dict, list, tuple, deque, set, frozenset, MappingProxyType):
            if issubclass(kind, base):
                attributes = read_attributes(value) if kind is not base else {}
                return self._read_items(base, value) | attributes
        return _read_instance(value)

    def _read_items(self, base: Any, container: Any) -> Contents:
        length = base.__len__(container)
        is_mapping = base in (dict, MappingProxyType)
        items = base.items(container) if is_mapping else enumerate(base.__iter__(container))
        if length <= max(_LONG, self._items_left // 4):  # it leaves room for the others
            self._items_left -= length
            return dict(items)
        return dict(itertools.islice(items, _LONG)) | {"__len__": length, "__id__": id(container)}

    def _read_array(self, array: np.ndarray[Any, Any]) -> Contents:
        sample = array if array.size <= _SAMPLE else array.flat[:: array.size // _SAMPLE | 1]
        if array.dtype.hasobject:
            return dict(enumerate(sample.flat))
        checksum = zlib.crc32(sample.tobytes())
        if array.nbytes > self._bytes_left:
            checksum += array.ctypes.data
        elif sample is not array:
            self._bytes_left -= array.nbytes
            key = array.ctypes.data, array.shape, array.strides, checksum
            if array.nbytes < _LARGE or key not in self._sums:
                self._sums[key] = _sum_bytes(array, checksum)
            checksum = self._sums[key]
        return {"checksum": f"{array.dtype.str} {array.shape} {array.strides} {checksum}"}


def read_attributes(value: Any) -> Contents:
    """Return the class and the attributes of an object, without its cached properties."""
    kind = type(value)
    attributes = object.__getattribute__(value, "__dict__") if kind.__dictoffset__ else {}
    found = {
        name: part
        for name, part in attributes.items()
        if not (name.startswith("__") or isinstance(getattr(kind, name, None), cached_property))
    }
    return found | read_slots(value) | {"__class__": kind}


def _is_users(module: str | None) -> bool:
    # A module that was loaded from its file may not be in sys.modules.
    return is_user_module(module) or module not in sys.modules


def _read_instance(value: Any) -> Contents | None:
    kind = type(value)
    if _is_users(kind.__module__) or kind.__module__.startswith(_DATA_MODULES):
        return read_attributes(value)
    if not kind.__dictoffset__:
        return None
    if is_builtin(kind) and hasattr(kind, "__dataclass_fields__"):
        return read_attributes(value)
    # A library's object may wrap a function, or hold parameters; the rest is its own state.
    found = {
        name: part
        for name, part in vars(value).items()
        if callable(part) or (type(part) is np.ndarray and not is_builtin(kind))
    }
    return found | {"__id__": id(value)}


def _read_class(kind: type) -> Contents | None:
    if not _is_users(kind.__module__):
        return None
    members = {
        name: member
        for name, member in vars(kind).items()
        if type(member) is FunctionType or not name.startswith(("__", "_abc_"))
    }
    return members | {"__bases__": kind.__bases__}


def _read_function(function: FunctionType) -> Contents:
    code, scope = function.__code__, function.__globals__
    parts = ("__code__", "__closure__", "__defaults__", "__kwdefaults__")
    found: Contents = {name: getattr(function, name) for name in parts}
    if not _is_users(scope.get("__name__")):
        return found
    found |= {name: scope[name] for name in globals_in(code) if name in scope}
    names = names_in(code)
    modules = [*found.values(), *map(sys.modules.get, names), *(function.__defaults__ or ())]
    modules += [cell.cell_contents for cell in function.__closure__ or () if cell != CellType()]
    entered = set()
    while modules:
        module = modules.pop()
        if type(module) is ModuleType and module not in entered and _is_users(module.__name__):
            entered.add(module)
            members = {name: vars(module)[name] for name in names if name in vars(module)}
            found |= {(module.__name__, name): member for name, member in members.items()}
            modules += members.values()
    return found | {"__dict__": vars(function)}


def _sum_bytes(array: np.ndarray[Any, Any], checksum: int) -> int:
    """Continue a checksum with an array; summing its blocks is much faster than hashing them."""
    data = array.ravel("K").view(np.uint8)
    end = data.size - data.size % (8 * _SAMPLE)
    sums = data[:end].view(np.uint64).reshape(-1, _SAMPLE).sum(axis=0)
    return zlib.crc32(sums.tobytes() + data[end:].tobytes(), checksum)


_describe_code = operator.attrgetter("co_code", "co_names", "co_varnames", "co_freevars")


def is_equal(old: Any, new: Any) -> bool:
    """Return whether two values are one object, or equal constants; it runs no code of the user."""
    kind = type(old)
    if old is new or kind is not type(new):
        return old is new
    if kind is CodeType:  # == would also compare the line numbers
        is_same = _describe_code(old) == _describe_code(new)
        return is_same and is_equal(old.co_consts, new.co_consts)
    if kind is tuple:
        return len(old) == len(new) and all(map(is_equal, old, new))
    return issubclass(kind, _VALUES) and bool(old == new)
