"""A fingerprint with one key for each variable that a value reaches.

One hash of everything also changes with a log, a counter or a cache. Separate keys let the caller
leave out the variables that a run changes itself, and name the one that was edited.
"""

from __future__ import annotations

import functools
import itertools
import os
import random
import sys
import time
import zlib
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import PurePath
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, final

import numpy as np

from dectool._user_code._caches import KeptResults
from dectool._user_code._code import assigned_in, globals_in, names_in
from dectool._user_code._files import ReadFiles
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._unread_variables import Uses
from dectool._user_code._walk import read_slots
from dectool._user_code.hashing import _hashing
from dectool._user_code.hashing._chunked_array import Pieces
from dectool._user_code.hashing._opaque_objects import list_hidden
from dectool._user_code.hashing._source_text import describe_source
from dectool._utils._optional import is_tensor
from dectool.topology import Schedule, Topology

EMPTY = "empty"
"""The key of an empty dict, which may be a cache that this process has yet to fill."""

_SECONDS = 0.25
_ARRAY_SECONDS = 0.03
"""Processor times after which the remaining variables, and large arrays, get no key [s]."""
_VARIABLES = 4096
_PARTS = 20_000
"""Most variables, and most parts of one."""
_ITEMS = 1024
_BYTES = 32 << 20
"""Sizes above which a container and an array count by an even sample."""
_LARGE = 64 << 10
"""Size above which an array has its own key, so that data leave time for the code [byte]."""
_FIELDS = 64
"""Size up to which the items of a dict count as variables."""
_OFF_ROUND = 0.9876543
"""A factor that moves round numbers away from the points at which rounding jumps."""
_GENERATORS = (np.random.RandomState, np.random.BitGenerator, random.Random)


def hash_variables(
    value: Any, ignored: Collection[Any] = (), *, is_coarse: bool = False
) -> dict[str, str]:
    """Return the key of a value under "", and those of its variables under paths, as "/lr/DECAY".

    A variable that cannot be hashed, or not in time, is missing. The states of generators and
    iterators do not count, nor do the objects in ``ignored``.

    Coarse keys leave out what may differ on another machine: paths, and the last digits of numbers.
    An array then counts by its shape and a few entries.
    """
    return _Walk(ignored, is_coarse=is_coarse).hash_all(value)


def list_unread(value: Any, uses: Uses) -> set[str]:
    """Return the paths of :func:`hash_variables` whose variables cannot affect a result."""
    walk = _Walk(())
    walk.hash_all(value)
    return {
        path for path, (holder, name) in walk.fields.items() if uses.is_unread(id(holder), name)
    }


