"""Indexing of batched values, by plain or batched indices."""

from __future__ import annotations

import operator
from functools import partial
from typing import Any

import numpy as np

from dectool._batched import _ragged_rules as ragged_rules, _rules as rules
from dectool._batched._device_rules import Views
from dectool._batched._dispatch import apply_rule, is_basic
from dectool._batched._graph_breaks import TALLY, NotVectorized
from dectool._batched._on_device import assign_on_device, get_device_rows
from dectool._batched._scalar_rules import as_array
from dectool._batched._values import (
    KEEPS_LAYOUT,
    RANKS,
    Batched,
    check_all_ranks_run,
    for_each_rank,
    is_batched_integer,
)


def get_item(self: Batched, index: Any) -> Any:
    """Return ``self[index]`` of each rank."""
    rows = self._rows
    parts = index if type(index) is tuple else (index,)
    if isinstance(rows, np.ndarray) and RANKS.get() and all(map(is_basic, parts)):
        # The result is a view, as on a rank, unless it is a scalar.
        first = rows[0][index]
        if first.ndim or isinstance(first, np.generic):
            result = rows[(slice(None), *parts)]
            return Batched(result if first.ndim and rows.ndim > 1 else result.copy())
    if type(rows) is Views and RANKS.get() and all(map(is_basic, parts)):
        result = Batched(rows.whole)[index]
        is_view = get_device_rows(result) is not None
        return Batched(Views(result._rows)) if is_view else result
    ragged = ragged_rules.get_ragged(self) if all(map(is_basic, parts)) else None
    if ragged and (view := ragged_rules.add_axis(ragged, parts)) is not None:
        return view
    if any(map(_is_minibatch, parts)):
        return self[_replace_minibatches(index)]
    if type(rows) is np.ndarray and len(parts) == rows.ndim - 1 > 1:
        entry = apply_rule(rules.take_entry, (self, *map(as_array, parts)), looks_up=True)
        if entry is not None:
            return entry
    if isinstance(rows, np.ndarray) and KEEPS_LAYOUT.get() and not rows.strides[0]:
        first, *rest = parts
        is_item = type(first) is int or is_batched_integer(first)
        if is_item and rest and all(is_basic(p) or is_batched_integer(p) for p in rest):
            return self[first][rest[0] if len(rest) == 1 else tuple(rest)]  # data[step, rank]
        if max(rows.strides) != rows.strides[1]:
            return for_each_rank(operator.getitem, self, index)
    if isinstance(rows, np.ndarray) and type(index) is Batched:
        take = partial(rules.take_item, is_constant=TALLY.get() is not None)
        if (item := apply_rule(take, (self, as_array(index)), looks_up=True)) is not None:
            return item
    entries = apply_rule(rules.take_entries, (self, *parts), looks_up=True)
    return for_each_rank(operator.getitem, self, index) if entries is None else entries


def set_item(self: Batched, index: Any, value: Any) -> None:
    """Do ``self[index] = value`` on each rank."""
    check_all_ranks_run()
    if type(value) in (list, dict) and not issubclass(self.__class__, np.ndarray):
        raise NotVectorized(f"stores a plain {type(value).__name__} in a rank's container")
    index = _replace_minibatches(index)
    parts = index if type(index) is tuple else (index,)
    if type(self._rows) is not np.ndarray and assign_on_device(self, parts, value):
        return
    if apply_rule(rules.put_entries, (self, value, *map(as_array, parts))) is None:
        for_each_rank(operator.setitem, self, index, value)


def contains(self: Batched, item: Any) -> bool:
    """Return ``item in self``, if all ranks agree on it."""
    is_member = apply_rule(rules.contains, (self, as_array(item)))
    return bool(for_each_rank(operator.contains, self, item) if is_member is None else is_member)


def _is_minibatch(index: Any) -> bool:
    return hasattr(type(index), "_require_indices")


def _replace_minibatches(index: Any) -> Any:
    """Return an index with the positions of a ``grad.sample()`` in its place."""
    if type(index) is tuple:
        return tuple(map(_replace_minibatches, index))
    return index._require_indices() if _is_minibatch(index) else index
