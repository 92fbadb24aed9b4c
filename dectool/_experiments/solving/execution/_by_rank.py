"""Lets vectorized code index a plain array by rank, as in ``rates[comm.rank]``.

NumPy asks an index for a plain number, so the array itself must be :class:`Batched`. While a step
runs, each array of one item per rank that it names is replaced by the same array for every rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FunctionType
from typing import Any, final

import numpy as np

from dectool._batched._values import KEEPS_LAYOUT, Batched
from dectool._user_code._code import globals_in
from dectool._user_code._walk import find_reachable, list_names, read_cells
from dectool.algorithms import Algorithm

_Variable = tuple[Callable[[], Any], Callable[[Any], None]]


@final
class ArraysByRank:
    """The attributes, global variables and closures of an algorithm that may hold such arrays.

    The ranks are on their first axis, or with ``any_axis`` on any, as in ``data[step, rank]``.
    """

    def __init__(self, algorithm: Algorithm, size: int, *, any_axis: bool = False) -> None:
        self._any_axis = any_axis
        self._size = size
        functions = [one for one in find_reachable(algorithm) if list_names(one)]
        variables = [variable for one in functions for variable in _list_variables(one)]
        self._variables = [(get, put) for get, put in variables if self._is_by_rank(get())]
        self._attributes = [name for name, one in vars(algorithm).items() if self._is_by_rank(one)]
        self._batched: dict[int, tuple[Any, Batched]] = {}

    def __len__(self) -> int:
        return len(self._variables) + len(self._attributes)

    @contextmanager
    def batch(self, algorithm: Algorithm) -> Iterator[None]:
        """Return a block in which the arrays are batched, given the algorithm of this step."""
        attributes = [_item(vars(algorithm), name) for name in self._attributes]
        replaced = []
        token = KEEPS_LAYOUT.set(self._any_axis)
        try:
            for get, put in (*self._variables, *attributes):
                if self._is_by_rank(array := get()):
                    replaced.append((get, put, array, batched := self._for_all_ranks(array)))
                    put(batched)
            yield
        finally:
            KEEPS_LAYOUT.reset(token)
            for get, put, array, batched in replaced:
                if get() is batched:
                    put(array)

    def _is_by_rank(self, value: Any) -> bool:
        if type(value) is not np.ndarray:
            return False
        return self._size in (value.shape if self._any_axis else value.shape[:1])

    def _for_all_ranks(self, array: Any) -> Batched:
        if id(array) not in self._batched:  # the view is read-only, since the ranks share it
            rows = np.broadcast_to(array, (self._size, *array.shape))
            self._batched[id(array)] = array, Batched(rows)
        return self._batched[id(array)][1]


def _item(namespace: dict[str, Any], name: str) -> _Variable:
    return partial(namespace.get, name), partial(namespace.__setitem__, name)


def _list_variables(function: FunctionType) -> Iterator[_Variable]:
    for name in globals_in(function.__code__):
        yield _item(function.__globals__, name)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        yield partial(_read_cell, function, name), partial(setattr, cell, "cell_contents")


def _read_cell(function: FunctionType, name: str) -> Any:
    return read_cells(function).get(name)
