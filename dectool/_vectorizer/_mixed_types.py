"""Explains a step that has a Python number on some ranks, and a NumPy number on others.

The two cannot share an array, since they give different results. The usual cause is a field that
starts as ``0.0``, and that only some ranks have updated so far.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._values import Batched
from dectool._utils._text import listing
from dectool.algorithms._states import list_leaves


def explain_mixed_numbers(graph_break: NotVectorized, state: Any) -> None:
    """If a graph break has that reason, add the state's fields that cause it, and the fix."""
    kinds = {key for key in graph_break.keys or () if type(key) is type}
    numpys = sorted(kind.__name__ for kind in kinds if issubclass(kind, (np.number, np.bool_)))
    plain = next((kind for kind in (float, int, bool) if kind in kinds), None)
    if plain is None or not numpys:
        return
    fields = state if isinstance(state, Mapping) else {}
    names = [f"s.{name}" for name in fields if plain in _list_types(fields[name])]
    example = f"np.{numpys[0]}({plain()}) in place of {plain()}"
    graph_break.args = (
        f"has a Python {plain.__name__} on some ranks and an np.{numpys[0]} on others",
        f"start {listing(names)} in init with {example}" if names else f"write {example}",
    )


def _list_types(field: Any) -> set[type]:
    """Return the types of the values that the ranks have in a field."""
    leaves = [leaf._rows if type(leaf) is Batched else [leaf] for leaf in list_leaves(field)]
    return {type(value) for rows in leaves for value in rows}
