"""Keeps the rows of idle ranks in a state of all ranks."""

from __future__ import annotations

import copy
from functools import partial
from itertools import combinations
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._ragged import Ragged
from dectool._batched._scalar_rules import is_python_number
from dectool._batched._scalars import Scalars, read_numbers
from dectool._batched._values import Batched, combine, combine_numbers, is_singleton
from dectool._utils._grouping import group_by
from dectool._utils._types import Array
from dectool._vectorizer._captured_constants import identify
from dectool._vectorizer._mixed_types import explain_mixed_numbers
from dectool._vectorizer._row_columns import GroupedState
from dectool.algorithms._states import _SCALARS, _like, _parts, is_plain, list_leaves, map_leaves


@final
class IdleRows:
    """Joins the new rows of active ranks and the old rows of idle ones.

    Args:
        is_batched: Whether the state has batched values, instead of arrays with a rank axis.
        may_write: Whether the step may change its state in place.
    """

    def __init__(self, *, is_batched: bool, may_write: bool) -> None:
        self._is_batched = is_batched
        self._may_write = may_write
        self._shared: set[str] = set()  # the fields that have shared memory
        self._arrays: list[tuple[str, Array, Array]] = []  # the state's, each with field and copy

    def keep(self, state: Any) -> Any:
        """Return a state that the next step does not change."""
        if not self._may_write or type(state) is GroupedState:  # groups get copies
            return state
        self._arrays = []
        return _like(state, [map_leaves(partial(self._copy, name), state[name]) for name in state])

    def _copy(self, name: str, leaf: Any) -> Any:
        if is_python_number(leaf):
            return leaf
        if type(leaf) is Batched:
            rows = leaf._rows
            if type(rows) in (np.ndarray, Ragged, Scalars):
                return Batched(self._copy(name, rows))
            return Batched([self._copy(name, row) for row in rows])
        if type(leaf) is Ragged:
            return Ragged(self._copy(name, leaf.flat), leaf.lengths)
        if type(leaf) is Scalars:
            return Scalars(self._copy(name, leaf.flat), are_arrays=True)
        if type(leaf) is np.ndarray and not leaf.dtype.hasobject:
            self._arrays.append((name, leaf, copy.copy(leaf)))
            return self._arrays[-1][2]
        if isinstance(leaf, _SCALARS) or is_singleton(leaf):
            return leaf
        raise NotVectorized(f"keeps a {type(leaf).__name__} in its state while ranks are idle", "")

    def select(self, is_idle: Array, new: Any, old: Any) -> Any:
        """Return the state after a step, given its result and that of :meth:`keep`."""
        if type(new) is GroupedState:
            return new.restore(is_idle, old)
        if self._may_write:
            self._check_overlaps(new)
        try:
            return self._select(is_idle, new, old) if is_idle.any() else new
        except NotVectorized as graph_break:
            explain_mixed_numbers(graph_break, old)
            raise

    def _check_overlaps(self, new: Any) -> None:
        """Decline a write to a field that has shared memory, since a selection parts arrays."""
        before = [(name, array) for name, array, _ in self._arrays]
        self._shared |= {name for pair in _list_overlaps(before) for name in pair}
        for name, array, kept in self._arrays:
            if name in self._shared and array.tobytes() != kept.tobytes():
                what = f"changes s.{name} in place, which has been one array with another"
                raise NotVectorized(what, "give each field its own copy")
        arrays = [(name, array) for name, array in before if name in self._shared]
        arrays += [(name, _get_rows(leaf)) for name in new for leaf in list_leaves(new[name])]
        self._shared |= {name for pair in _list_overlaps(arrays) for name in pair}

    def _select(self, is_idle: Array, new: Any, old: Any) -> Any:
        if type(new) is type(old) is np.ndarray and not self._is_batched:
            if _are_alike(new, old) and new.shape[:1] == is_idle.shape:
                return _where(is_idle, new, old)
        elif self._is_batched and (type(new) is Batched or is_plain(new)):
            return _select_batched(is_idle, new, old)
        elif new is old or (type(new) is type(old) and isinstance(new, _SCALARS) and new == old):
            return new
        elif (keys := _list_common_keys(new, old)) is not None:
            return _like(new, [self._select(is_idle, new[key], old[key]) for key in keys])
        raise NotVectorized("has a counter or a form of its state that idle ranks make differ", "")


def _list_common_keys(new: Any, old: Any) -> list[Any] | None:
    """Return the keys of two containers of one type, if they have the same."""
    parts, earlier = _parts(new), _parts(old)
    if type(new) is type(old) and parts and earlier and {*parts[0]} == {*earlier[0]}:
        return parts[0]
    return None


def _select_scalars(is_idle: Array, new: Any, old: Any) -> Any:
    """Select among Python numbers of one type, or arrays without axes; else return ``None``."""
    a, b = (
        read_numbers(value._rows if type(value) is Batched else [value]) for value in (new, old)
    )
    is_python = is_python_number(new)
    if a is None or b is None or a.dtype != b.dtype or is_python != is_python_number(old):
        return None
    flat = np.where(is_idle, b, a)
    return combine_numbers(flat) if is_python else Batched(Scalars(flat, are_arrays=True))


def _select_batched(is_idle: Array, new: Any, old: Any) -> Any:
    if (scalars := _select_scalars(is_idle, new, old)) is not None:
        return scalars
    a, b = (_list_rows(value, len(is_idle)) for value in (new, old))
    if type(a) is type(b) is np.ndarray and _are_alike(a, b):
        return Batched(_where(is_idle, a, b))
    if type(a) is type(b) is Ragged and a.lengths is b.lengths and _are_alike(a.flat, b.flat):
        return Batched(Ragged(_where(is_idle[a.lengths.owners], a.flat, b.flat), a.lengths))
    each = [
        kept if is_kept else stepped for is_kept, stepped, kept in zip(is_idle, a, b, strict=True)
    ]
    if not all(map(is_plain, each)):
        raise NotVectorized("keeps an object in its state while ranks are idle", "")
    return combine([copy.copy(value) for value in each])


def _list_rows(value: Any, size: int) -> Any:
    if type(value) is np.ndarray and value.ndim:
        return np.broadcast_to(value, (size, *value.shape))
    return value._rows if type(value) is Batched else [value] * size


def _are_alike(new: Array, old: Array) -> bool:
    return (new.shape, new.dtype) == (old.shape, old.dtype)


def _where(is_idle: Array, new: Array, old: Array) -> Array:
    return np.where(is_idle.reshape(-1, *[1] * (new.ndim - 1)), old, new)


def _get_rows(leaf: Any) -> Any:
    rows = leaf._rows if type(leaf) is Batched else leaf
    return rows.flat if type(rows) in (Ragged, Scalars) else rows


def _list_overlaps(named: list[tuple[str, Any]]) -> list[tuple[str, str]]:
    """Return the names of each two arrays whose first rows may share memory."""
    arrays = [(name, array) for name, array in named if type(array) is np.ndarray and array.ndim]
    by_owner = group_by(arrays, lambda entry: identify(entry[1]))
    pairs = (pair for entries in by_owner.values() for pair in combinations(entries, 2))
    return [(one, other) for (one, a), (other, b) in pairs if np.may_share_memory(a[:1], b[:1])]
