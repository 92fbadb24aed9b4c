"""A fast hash of a value, by which two processes compare their copies of the user's variables.

Unlike the keys of ``_hashing``, it is never stored, so it may change with any version. A pickler
visits the objects, since it is much faster than a loop and sees what could be sent.
"""

from __future__ import annotations

import hashlib
import io
import mmap
import os
import pickle
import re
import sys
import weakref
from collections.abc import Container
from contextvars import ContextVar
from enum import Enum
from functools import _lru_cache_wrapper, reduce
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, final

import cloudpickle
import numpy as np

from dectool._user_code._walk import read_cells
from dectool._user_code.hashing._fingerprint import is_generator
from dectool._user_code.hashing._hashing import has_users_code, is_users, list_members, list_parts
from dectool._user_code.hashing._opaque_objects import list_hidden
from dectool._utils._optional import is_tensor
from dectool._utils._types import Array

Location = tuple[str, ...]
"""The name of a module, then that of a variable, then those of attributes."""

_NUMBERS = frozenset({type(None), bool, int, float})
_MUTABLE = frozenset({list, dict, set, bytearray})
_SAMPLED = 1024
"""About how many elements of an array on a GPU are read."""


def locate(value: Any, modules: Container[str]) -> Location | None:
    """Return where one of some modules defines a function or a class, if it is still there."""
    if type(value) is FunctionType:
        # Unlike __module__ and __qualname__, these are not replaced by functools.wraps.
        location = (str(value.__globals__.get("__name__")), *value.__code__.co_qualname.split("."))
    elif issubclass(type(value), type):
        location = (str(value.__module__), *value.__qualname__.split("."))
    else:
        return None
    return location if location[0] in modules and look_up(location) is value else None


def look_up(location: Location) -> Any:
    """Return what a loaded module has in a location, without running its code; else ``None``."""
    module = sys.modules.get(location[0])
    return reduce(
        lambda owner, name: getattr(owner, "__dict__", {}).get(name), location[1:], module
    )


def is_dispatcher(value: Any) -> bool:
    """Return whether a value is a ``functools.singledispatch`` function of the user's."""
    is_function = type(value) is FunctionType
    return is_function and "singledispatch." in value.__code__.co_qualname and is_users(value)


