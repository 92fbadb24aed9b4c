"""Per-rank copies of containers and plain objects."""

from __future__ import annotations

import copy
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection
from types import MemberDescriptorType
from typing import Any

BUILTIN = frozenset({list, tuple, set, frozenset, deque, dict})
_STANDARD = BUILTIN | {OrderedDict, defaultdict, Counter}


def is_container(value: Any) -> bool:
    """Return whether a value is a container of the standard library, or a named tuple."""
    return type(value) in _STANDARD or (isinstance(value, tuple) and hasattr(value, "_fields"))


def items_of(value: Any) -> Collection[Any]:
    """Return the items of a container, or of a subclass of list or dict; else nothing."""
    if isinstance(value, dict):
        return dict.values(value)
    return value if isinstance(value, list) or is_container(value) else ()


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the instance attributes of an object, including slots."""
    found = dict(getattr(value, "__dict__", ()))
    for base in type(value).__mro__:
        if "__slots__" in vars(base):
            for name, slot in vars(base).items():
                if isinstance(slot, MemberDescriptorType) and hasattr(value, name):
                    found[name] = slot.__get__(value)
    return found


def rebuild(value: Any, copied: Callable[[Any], Any], memo: dict[int, Any]) -> Any:
    """Return a copy of a container or object with ``copied`` applied to items and attributes."""
    kind = type(value)
    if kind is deque:
        return deque(map(copied, value), value.maxlen)
    if is_container(value) and not isinstance(value, (list, dict)):
        return kind(map(copied, value)) if kind in BUILTIN else kind(*map(copied, value))
    made = memo[id(value)] = copy.copy(value)
    if made is value:
        return made
    if isinstance(value, dict):
        dict.update(made, {key: copied(item) for key, item in dict.items(value)})
    elif isinstance(value, list):
        list.__setitem__(made, slice(None), map(copied, value))
    for name, attribute in attributes_of(value).items():
        if name in getattr(value, "__dict__", ()):
            vars(made)[name] = copied(attribute)
        else:
            object.__setattr__(made, name, copied(attribute))
    return made


class LazyCopy:
    """A rank's copy of a list, tuple or dict, for code that only reads its items and its length.

    The arguments are those of :func:`rebuild`.
    """

    __slots__ = ("_copied", "_memo", "_original")

    def __init__(self, original: Any, copied: Callable[[Any], Any], memo: dict[int, Any]) -> None:
        self._original = original
        self._copied = copied
        self._memo = memo

    def __len__(self) -> int:
        return len(self._memo.get(id(self._original), self._original))

    def __getitem__(self, key: Any) -> Any:
        # Under another name, the rank may have a complete copy, and may have changed it.
        if id(self._original) in self._memo:
            return self._memo[id(self._original)][key]
        item = self._original[key]
        return type(item)(map(self._copied, item)) if type(key) is slice else self._copied(item)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self._original), (self._copied(self._original),)


class Collected:
    """A rank's copy of a list or dict; what the rank adds is passed on to the caller's.

    Args:
        mine: The copy.
        theirs: The caller's container.
    """

    __slots__ = ("_first", "_known", "_mine", "_theirs")

    def __init__(self, mine: Any, theirs: Any) -> None:
        self._first = copy.copy(mine)
        self._mine = mine
        self._theirs = theirs
        self._known = len(mine)

    def hand_over(self) -> None:
        """Pass the entries added since the last call to the caller's container."""
        if len(self._mine) <= self._known:
            return
        if isinstance(self._mine, list):
            self._theirs.extend(self._mine[self._known :])
        else:
            for name in list(self._mine)[self._known :]:
                self._theirs[name] = self._mine[name]
        self._known = len(self._mine)

    def finish(self, rank: int, size: int) -> None:
        """Write this rank's entry to the caller's container, if that has one per rank."""
        first, mine = self._first, self._mine
        numbers = range(len(first)) if isinstance(first, list) else first.keys()
        if len(first) == size and len(mine) >= size and set(numbers) == set(range(size)):
            replaced = [number for number in numbers if mine[number] is not first[number]]
            if replaced == [rank]:
                self._theirs[rank] = mine[rank]