def list_edited(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the paths that two results of :func:`hash_variables` have with different keys."""
    return [path for path, key in now.items() if key not in (before.get(path, key), EMPTY)]


@final
class _Walk:
    """Hashes one variable at a time, and queues those that it meets."""

    def __init__(self, ignored: Collection[Any], *, is_coarse: bool = False) -> None:
        self._is_coarse = is_coarse
        self._ignored = {*map(id, ignored)}
        self._pending: deque[tuple[str, Any]] = deque()
        self._arrays: list[tuple[str, Any]] = []
        self._count = 0
        self._uses: dict[str, int] = {}
        self._assigned: set[str] = set()
        self._path = ""
        self._value: Any = None
        self.fields: dict[str, tuple[Any, str]] = {}  # the enclosing variable and name of each path
        self._deadline = time.thread_time() + _SECONDS

    def hash_all(self, root: Any) -> dict[str, str]:
        hasher = _hashing.Hasher(self._list_parts, None)
        keys: dict[str, str] = {}
        self._pending.append(("", root))
        while self._pending and len(keys) < _VARIABLES:
            self._count = 0
            self._path, self._value = self._pending.popleft()
            with suppress(Exception):  # a check must not fail the run
                value = self._visit(self._value)
                is_empty = isinstance(value, dict) and not value
                keys[self._path] = EMPTY if is_empty else hasher.digest(value).hex()[:16]
        keys.update(self._sum_arrays())
        return {
            path: key
            for path, key in keys.items()
            if self._assigned.isdisjoint(name.partition("#")[0] for name in path.split("/"))
        }

    def _sum_arrays(self) -> Iterator[tuple[str, str]]:
        deadline = time.thread_time() + _ARRAY_SECONDS
        for path, array in self._arrays:
            total = 0
            for piece in array.produce() if type(array) is Pieces else [array]:
                if time.thread_time() > deadline:
                    return
                total = zlib.crc32(_sum_array(piece).encode(), total)
            yield path, f"{total:08x}"

    def _create_path(self, path: str) -> str:
        self._uses[path] = self._uses.get(path, 0) + 1
        return path if self._uses[path] == 1 else f"{path}#{self._uses[path]}"

    def _queue(self, variables: Mapping[str, Any]) -> None:
        for name in sorted(variables):
            path = self._create_path(f"{self._path}/{name}")
            self._pending.append((path, variables[name]))
            self.fields[path] = self._value, name

    def _queue_array(self, array: Any) -> Any:
        """Return the shape of a large array, whose contents are read last."""
        self._arrays.append((self._create_path(f"{self._path}#array"), array))
        return array.shape

    def _visit(self, part: Any) -> Any:
        """Return what counts of a part; its hidden contents get a key of their own."""
        if hidden := list_hidden(part):
            self._pending.append((self._create_path(f"{self._path}#hidden"), hidden))
        return _coarsen(part) if self._is_coarse else part

    def _list_parts(self, value: Any) -> Iterator[Any]:
        if time.thread_time() > self._deadline:
            raise TimeoutError
        for part in map(self._visit, self._describe(value)):
            self._count += 1
            if self._count > _PARTS:
                raise TimeoutError
            if type(part) is KeptResults:  # a checkpoint from before they were kept lacks them
                self._queue({"results": part.results})
                yield part.function
            else:
                yield self._queue_array(part) if type(part) is Pieces else part

    def _describe(self, value: Any) -> Iterator[Any]:
        kind = type(value)
        if id(value) in self._ignored or kind in (ReadFiles, OwnGenerators):
            return
        if kind is FunctionType and _hashing.has_users_code(value):
            started = time.thread_time()
            source = describe_source(value)
            self._deadline += time.thread_time() - started  # a file is parsed only once
            self._queue_variables(value)
            yield source or value.__code__
        elif isinstance(value, ModuleType):
            yield value.__name__
        elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
            yield self._queue_array(value) if value.nbytes > _LARGE else _sum_array(value)
        elif isinstance(value, Topology):
            yield value.W.sorted_indices()
        elif kind is Schedule:
            yield value.at(0) if value.period == 1 else (value.period, value._make)
        elif kind is np.random.Generator:
            seed = getattr(value.bit_generator.seed_seq, "entropy", None)
            yield seed if type(seed) is int and seed < 1 << 64 else None  # or the system's entropy
        elif _hashing.is_users(kind) or kind is SimpleNamespace:
            yield from self._describe_instance(value)
        elif isinstance(value, (*_GENERATORS, Iterator)) or kind.__name__ == "Generator":
            yield kind.__name__
        elif kind is dict and len(value) <= _FIELDS and all(type(key) is str for key in value):
            self._queue(value)
            yield sorted(value)
        elif kind in (list, tuple, dict) and len(value) > _ITEMS:
            items = value.items() if kind is dict else value
            yield len(value)
            yield from itertools.islice(items, 0, None, len(value) // _ITEMS + 1)
        else:
            yield from itertools.filterfalse(_is_cache, _hashing.list_parts(value))

    def _describe_instance(self, value: Any) -> Iterator[Any]:
        """Yield the class of a user's object; pickling it would run the user's code."""
        kind = type(value)
        yield kind
        yield from (base(value) for base in (dict, list, tuple) if isinstance(value, base))
        attributes = read_slots(value) | dict(getattr(value, "__dict__", {}))
        for name, attribute in [*attributes.items()]:
            is_cached = isinstance(getattr(kind, name, None), functools.cached_property)
            is_unset = attribute is None and name.startswith("_")
            if is_cached or is_unset or name == "_cache":
                del attributes[name]
        self._queue(attributes)

    def _queue_variables(self, function: FunctionType) -> None:
        code = function.__code__
        scope = function.__globals__
        names = names_in(code)
        self._assigned.update(*assigned_in(code))
        variables = {name: scope[name] for name in globals_in(code) if name in scope}
        variables |= _hashing.list_closure(function)
        arguments = reversed(code.co_varnames[: code.co_argcount])
        variables |= zip(arguments, reversed(function.__defaults__ or ()), strict=False)
        variables |= function.__kwdefaults__ or {}
        variables |= vars(function)
        modules = [*variables.values(), *map(sys.modules.get, names)]
        while modules:
            module = modules.pop()
            if isinstance(module, ModuleType) and _hashing.is_users(module):
                for name in vars(module).keys() & names:
                    if (full := f"{module.__name__}.{name}") not in variables:
                        variables[full] = vars(module)[name]
                        modules.append(variables[full])
        self._queue({name: one for name, one in variables.items() if not name.startswith("__")})


def _coarsen(part: Any) -> Any:
    """Return what counts of a part in a coarse key."""
    if isinstance(part, PurePath) or (type(part) is str and os.sep in part):
        return "a path"
    if isinstance(part, float | np.floating):
        return f"{float(part) * _OFF_ROUND:.3g}"
    if isinstance(part, np.ndarray) and part.dtype.kind in "iuf" and part.size:
        sample = np.nan_to_num(np.asarray(part.flat[:: part.size // 16 | 1], np.float64))
        levels = np.floor(sample / (np.abs(sample).max() or 1.0) * 100 * _OFF_ROUND + 0.5)
        return part.shape, levels.astype(np.int16).tobytes()
    return tuple(part.shape) if is_tensor(part) or type(part) is Pieces else part


def _is_cache(part: Any) -> bool:
    """Return whether a part is a problem's converted shards, which the keys of stored runs have."""
    return type(part) is tuple and len(part) == 2 and type(part[0]) is str and part[0] == "_tensors"


def _sum_array(array: np.ndarray[Any, Any]) -> str:
    """Return a checksum, which is several times as fast as a hash."""
    sample = array
    if array.nbytes > _BYTES:
        sample = array.flat[:: (64 * array.nbytes // _BYTES) | 1]
    return f"{array.dtype} {array.shape} {zlib.crc32(sample.tobytes())}"
