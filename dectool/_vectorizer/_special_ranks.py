"""Finds the few ranks for which a step looks up other values than for most, such as attackers."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from typing import Any, final

import numpy as np

from dectool._vectorizer._one_row import is_own_object
from dectool.algorithms._states import _SCALARS, _parts

_SAMPLE = 16
"""Rows that show whether most rows may have one value."""
_FIELDS = 16
"""The fields of a record, and the entries of an array, that may tell its role."""
_MOST_ROLES = 64


@final
class Roles:
    """Sets of rows that share a value which most rows do not have."""

    def __init__(self) -> None:
        # For each set: how often it was checked, and the number of all rows that were unusual.
        self._rare: dict[tuple[int, ...], tuple[int, int]] = {}

    @property
    def has_unchecked(self) -> bool:
        """Whether :meth:`choose` has not covered some role yet."""
        return any(not checks for checks, _ in self._rare.values())

    def note(self, rows: Sequence[int], values: Any, depth: int = 2) -> None:
        """Note the value of each of some rows, or the fields of a record for each."""
        count = len(rows)
        if len(values) != count or count < 3 or len(self._rare) >= _MOST_ROLES:
            return
        sample = [_identify(values[i]) for i in range(0, count, 1 + count // _SAMPLE)]
        # Without a majority, the work must not grow with the ranks.
        if 2 * max(Counter(sample).values()) >= len(sample):
            self._note_minorities(rows, [*map(_identify, values)])
        if depth and _list_fields(values[0]):
            for column in zip(*map(_list_fields, values), strict=False):
                self.note(rows, column, depth - 1)

    def _note_minorities(self, rows: Sequence[int], keys: list[Hashable]) -> None:
        ((usual, count),) = Counter(keys).most_common(1)
        roles = defaultdict(list)
        for row, key in zip(rows, keys, strict=True) if len(keys) > count > len(keys) / 2 else ():
            if key != usual:
                roles[key].append(row)
        for own in [*roles.values()][:_MOST_ROLES]:
            self._rare.setdefault((*own,), (0, len(keys) - count))

    def choose(self, chosen: Sequence[int], most: int) -> list[int]:
        """Return at most some further rows, of the roles that have had the fewest checks."""
        further: list[int] = []
        for rows, (checks, unusual) in sorted(self._rare.items(), key=lambda item: item[1]):
            is_covered = not {*chosen, *further}.isdisjoint(rows)
            if not is_covered and len(further) < most:
                further.append(rows[checks % len(rows)])
                is_covered = True
            self._rare[rows] = checks + is_covered, unusual
        return further


def _identify(value: Any) -> Hashable:
    """Return a key of a scalar or of an array, and the type and length of anything else."""
    kind: Any = type(value)
    if kind is np.ndarray:
        return value.shape, value.flat[:: 1 + value.size // _FIELDS].tobytes()
    if issubclass(kind, _SCALARS):
        return value if value == value else "nan"
    return kind, len(value) if kind in (list, tuple, dict, set) else 0


def _list_fields(value: Any) -> list[Any]:
    parts = _parts(getattr(value, "__dict__", None) if is_own_object(value) else value)
    return [] if parts is None else parts[1][:_FIELDS]
