"""Splits a state of "stacked" into those of the ranks, to find what a resumed run needs of them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from dectool._batched._ragged import Ragged
from dectool._batched._scalars import Scalars
from dectool._batched._values import Batched
from dectool._io._containers import map_items
from dectool._vectorizer._one_row import is_own_dataclass
from dectool._vectorizer._row_columns import GroupedState
from dectool._vectorizer._vectorize import BatchedPayload
from dectool.algorithms._rank_states import RankStates, find_layout
from dectool.algorithms._states import (
    _SCALARS,
    _like,
    _parts,
    is_flat,
    is_stacked_exactly,
    map_leaves,
)
from dectool.problems._oracle import Batch


def split_state(
    state: Any, size: int, streams: Callable[[int], list[Any]]
) -> tuple[RankStates, list[Any]]:
    """Split a batched state, that of groups, or that of the ranks in lockstep.

    Args:
        state: The state.
        size: Number of ranks.
        streams: Returns a rank's generators of ``comm.rng``.

    Returns:
        What gathering loses, and the state of each rank; of the first one, if all are alike.
    """
    if isinstance(state, GroupedState):
        blocks = [(block.view(), block.rows.tolist()) for block in state.blocks]
    elif (plain := getattr(type(state), "list_states", None)) is not None:
        each = plain(state)
        return RankStates.find(
            each, [*map(find_layout, each, map(streams, range(size)), strict=True)]
        ), each
    else:
        blocks = [(dict(state), [*range(size)])]
    states: dict[int, Any] = {}
    layouts = {}
    for tree, ranks in blocks:
        listed = _list_separate(tree)
        first = _select(tree, 0, {})
        layout = find_layout(first, streams(ranks[0]))
        if len(blocks) == 1 and not listed:
            return RankStates([layout], {}, {}), [first]
        is_ragged = not all(isinstance(value, _SCALARS) for value in listed)
        for row, rank in enumerate(ranks):
            states[rank] = _select(tree, row, {})
            layouts[rank] = find_layout(states[rank], streams(rank)) if is_ragged else layout
    each = [states[rank] for rank in range(size)]
    return RankStates.find(each, [layouts[rank] for rank in range(size)]), each


def _list_separate(tree: Any) -> list[Any]:
    """Return the first rank's values that are no rows of an array, apart from common numbers."""
    values = []

    def note(leaf: Any) -> None:
        if type(leaf) is Batched and type(leaf._rows) in (list, Ragged, Scalars):
            values.append(leaf._rows[0])
        elif is_own_dataclass(leaf) or (
            issubclass(type(leaf), np.ndarray) and not is_stacked_exactly(leaf)
        ):
            values.append(leaf)

    map_leaves(note, tree)
    return values


def _select(value: Any, row: int, known: dict[int, Any]) -> Any:
    """Return one row of a tree of batched values, in which what was one object still is."""
    if id(value) not in known:
        if type(value) is Batched:
            known[id(value)] = value._rows[row]
        elif type(value) is BatchedPayload:
            known[id(value)] = value.payload.row(row)
        elif type(value) is Batch:
            known[id(value)] = replace(value, indices=_select(value.indices, row, known))
        elif is_own_dataclass(value):
            known[id(value)] = value  # it may refer to itself
            known[id(value)] = map_items(lambda item: _select(item, row, known), value)
        elif is_flat(value) or (parts := _parts(value)) is None:
            known[id(value)] = value
        else:
            known[id(value)] = _like(value, [_select(item, row, known) for item in parts[1]])
    return known[id(value)]
