"""Calls a function of ``comm.per_rank`` for all rows of a batched step.

Each rank has its own local variables, but a batched step has only one set. So the function may read
them, but not change them. Their arrays are read-only during the calls, and their containers are
compared afterwards.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._values import combine_results
from dectool._user_code._code import assigned_in
from dectool._user_code._effects import protect_arrays
from dectool._user_code._walk import read_cells, walk
from dectool._utils._origin import is_dectool
from dectool._vectorizer._captured_constants import Contents
from dectool.algorithms import Algorithm, State
from dectool.algorithms._states import _SCALARS
from dectool.communicator import Communicator
from dectool.sim.stacked._shared_rng import DRAW_EQUALLY, UNEQUAL_DRAWS

_CHANGES_LOCAL = "changes a variable of the step in comm.per_rank"
_CREATE_INSIDE = "create the value inside the function, and return it"


def call_per_rank(
    comm: Communicator, function: Callable[[int], Any], ranks: list[int], outer: Collection[int]
) -> Any:
    """Return ``comm.per_rank(function)`` for the rows of these ranks.

    ``outer`` has the ids of the objects that the step refers to outside of its calls.
    """
    if not (local := _find_local(function, outer)):
        return combine_results(_call_for_rows(comm, function, ranks))
    if any(assigned_in(value.__code__)[1] for value in local if type(value) is FunctionType):
        raise NotVectorized(_CHANGES_LOCAL, _CREATE_INSIDE)
    containers = [value for value in local if issubclass(type(value), (deque, dict, list, set))]
    contents = Contents([], containers)
    arrays = {id(value) for value in local if type(value) is np.ndarray}
    with protect_arrays(local):
        results = _call_for_rows(comm, function, ranks)
        results = [value.view() if id(value) in arrays else value for value in results]
    if contents.have_changed() or not {*map(id, containers)}.isdisjoint(map(id, results)):
        raise NotVectorized(_CHANGES_LOCAL, _CREATE_INSIDE)
    return combine_results(results)


def _call_for_rows(
    comm: Communicator, function: Callable[[int], Any], ranks: list[int]
) -> list[Any]:
    shared = comm._clock.shared  # type: ignore[attr-defined]
    results, is_equal = shared.call_per_rank(lambda row: function(ranks[row]), len(ranks))
    if not is_equal:
        raise NotVectorized(UNEQUAL_DRAWS, DRAW_EQUALLY)
    return results  # type: ignore[no-any-return]


def _find_local(function: Any, outer: Collection[int]) -> list[Any]:
    """Return the objects of the running call that a function refers to, and could change."""
    is_local = partial(_is_local, outer)
    roots = [function]
    if type(function) is FunctionType and not assigned_in(function.__code__)[1]:
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        roots = [*read_cells(function).values(), *defaults]
    roots = [value._values if issubclass(type(value), State) else value for value in roots]
    if not (roots := [*filter(is_local, roots)]):
        return []
    return [found.value for found in walk((*roots,), lambda _, value: is_local(value)).values()]


def _is_local(outer: Collection[int], value: Any) -> bool:
    kind = type(value)
    is_harmless = issubclass(kind, (*_SCALARS, Algorithm, ModuleType, type))
    return not (is_harmless or id(value) in outer or is_dectool(kind.__module__))
