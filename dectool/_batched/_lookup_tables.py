"""Read-only lists, tuples and dicts that take a batched index, as in ``shards[comm.rank]``.

Their items must stay constant, since a lookup may copy them into one array.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized, note_lookup
from dectool._batched._rules import LARGEST_COPY
from dectool._batched._values import RANKS, Batched, are_alike, combine, list_by_rank

CONTAINERS = (list, tuple, dict)

_SCALARS = (type(None), bool, int, float, complex, str, np.generic)
_FIELDS = 8
"""Length up to which a tuple or a dict is a record, whose fields are batched separately."""
_LARGEST = 1 << 26
"""Size [byte] of the copy of all ranks' arrays."""


class Table:
    """The part that the three kinds have in common."""

    _replace_item: Callable[[Any], Any] | None = None
    _longest: tuple[list[Any], Any] = [], None  # most steps repeat the lookup of all ranks

    def __getitem__(self, index: Any) -> Any:
        parts = index if type(index) is tuple else (index,)
        if Batched not in map(type, parts):
            item = super().__getitem__(index)  # type: ignore[misc]
            return item if self._replace_item is None else self._replace_item(item)
        keys = list_by_rank(index, RANKS.get())
        if type(keys[0]) is not np.ndarray and keys == self._longest[0]:
            return self._longest[1]
        try:
            items = [*map(super().__getitem__, keys)]  # type: ignore[misc]
            found = _join(items)
        except (LookupError, TypeError) as error:
            # It may be that of a single rank, so the code's own handler must not see it.
            raise NotVectorized(f"raises {error!r} on some rank") from error
        note_lookup(items)
        if len(keys) >= len(self._longest[0]):
            self._longest = keys, found
        return found

    def _refuse(self, *args: Any, **options: Any) -> NoReturn:
        raise NotVectorized("changes data outside its state")

    __setitem__ = __delitem__ = __ior__ = _refuse
    append = clear = extend = insert = pop = popitem = remove = _refuse
    reverse = setdefault = sort = update = _refuse


@final
class _List(Table, list[Any]):
    __iadd__ = __imul__ = Table._refuse


@final
class _Tuple(Table, tuple[Any, ...]):
    """The table of a tuple."""


@final
class _Dict(Table, dict[Any, Any]):
    """The table of a dict."""


_TABLES: dict[type, Any] = {list: _List, tuple: _Tuple, dict: _Dict}


def create_table(container: Any, replace_item: Callable[[Any], Any] | None = None) -> Table:
    """Return the table of a container; a function may replace the items of plain keys."""
    table: Table = _TABLES[type(container)](container)
    table._replace_item = replace_item
    return table


def _join(items: list[Any]) -> Any:
    """Return the items of the ranks as one value, which no operation can change unnoticed."""
    first = items[0]
    kind = type(first)
    if len({*map(type, items)}) > 1 or isinstance(first, _SCALARS):
        joined = combine(items)
        if type(joined) is Batched and type(joined._rows) is np.ndarray:
            joined._rows.flags.writeable = False
        return joined
    if kind is np.ndarray and not first.dtype.hasobject:
        is_small = first.nbytes <= min(LARGEST_COPY, _LARGEST // len(items))
        if not (first.ndim and first.dtype.kind in "biufc" and is_small and are_alike(items)):
            return Batched(items)
        rows = np.array(items)
        rows.flags.writeable = False
        return Batched(rows)
    is_record = isinstance(first, (tuple, dict)) and len(first) <= _FIELDS
    if is_record and kind is dict and len({*map(tuple, items)}) == 1:
        return create_table({key: _join([item[key] for item in items]) for key in first})
    if is_record and kind is not dict and len({*map(len, items)}) == 1:
        fields = [_join([*column]) for column in zip(*items, strict=True)]
        return kind(*fields) if hasattr(kind, "_fields") else kind(fields)
    # An operation on these may return a copy of an inner container, which would hide a change.
    if kind not in CONTAINERS or not all(map(_is_flat, items)):
        raise NotVectorized(f"looks up a {kind.__name__} for each rank")
    return Batched(items)


def _is_flat(container: Any) -> bool:
    values = container.values() if type(container) is dict else container
    return all(issubclass(kind, (*_SCALARS, np.ndarray)) for kind in {*map(type, values)})
