"""What ranks write to the caller's containers: logs and results reach it, their state does not."""

from __future__ import annotations

import copy
import dis
import pickle
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import chain, compress, count, repeat
from operator import is_not
from types import CodeType
from typing import Any, final

from dectool._user_code._code import list_codes
from dectool.sim._containers import is_container, is_flat, rebuild

_ADDERS = frozenset({"append", "extend", "add", "update"})
_EXPRESSIONS = ("LOAD_", "BINARY_", "UNARY_", "BUILD_", "FORMAT_", "PUSH_NULL", "CALL")
_MISSING = object()


@lru_cache(4096)
def is_only_written(code: CodeType, name: str) -> bool:
    """Return whether code only stores into the variables and attributes of a name.

    Example:
        >>> is_only_written((lambda log, x: log.setdefault("x", []).append(x)).__code__, "log")
        True
        >>> is_only_written((lambda log, x: log.append(x + log[-1])).__code__, "log")
        False
    """
    for part in list_codes(code):
        instructions = [*dis.get_instructions(part)]
        is_cell = name in part.co_cellvars + part.co_freevars
        for index, step in enumerate(instructions):
            # One instruction can have two variables.
            names = step.argval if type(step.argval) is tuple else (step.argval,)
            is_closure = is_cell and "LOAD_FAST" in step.opname
            is_read = "LOAD" in step.opname and name in names and not is_closure
            if is_read and not _is_store(instructions[index + 1 :], names[::-1].index(name)):
                return False
    return True


def _is_store(instructions: Sequence[dis.Instruction], depth: int) -> bool:
    """Return whether instructions store into the value below ``depth`` others, or into its item."""
    is_default = False
    for step in instructions:
        method = step.argval if (depth, step.opname) == (0, "LOAD_ATTR") else None
        if method in _ADDERS or (depth, step.opname) == (1, "STORE_SUBSCR"):
            return True
        if not step.opname.startswith(_EXPRESSIONS if depth else "LOAD_"):
            return False
        is_default |= method == "setdefault"
        depth += dis.stack_effect(step.opcode, step.arg)
        is_item = step.argrepr == "[]" or (is_default and step.opname == "CALL")
        if method not in (None, "setdefault") or depth < (0 if is_item else 1):
            return False
        is_default &= depth > 0
    return False


@final
class Original:
    """A container of the caller, and the items that ranks have set in their copies of it.

    Args:
        theirs: The container.
        is_plain: Whether it neither holds an array or object, nor belongs to an object.

    Attributes:
        first: Its items before the run; a rank that starts late must not see those of others.
        is_flat: Whether those are all numbers or strings, or ``None``.
        written: By key and rank, the items that ranks have set.
    """

    __slots__ = ("first", "is_flat", "is_plain", "theirs", "written")

    def __init__(self, theirs: Any, *, is_plain: bool) -> None:
        self.theirs = theirs
        self.is_plain = is_plain
        self.first = copy.copy(theirs)
        self.is_flat = is_flat(theirs)
        self.written: dict[Any, dict[int, Any]] = {}

    def has_changed(self) -> bool:
        """Return whether the container has lost an item; ``None`` only marks a free slot."""
        if isinstance(self.first, set):
            return not self.first <= self.theirs
        return any(old is not None for old in _subtract(self.first, self.theirs).values())

    def pass_on(self) -> None:
        """Write the results among the items that ranks have set to the caller's container."""
        theirs = self.theirs
        if not isinstance(theirs, dict) and any(len(some) > 1 for some in self.written.values()):
            return  # parts of several permutations would not be one
        for key, by_rank in self.written.items():
            values = [by_rank[rank] for rank in sorted(by_rank)]
            # An item that had a value, if only a default one, and that several ranks set is state.
            is_counter = hasattr(theirs, "__missing__") and not is_container(values[0])
            if len(values) == 1 or not (is_counter or key in self.first):
                theirs[key] = _merge(values, is_log=isinstance(theirs, defaultdict))


@final
class Collected:
    """Makes a rank's copy of a mutable container, and passes what the rank adds to the caller's.

    ``copied`` and ``memo`` are those of :func:`rebuild`.
    """

    __slots__ = ("_first", "_known", "_mine", "_original")

    def __init__(
        self, original: Original, copied: Callable[[Any], Any], memo: dict[int, Any]
    ) -> None:
        first, key = original.first, id(original.theirs)
        self._original = original
        self._mine = copy.copy(first) if original.is_flat else rebuild(first, copied, memo, key)
        self._first = first if original.is_flat else copy.copy(self._mine)
        self._known = len(first)
        memo[key] = self._mine

    def hand_over(self) -> None:
        """Pass the entries added since the last call to the caller's container."""
        mine = self._mine
        if len(mine) <= self._known:
            return
        original = self._original
        if isinstance(mine, (list, deque) if original.is_plain else list):
            original.theirs.extend(mine[index] for index in range(self._known, len(mine)))
        elif isinstance(mine, dict) and not original.is_plain:
            for name in list(mine)[self._known :]:
                original.theirs[name] = mine[name]
        self._known = len(mine)

    def finish(self, rank: int, size: int) -> None:
        """Record the items that a rank has set; in a container with data, only ``[rank]``."""
        first, mine, original = self._first, self._mine, self._original
        if isinstance(mine, set):
            original.theirs.update(mine if original.is_plain else ())
        elif original.is_plain or _has_one_per_rank(first, size):
            is_dict = isinstance(mine, dict)
            # A list that has lost items has shifted the others.
            items = _subtract(mine, first) if is_dict or len(mine) >= len(first) else {}
            replaced = [key for key in items if (key in first if is_dict else key < len(first))]
            if original.is_plain or replaced == [rank]:
                for key in items if original.is_plain and is_dict else replaced:
                    original.written.setdefault(key, {})[rank] = items[key]


def _has_one_per_rank(container: Any, size: int) -> bool:
    if isinstance(container, dict):
        return len(container) == size and container.keys() == set(range(size))
    return isinstance(container, list) and len(container) == size


def _subtract(container: Any, other: Any) -> dict[Any, Any]:
    """Return, by key or index, the items of a container that another does not have there."""
    if isinstance(container, dict):
        return {
            key: item for key, item in container.items() if item is not other.get(key, _MISSING)
        }
    differs = map(is_not, container, chain(other, repeat(_MISSING)), strict=False)
    return {index: container[index] for index in compress(count(), differs)}


def _merge(values: list[Any], *, is_log: bool) -> Any:
    """Return one item for those that ranks have added under a key; logs are joined."""
    last = values[-1]
    if len(values) == 1 or not is_container(last) or any(type(x) is not type(last) for x in values):
        return last
    if isinstance(last, dict):
        merged = copy.copy(last)
        for key in dict.fromkeys(key for value in values for key in value):
            some = [value[key] for value in values if key in value]
            merged[key] = _merge(some, is_log=isinstance(last, defaultdict))
        return merged
    # A cache has the same entry on all ranks.
    if isinstance(last, (list, set)) and (is_log or _differ(values)):
        return type(last)(item for value in values for item in value)
    return last


def _differ(values: list[Any]) -> bool:
    try:
        return len({hash(pickle.dumps(value)) for value in values}) > 1
    except Exception:
        return False