@final
class Digest:
    """The hash of a value, and the objects in it.

    The functions and classes that ``modules`` define count by name, and a random generator inside
    another object by its type. Without ``reads_arrays``, arrays count by their layout. If the value
    itself is a context variable or a dispatcher, its state is left out; that is a part of its own.

    Attributes:
        text: The hash. That of a string or a path ends with a space and its length.
        code: The user's functions, with or without a cache, classes and modules in the value.
        mutable: By id, the objects whose identity matters; for an array, its memory.
        local: The objects that cannot leave their process, such as locks and memory maps.
        has_arrays: Whether the value has an array in the memory of the host.
    """

    def __init__(self, value: Any, modules: Container[str], *, reads_arrays: bool = True) -> None:
        self.code: list[Any] = []
        self.mutable: dict[int, Any] = {}
        self.local: list[Any] = []
        self.has_arrays = False
        self._root = value
        self._modules = modules
        self._reads_arrays = reads_arrays
        self._hash = hashlib.sha256()
        hooks = {"persistent_id": self._visit, "reducer_override": self._reduce}
        pickler = type("Visitor", (pickle.Pickler,), hooks)
        try:
            pickler(SimpleNamespace(write=self._hash.update), 5).dump(_name_in_library(value))
        except Exception:  # it is nested too deeply, or the result of a __reduce__ is invalid
            self.local.append(value)
        self.text = self._hash.hexdigest()
        if isinstance(value, str | os.PathLike):
            self.text += f" {len(str(value))}"

    def _visit(self, value: Any) -> Any:
        """Return what replaces a value whose pickle differs between processes, or ``None``."""
        kind = type(value)
        if kind in _NUMBERS:
            return None
        if kind is str:  # a pickle depends on which strings are interned
            self._hash.update(value.encode(errors="surrogatepass"))
            return len(value)
        if kind in _MUTABLE:
            self.mutable[id(value)] = value
        return (kind, sorted(value, key=repr)) if kind in (set, frozenset) else None

    def _reduce(self, value: Any) -> Any:
        """Return the parts of an object, in the form of a result of ``__reduce__``."""
        if value is object:
            return NotImplemented
        try:
            parts = self._describe(value)
            if parts is None:
                reducer = cloudpickle.Pickler.dispatch_table.get(type(value))
                parts = reducer(value) if reducer else value.__reduce_ex__(4)
                if type(parts) is tuple:
                    return parts
                # A cache or a similar wrapper is pickled by its name.
                parts = [parts, _find_wrapped(value)]
        except Exception:  # any __reduce__ may raise anything
            self.local.append(value)
            parts = [list_hidden(value), re.sub(r"0x\w+", "", repr(value))]
        # As the state, the parts may refer back to the value.
        return object, (), [type(value).__name__, parts]

    def _describe(self, value: Any) -> Any:
        """Return the parts of code, of arrays and of what belongs to a process; else ``None``."""
        kind = type(value)
        if kind is ContextVar and value is self._root:
            self.local.append(value)
            return value.name
        if is_dispatcher(value):
            self.local.append(value)
            return [value.__wrapped__, value is self._root or dict(value.registry)]
        if kind is _lru_cache_wrapper and type(_find_wrapped(value)) is FunctionType:
            self.code.append(value)
        if issubclass(kind, FunctionType | type | ModuleType):
            return self._describe_code(value)
        if kind is CodeType:
            return list(list_parts(value))
        if kind in (np.ndarray, np.memmap) and not value.dtype.hasobject:
            return self._describe_array(value)
        if (is_tensor(value) and not value.is_cpu) or kind.__module__ == "cupy":
            self.local.append(value)
            flat = value.reshape(-1)
            return [value.shape, str(value.dtype), flat[:: 1 + len(flat) // _SAMPLED].tolist()]
        if is_tensor(value) and value.layout is sys.modules["torch"].strided:
            self.mutable[value.untyped_storage().data_ptr()] = value
            flat = value.detach().resolve_conj().contiguous().reshape(-1)
            content = self._describe_array(flat.view(sys.modules["torch"].uint8).numpy())
            return [content, value.dtype, value.shape, value.requires_grad, vars(value)]
        if issubclass(kind, io.IOBase) and not hasattr(value, "getbuffer"):
            name = getattr(value, "name", None)
            if type(name) is str and not re.fullmatch("<?std(in|out|err)>?", name):
                raise TypeError
            return "stream"  # a notebook has other standard streams than a rank
        if kind is weakref.finalize:  # a copy of a temporary directory would not be the rank's own
            raise TypeError
        if is_generator(value) and value is not self._root:
            return "generator"
        if kind.__dictoffset__ and not issubclass(kind, Enum):
            self.mutable[id(value)] = value
        return None

    def _describe_code(self, value: Any) -> Any:
        is_function = type(value) is FunctionType
        is_user_defined = has_users_code(value) if is_function else is_users(value)
        if is_user_defined or issubclass(type(value), ModuleType):
            self.code.append(value)
        if issubclass(type(value), ModuleType):
            return value.__name__
        name = (str(value.__module__), *value.__qualname__.split("."))
        if not is_function:
            is_by_name = not is_user_defined or locate(value, self._modules)
            return [name] if is_by_name else [name, value.__bases__, list_members(value)]
        is_librarys = not is_users(value) and look_up(name) is value
        if is_librarys or locate(value, self._modules):
            return [name]
        defaults = [value.__defaults__, value.__kwdefaults__]
        return [name, value.__code__, defaults, read_cells(value), vars(value)]

    def _describe_array(self, array: Array) -> Any:
        layout = [str(array.dtype), array.shape, array.strides]
        owner: Any = array
        while isinstance(owner.base, np.ndarray):
            owner = owner.base
        if isinstance(owner, np.memmap) and isinstance(owner.base, mmap.mmap):
            self.local.append(array)
            start = owner.offset + array.ctypes.data - owner.ctypes.data
            return [layout, str(owner.filename), start]
        self.has_arrays = True
        self.mutable[id(owner)] = owner
        if self._reads_arrays:
            flags: Any = ["buffered", "external_loop", "grow_inner", "zerosize_ok"]
            access: Any = [["readonly", "contig"]]
            for piece in np.nditer(array, flags, access, buffersize=1 << 16):
                self._hash.update(np.asarray(piece).view(np.uint8).data)
        return layout


def _find_wrapped(value: Any) -> Any:
    """Return the function of the user's inside a wrapper, if any."""
    wrapped = getattr(value, "__dict__", {}).get("__wrapped__")
    return wrapped if is_users(wrapped) else None


def _name_in_library(value: Any) -> Any:
    """Return the name of a library's own object, such as ``os.environ``; else the value."""
    module = str(type(value).__module__)
    if module != "builtins" and not is_users(type(value)):
        for name in (module, module.partition(".")[0]):
            for attribute, candidate in [*getattr(sys.modules.get(name), "__dict__", {}).items()]:
                if candidate is value:
                    return name, attribute
    return value
