"""The rule for caches of a user's function: they hold while its inputs stay the same.

An object is checked at its first use in a :class:`hold_caches` block, and trusted until the
outermost block ends. What has changed by then was changed by its own functions, and is no edit.
It is also checked before pickling. Generators' states, counters and unread fields are no edits,
and given values stay. A direct call that uses no cache checks only once, to learn that.

The owners, and what they cache:

- ``Problem``, also with a penalty, regularizer or ``Among``: optimum, optimal value, heterogeneity,
  curvature and overrides.
- ``from_functions``: batched functions, columns, tensors and the check for a mean.
- ``Loader``: shards, and their problems.
- ``Schedule``: graphs, law and positions; a run gets a frozen copy.

Caches in ``theory`` and on devices belong to one result or run.
"""

from __future__ import annotations

import functools
import itertools
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, cast, final
from weakref import WeakValueDictionary

from dectool._user_code._files import ReadFiles
from dectool._user_code._inputs import (
    ABSENT,
    CHECKSUM,
    Change as Change,
    Contents,
    Inputs,
    Variable,
    is_equal,
)
from dectool._user_code._unread_variables import Uses
from dectool._utils._origin import is_dectool
from dectool._utils._text import listing
from dectool._utils._types import F
from dectool._utils._warnings import Advice, advise, warn

_ALL_ITEMS = object()
_versions = itertools.count()


class CacheOwner:
    """An object that caches results of a user's functions.

    A subclass with a ``__dict__`` pickles the result of :func:`export_state`, and calls
    :func:`accept_caches` when it is unpickled.
    """

    __slots__ = ()

    @functools.cached_property  # fingerprints leave out cached properties
    def _edit_watch(self) -> _Watch | None:
        return None

    @functools.cached_property
    def _computed_caches(self) -> Mapping[str, Any]:
        """The values of :class:`remembered` properties that are not the user's; copies share it."""
        return {}

    @functools.cached_property
    def _copied_files(self) -> ReadFiles | None:
        """The files from which the original of this copy has filled the caches."""
        return None

    @property
    def _is_editable(self) -> bool:
        """Whether it has functions of the user; otherwise it is never checked."""
        return True

    @property
    def _caches_data(self) -> bool:
        """Whether its plain values, such as a problem's objective, may come from its caches."""
        return True

    def _name_caches(self) -> str:
        """Return the shards, graphs or optimum that it holds, for a message; "" for none."""
        raise NotImplementedError

    def _list_cache_inputs(self) -> Contents:
        """Return the functions and values from which the caches are computed, by name."""
        raise NotImplementedError

    def _drop_caches(self) -> None:
        """Forget what was computed, and keep what the user has given."""
        raise NotImplementedError

    def _has_edited_files(self) -> bool:
        """Return whether one of the files that it watches itself has changed."""
        return False

    def _outlive_changes(self, changes: list[Change]) -> bool:
        """Keep the caches if the changes only free their source; return whether they do."""
        return all(change.is_deletion for change in changes)

    def _keep_results(self) -> None:
        """Replace its function by :class:`KeptResults`."""
        raise NotImplementedError


@final
class KeptResults:
    """A function of an index that returns its earlier results, where it has any.

    With ``until_edit``, they only stand in for a source that has been freed.
    """

    def __init__(
        self, function: Callable[[int], Any], results: dict[int, Any], *, until_edit: bool = False
    ) -> None:
        self.function = function
        self.results = dict(results)
        self.until_edit = until_edit

    def __call__(self, index: int) -> Any:
        """Return the result for an index."""
        return self.results[index] if index in self.results else self.function(index)


def has_lost_source(
    owner: CacheOwner, changes: list[Change], find_failure: Callable[[], str], *, had_none: bool
) -> bool:
    """Return whether an object's function cannot compute its results again, so that they stay.

    Args:
        owner: An object that has results.
        changes: The changes of its inputs.
        find_failure: Calls the function, and returns how it fails, or "".
        had_none: Whether the source was gone before these changes.
    """
    may_lack_source = had_none or any(change.is_removal for change in changes)
    if not may_lack_source or any(type(change.new) is CodeType for change in changes):
        return False
    if all(change.is_deletion for change in changes):
        return True
    # None may also be a setting, as in weights = None; only a call tells the two apart.
    if failure := find_failure():
        assert owner._edit_watch is not None
        owner._edit_watch.advice = (
            f"{owner._name_caches()} stay as they were, and follow no edit, because a variable of "
            f"their function was deleted, emptied or set to None, and {failure}. To hide this "
            "warning, pass them as a list"
        )
    return bool(failure)


