"""The files that a run of a study uses through a cache of the user's, without opening them.

Any object in which a run leaves something behind counts as a cache of all files of that run. Later
runs of the process that reach the object have those files as inputs too.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from types import FunctionType, ModuleType
from typing import Any

from dectool._solve._inputs import (
    CACHED_FUNCTION,
    READERS,
    InputFiles,
    describe_hiding,
    find_cached_inputs,
    list_named_files,
    reads_files,
)
from dectool._user_code._caches import CacheOwner
from dectool._user_code._files import find_edited, is_data_file
from dectool._user_code._imported_inputs import find_function_inputs
from dectool._user_code._inputs import Contents, Inputs, is_users_module, read_structure
from dectool._user_code._unread_variables import MOST_OBJECTS
from dectool._user_code._walk import list_names
from dectool._utils._origin import is_builtin
from dectool.problems.objectives._on_demand import Loader


@dataclass
class _Cache:
    """The files of the runs that have filled a cache, and its misses if it is a function."""

    files: InputFiles = field(default_factory=InputFiles)
    misses: int = 0


_OBJECTS_PER_CALL = 8
"""Objects that the call of a setting adds to a search: itself, its arguments and their values."""

_caches: dict[int, _Cache] = {}
"""The caches that this process's runs have filled, by the ids of living objects."""


@contextmanager
def follow_cached_files(call: Any, inputs: InputFiles) -> Iterator[None]:
    """Complete the inputs that a block collects with those behind the caches of its call."""
    before = _read_variables(call)
    reached = [value for value, _ in before.objects.values()]
    functions = [value for value in reached if _is_cached_function(value)]
    unchecked = next(filter(None, map(_explain_unknown_files, reached)), "")
    counts = {id(function): function.cache_info() for function in functions}
    inputs.named |= list_named_files(call)
    try:
        yield
    finally:  # a run that is refused may have filled a cache too
        opened = find_function_inputs(reached) | inputs.digests  # a module may have been reloaded
        unused = {id(f) for f in functions if f.cache_info() == counts[id(f)]}
        for identity in (before.objects.keys() & _caches.keys()) - unused:
            _inherit(_caches[identity].files, opened, inputs)
        inputs.add(find_cached_inputs(call, is_keyed=False))
        inputs.add(InputFiles(unchecked=unchecked))
        after = _read_variables(call)
        holders = [_find_holder(change.path) for change in before.list_changes(after)]
        for holder in {id(holder): holder for holder in holders}.values():
            note_cache(holder, inputs)


def find_cached_functions(calls: Sequence[Any]) -> list[Any]:
    """Return the functions in a ``functools.cache`` that some calls can reach."""
    most = MOST_OBJECTS + _OBJECTS_PER_CALL * len(calls)
    reached = Inputs(None, dict(enumerate(calls)), _read_caches, most=most).objects.values()
    return [value for value, _ in reached if _is_cached_function(value)]


def _read_variables(call: Any) -> Inputs:
    return Inputs(None, {"call": call}, _read_caches, most=MOST_OBJECTS)


def _read_caches(value: Any) -> Contents | None:
    """Read an object with the user's caches, and without those of dectool."""
    kind = type(value)
    if _is_cached_function(value):
        return {"function": value.__wrapped__, "misses": value.cache_info().misses}
    if issubclass(kind, CacheOwner):
        return value._list_cache_inputs() | _read_properties(value) if value._is_editable else {}
    contents = read_structure(value)
    if contents and not is_users_module(kind.__module__):
        return None
    return contents and contents | _read_properties(value)


def _read_properties(value: Any) -> Contents:
    """Return the values of the cached properties that the user has defined."""
    kind = type(value)
    if not (is_users_module(kind.__module__) and kind.__dictoffset__):
        return {}
    members = {name: getattr(kind, name, None) for name in vars(value)}
    return {
        name: vars(value)[name]
        for name, member in members.items()
        if type(member) is cached_property and is_users_module(member.func.__module__)
    }


def _is_cached_function(value: Any) -> bool:
    """Return whether the user has put a function, which may be a library's, into a cache."""
    if type(value) is not CACHED_FUNCTION:
        return False
    function = value.__wrapped__
    if is_users_module(module := getattr(function, "__module__", None)):
        return True
    return getattr(sys.modules[str(module)], getattr(function, "__name__", ""), None) is function


def get_files(function: Any) -> InputFiles:
    """Return the files of the runs that have filled the cache of a function."""
    return _caches.get(id(function), _Cache()).files


def forget_files(function: Any) -> None:
    """Note that the cache of a function has been emptied."""
    _caches.pop(id(function), None)


def has_unwatched_results(function: Any) -> bool:
    """Return whether a function has computed a result since the latest stored run that did."""
    return bool(_caches.get(id(function), _Cache()).misses != function.cache_info().misses)


def _inherit(cached: InputFiles, opened: dict[str, str], inputs: InputFiles) -> None:
    """Add the files of a cache; one that the run has opened is taken to have filled it again."""
    cached.digests |= {path: opened[path] for path in opened.keys() & cached.digests.keys()}
    inputs.add(cached)
    if path := find_edited(cached.digests):
        inputs.unchecked = f"a cache in this process may still hold the old contents of {path}"


def _find_holder(path: Any) -> Any:
    """Return the last object of a path that can be referred to without keeping its data alive."""
    return next(holder for holder, _ in reversed(path) if type(holder).__weakrefoffset__)


def note_cache(holder: Any, inputs: InputFiles) -> None:
    """Note that an object holds results of a run with some files."""
    if id(holder) not in _caches:
        weakref.finalize(holder, _caches.pop, id(holder), None)
    cache = _caches.setdefault(id(holder), _Cache())
    cache.files.digests |= inputs.digests
    cache.files.unchecked = inputs.unchecked
    if _is_cached_function(holder):
        cache.misses = holder.cache_info().misses


def _explain_unknown_files(value: Any) -> str:
    """Return why an object may stand for files that no run is seen to read, or nothing."""
    kind = type(value)
    if kind is ModuleType or (kind is FunctionType and is_users_module(value.__module__)):
        names = {value.__name__.partition(".")[0]} if kind is ModuleType else list_names(value)
        return f"{min(READERS & names)} opens files outside Python" if READERS & names else ""
    if issubclass(kind, CacheOwner) and value._is_editable and value._name_caches():
        return _explain_earlier_results(value)
    if id(value) not in _caches and not is_builtin(kind):
        for name in _read_properties(value):
            function = getattr(kind, name).func
            methods = [getattr(kind, str(other), None) for other in list_names(function)]
            if reads_files([function, *methods]):
                return describe_hiding(name)
    return ""


def _explain_earlier_results(owner: Any) -> str:
    """Return the cached function from which shards, graphs or an optimum have got a file unseen."""
    if type(owner) is Loader:
        paths = [path for files in owner.files.values() for path in files.digests]
    else:
        paths = [*find_cached_inputs(owner, is_keyed=False).digests]
    if not any(map(is_data_file, paths)):
        for value, _ in _read_variables(owner).objects.values():
            if _is_cached_function(value) and reads_files(value):
                return describe_hiding(value.__name__)
    return ""
