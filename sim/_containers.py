"""Per-rank copies of containers and plain objects."""

from __future__ import annotations

import copy
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection
from types import MemberDescriptorType
from typing import Any

from dectool._utils._types import DICTS, FROZEN_DICT

BUILTIN = frozenset({list, tuple, set, frozenset, deque, *DICTS})
MUTABLE = (list, dict, set, deque)
_SCALARS = frozenset({type(None), bool, int, float, str})
_STANDARD = BUILTIN | {OrderedDict, defaultdict, Counter}


def is_container(value: Any) -> bool:
    """Return whether a value is a container of the standard library, or a named tuple."""
    return type(value) in _STANDARD or (isinstance(value, tuple) and hasattr(value, "_fields"))


def items_of(value: Any) -> Collection[Any]:
    """Return the items of a container, or of a subclass of list or dict; else nothing."""
    if isinstance(value, dict):
        return dict.values(value)
    if type(value) is FROZEN_DICT:
        return value.values()
    return value if isinstance(value, list) or is_container(value) else ()


def is_flat(container: Any) -> bool:
    """Return whether all items of a container are numbers, strings or ``None``."""
    return _SCALARS.issuperset(map(type, items_of(container)))


def list_mutable(container: Any) -> list[Any]:
    """Return the mutable ones among a container and all containers in it."""
    seen = {}
    parts = [container]
    while parts:
        if id(part := parts.pop()) not in seen:
            seen[id(part)] = part
            parts += () if is_flat(part) else filter(is_container, items_of(part))
    return [part for part in seen.values() if isinstance(part, MUTABLE)]


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the instance attributes of an object, including slots."""
    attributes = dict(getattr(value, "__dict__", ()))
    for base in type(value).__mro__:
        if "__slots__" in vars(base):
            for name, slot in vars(base).items():
                if isinstance(slot, MemberDescriptorType) and hasattr(value, name):
                    attributes[name] = slot.__get__(value)
    return attributes


def rebuild(value: Any, copied: Callable[[Any], Any], memo: dict[int, Any], key: int) -> Any:
    """Return a copy of a container or object with ``copied`` applied to items and attributes.

    References in it that lead back to it find the copy in ``memo``, under ``key``.
    """
    kind = type(value)
    if kind is deque:
        return deque(map(copied, value), value.maxlen)
    if kind is FROZEN_DICT and kind is not dict:
        return kind({name: copied(item) for name, item in value.items()})
    if is_container(value) and not isinstance(value, (list, dict)):
        return kind(map(copied, value)) if kind in BUILTIN else kind(*map(copied, value))
    made = memo[key] = copy.copy(value)
    if made is value:
        return made
    if isinstance(value, dict):
        dict.update(made, {name: copied(item) for name, item in dict.items(value)})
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

    ``copied`` and ``memo`` are those of :func:`rebuild`.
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