@final
class _Watch:
    """The inputs for which an object's caches hold.

    Attributes:
        owner: The id of the object, since a shallow copy of it must not share the watch.
        version: Rises at each edit; it is the input of objects that are built on this one.
        parts: The editable objects among the inputs.
        tallies: The counters and logs that the functions keep, with the objects that have them.
        written: All variables that the functions have changed themselves.
        keeps_state: Whether they overwrite one of those that is no tally.
        assigned: The names that the user has assigned, each with the version that followed.
        named: Those of which the user has been warned.
        is_held: Whether an open block has checked the object.
        advice: Why the object has kept its caches in spite of a change, until the user is told.
    """

    __slots__ = (
        "advice", "assigned", "files", "inputs", "is_held", "keeps_state", "named", "owner",
        "parts", "tallies", "version", "written",
    )  # fmt: skip

    def __init__(self, owner: CacheOwner) -> None:
        self.owner = id(owner)
        self.inputs: Inputs | None = None
        self.files = ReadFiles()
        self.version = next(_versions)
        self.parts: list[CacheOwner] = []
        self.tallies: dict[Variable, Any] = {}
        self.written: set[Variable] = set()
        self.keeps_state = False
        self.assigned: dict[str, int] = {}
        self.named: set[str] = set()
        self.is_held = False
        self.advice = ""

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # a user's __getstate__ may pass it on

    def update(self, owner: CacheOwner, *, is_recent: bool = False) -> list[Change]:
        """Read the inputs again, and return their changes other than in tallies.

        With ``is_recent``, only the object's own functions have run since the last call.
        """
        before = self.inputs
        roots = owner._list_cache_inputs()
        if before is not None and before.is_current(roots, is_recent=is_recent):
            return []
        self.inputs = now = Inputs(owner, roots, _read_version, before)
        values = [value for value, _ in now.objects.values() if issubclass(type(value), CacheOwner)]
        self.parts = [part for part in values if part._is_editable]
        if before is None:
            return []
        changes = [*itertools.filterfalse(self._is_tally, before.list_changes(now))]
        if changes and not is_recent:
            read = before.list_changes(now, Uses(owner).is_unread)
            changes = [*itertools.filterfalse(self._is_tally, read)]
        return changes

    def _is_tally(self, change: Change) -> bool:
        variable = change.variable
        return variable in self.tallies or (variable[0], _ALL_ITEMS) in self.tallies

    def note_own_changes(self, changes: list[Change], counters: set[str]) -> None:
        """Ignore counters and logs from now on: a direct call of a function also changes them."""
        for change in changes:
            key = change.variable[1]
            if key is _Watch:
                continue
            is_new = change.old is ABSENT
            is_integer = type(change.new) is int and (is_new or type(change.old) is int)
            names = [name for _, name in change.path if type(name) is str]
            if is_new and type(change.holder) in (list, set, deque):
                self.tallies[change.variable[0], _ALL_ITEMS] = change.holder
            elif (is_integer and key is not CHECKSUM) or not counters.isdisjoint(names):
                self.tallies[change.variable] = change.holder
            elif not (change.old is None or (is_new and type(key) in (str, int))):  # set once
                self.keeps_state = True

    def drop_caches(self, owner: CacheOwner) -> None:
        """Empty the object's caches, and outdate those that are built on it."""
        owner._drop_caches()
        self.files = ReadFiles()
        self.version = next(_versions)

    def follow_changes(self, owner: CacheOwner, changes: list[Change]) -> None:
        """Empty the object's caches, and warn once of each assigned name that has cost any."""
        dropped = owner._name_caches()
        self.drop_caches(owner)
        names = set()
        for change in changes:
            if not (self.keeps_state and change.origin in self.written):
                names.add(change.assigned_name)
            if change.origin[1] is _Watch and (part := change.holder._edit_watch) is not None:
                names |= {name for name, version in part.assigned.items() if version > change.old}
                self.named |= part.named
        names.discard("")
        self.assigned |= dict.fromkeys(names, self.version)
        if dropped and (new := sorted(names - self.named)):
            self.named.update(new)
            warn(Advice(_describe_assignment(dropped, new)), always=True)


def _describe_assignment(dropped: str, names: list[str]) -> str:
    name = names[0]
    parameter = name if name.isidentifier() else "value"
    return (
        f"an assignment to {listing(names)} makes dectool compute {dropped} again, which is "
        "right for a sweep. To keep the old value instead, bind it where you define the function "
        "that reads it, as in "
        f"`lambda ..., {parameter}={name}: ...`, or use another name"
    )


class _Thread(threading.local):  # unlike a context variable, it is shared by simulated ranks
    block: hold_caches | None = None


_thread = _Thread()
_newest: WeakValueDictionary[int, CacheOwner] = WeakValueDictionary()
"""The latest object that was built on a function, by the id of that function's code."""


@final
class hold_caches:  # noqa: N801 (it is used like a function)
    """A block in which the user edits nothing; inside another one, it has no effect.

    Args:
        checks: Whether objects are checked at all. A rank trusts what its caller has checked.
        runs_code: Whether the block may call the user's functions.
    """

    def __init__(self, *, checks: bool = True, runs_code: bool = True) -> None:
        self.checks = checks
        self.runs_code = runs_code
        self.held: list[tuple[CacheOwner, _Watch]] = []
        self._editors: Any = None

    def __enter__(self) -> hold_caches:
        _thread.block = _thread.block or self
        return self

    def __exit__(self, *_: object) -> None:
        if _thread.block is self:
            try:
                if self.runs_code:
                    self._accept_changes()
            finally:
                _thread.block = None
                for _owner, watch in self.held:
                    watch.is_held = False

    def admit(self, editors: Any) -> None:
        """Count it as an edit from now on if a variable changes that some other code reaches."""
        self._accept_changes()
        self._editors = editors

    def _accept_changes(self) -> None:
        for owner, watch in self.held[::-1]:  # parts come before the objects built on them
            if not (changes := watch.update(owner, is_recent=True)):
                continue
            written = {change.origin for change in changes if not change.is_deletion}
            written -= watch.written
            if written and self._editors is not None:
                shared = Inputs(self, {"code": self._editors}, _read_inputs).list_variables()
                if written & shared or any(key is _Watch for _, key in written):
                    watch.drop_caches(owner)
                    continue
            is_first = bool(written) and not watch.keeps_state  # a memo grows at every call
            watch.written |= written
            watch.note_own_changes(changes, Uses(owner).counters if is_first else set())


def holds_caches(function: F) -> F:
    """Return a function whose calls are :class:`hold_caches` blocks."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with hold_caches():
            return function(*args, **kwargs)

    return cast(F, call)


def follows_edits(method: F) -> F:
    """Return a method of a :class:`CacheOwner` that first checks its caches."""

    @functools.wraps(method)
    def call(self: CacheOwner, *args: Any, **kwargs: Any) -> Any:
        if not needs_check(self):
            return method(self, *args, **kwargs)
        with hold_caches():
            check_caches(self)
            return method(self, *args, **kwargs)

    return cast(F, call)


def follows_data(method: F) -> F:
    """Return a method like :func:`follows_edits`, which checks only if it may use cached data."""

    @functools.wraps(method)
    def call(self: CacheOwner, *args: Any, **kwargs: Any) -> Any:
        if not needs_check(self):
            return method(self, *args, **kwargs)
        with hold_caches():
            if _may_use_caches(self):
                check_caches(self)
            return method(self, *args, **kwargs)

    return cast(F, call)


def _may_use_caches(owner: CacheOwner, outer: tuple[int, ...] = ()) -> bool:
    if id(owner) in outer:
        return False
    watch = owner._edit_watch
    # What an unchecked call overwrites would later be taken for an edit.
    if watch is None or watch.keeps_state or owner._caches_data:
        return True
    return any(_may_use_caches(part, (*outer, id(owner))) for part in watch.parts)


def needs_check(owner: CacheOwner) -> bool:
    """Return whether an object may have been edited since it was last checked."""
    if not owner._is_editable or not (_thread.block is None or _thread.block.checks):
        return False
    watch = owner._edit_watch
    return watch is None or not watch.is_held


def check_caches(owner: CacheOwner) -> None:
    """Empty an object's caches unless their inputs are known to be the same."""
    if not needs_check(owner):
        return
    with hold_caches(runs_code=False):
        is_unknown = owner._edit_watch is None
        watch = _hold(owner)
        changes = watch.update(owner)
        has_new_data = is_unknown or watch.files.find_changed() or owner._has_edited_files()
        if changes and not has_new_data and owner._outlive_changes(changes):
            watch.update(owner, is_recent=True)  # it may have called its function
        elif changes or has_new_data:
            watch.follow_changes(owner, changes)
        if advice := watch.advice:
            watch.advice = ""
            advise(advice)


def supersede(owner: CacheOwner, function: Callable[[int], Any]) -> None:
    """Note a new object; its predecessor keeps its results if their variables have changed.

    Objects that are built in a loop share the loop's variable, whose next value is meant for the
    next object, and is no edit of the earlier ones.
    """
    key = id(function.__code__ if type(function) is FunctionType else function)
    earlier = _newest.get(key)
    _newest[key] = owner
    if earlier is None or earlier._edit_watch is None or not needs_check(earlier):
        return
    with hold_caches(runs_code=False):
        watch = _hold(earlier)
        if watch.update(earlier):
            if kept := earlier._name_caches():
                earlier._keep_results()
                watch.advice = (
                    f"{kept} stay as they were, although a variable of their function has changed, "
                    "because another object was then built from that function, as in a loop. To "
                    "follow the change, build this one again; to hide this warning, bind the "
                    "variable, as in lambda i, size=size: ..."
                )
            watch.drop_caches(earlier)
        watch.is_held = False  # its files are not checked yet


def accept_caches(owner: CacheOwner) -> None:
    """Note that the caches of a new object, or of a copy, hold for the present inputs."""
    if needs_check(owner):
        with hold_caches(runs_code=False):
            watch = _hold(owner)
            watch.files = vars(owner).pop("_copied_files", None) or watch.files
            watch.update(owner)


def export_state(owner: CacheOwner) -> dict[str, Any]:
    """Return the attributes to pickle, which include no outdated cache."""
    if vars(owner).get("_edit_watch") is not None:
        check_caches(owner)
    state = dict(vars(owner))
    watch = state.pop("_edit_watch", None)
    if watch is not None and watch.files.digests:
        state["_copied_files"] = watch.files
    return state


def get_cache_files(owner: CacheOwner) -> ReadFiles | None:
    """Return the files from which an object's caches were filled."""
    watch = vars(owner).get("_edit_watch")
    return vars(owner).get("_copied_files") if watch is None else watch.files


def note_files(owner: CacheOwner) -> AbstractContextManager[None]:
    """Return a context in which the files that are read become inputs of an object's caches."""
    watch = vars(owner).get("_edit_watch")
    return nullcontext() if watch is None else watch.files.watch()


def _hold(owner: CacheOwner) -> _Watch:
    watch = owner._edit_watch
    if watch is None or watch.owner != id(owner):
        watch = _Watch(owner)
        object.__setattr__(owner, "_edit_watch", watch)
    assert _thread.block is not None
    _thread.block.held.append((owner, watch))
    watch.is_held = True
    return watch


def _read_version(value: Any) -> Contents | None:
    if not issubclass(type(value), CacheOwner):
        return None
    check_caches(value)
    return {_Watch: value._edit_watch.version if value._is_editable else -id(value)}


def _read_inputs(value: Any) -> Contents | None:
    return value._list_cache_inputs() if issubclass(type(value), CacheOwner) else None


if TYPE_CHECKING:
    remembered = functools.cached_property
else:

    class remembered(functools.cached_property):  # noqa: N801
        """A cached property of a :class:`CacheOwner` that follows edits, unless it is assigned."""

        def __get__(self, owner, kind=None):
            if owner is None:
                return self
            if needs_check(owner):
                with hold_caches() as block:
                    check_caches(owner)
                    block.runs_code = self.attrname not in vars(owner)
                    return self.__get__(owner)
            values = vars(owner)
            if self.attrname not in values:
                with note_files(owner):
                    value = self.func(owner)
                values["_computed_caches"] = {**owner._computed_caches, self.attrname: value}
                values[self.attrname] = value
            return values[self.attrname]

        def __set__(self, owner, value):
            _forget(owner, self.attrname)
            vars(owner)[self.attrname] = value

        def __delete__(self, owner):
            _forget(owner, self.attrname)


def _forget(owner: CacheOwner, name: str) -> None:
    values = vars(owner)
    values.pop(name, None)
    computed = owner._computed_caches
    values["_computed_caches"] = {key: computed[key] for key in computed if key != name}


def is_computed(owner: CacheOwner, name: str) -> bool:
    """Return whether an attribute has the value that a :class:`remembered` property computed."""
    values = vars(owner)
    computed = values.get("_computed_caches", {})
    return name in values and name in computed and is_equal(computed[name], values[name])


def list_assigned(owner: CacheOwner) -> list[str]:
    """Return the :class:`remembered` properties to which the user has given values."""
    kind = type(owner)
    names = [name for name in vars(owner) if type(getattr(kind, name, None)) is remembered]
    return [name for name in names if not is_computed(owner, name)]


def drop_properties(owner: CacheOwner, *names: str) -> None:
    """Forget the values of cached properties, except those that the user has given or cached."""
    for name in names:
        member = getattr(type(owner), name)
        if type(member) is functools.cached_property:
            if is_dectool(member.func.__module__):
                vars(owner).pop(name, None)
        elif is_computed(owner, name):  # also through super(), in a property of the user
            _forget(owner, name)
