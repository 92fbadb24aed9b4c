"""Lets vectorized code index plain data by rank, as in ``rates[comm.rank]``.

NumPy and Python ask an index for a plain number, so the data itself must take a :class:`Batched`
index. While a step runs, each such variable that it names is replaced: an array by the same array
for every rank, and a container by a table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from functools import partial
from types import FunctionType
from typing import Any, final

import numpy as np

from dectool._batched._conversions import Conversions
from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._lookup_tables import CONTAINERS, create_table
from dectool._batched._rules import share
from dectool._batched._values import KEEPS_LAYOUT, RANKS, Batched
from dectool._runtime._simulation_lock import is_borrowed, on_borrow
from dectool._user_code._code import globals_in, is_user_module
from dectool._user_code._walk import list_names, read_cell
from dectool.algorithms import Algorithm

_Variable = tuple[Callable[[], Any], Callable[[Any], None]]
_BUILTIN = object()
"""The value of a global variable that its module does not define."""
_OTHER_THREAD = "looks up data by rank beside the run of another thread"


class Scope(IntEnum):
    """The arrays that are batched; that makes other uses of them slower."""

    NONE = 0
    LEADING_AXIS = 1  # it has one item per rank
    ANY_AXIS = 2  # as in data[step, rank]
    ALL = 3  # as in means[arm]


@final
class DataByRank:
    """The attributes, global variables and closures of an algorithm that are replaced.

    Args:
        algorithm: The algorithm.
        reached: The objects that it refers to.
        size: Number of ranks.
        scope: Selects the arrays.
        has_tables: Whether to replace containers too, which must then be constant.
        converts: Whether to replace the functions of :class:`Conversions` too.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        reached: list[Any],
        size: int,
        scope: Scope,
        *,
        has_tables: bool = False,
        converts: bool = False,
    ) -> None:
        self._size = size
        self._scope = scope
        self._has_tables = has_tables
        functions = [
            value for value in reached if type(value) is FunctionType and list_names(value)
        ]
        if has_tables or converts:
            functions = [f for f in functions if is_user_module(f.__globals__.get("__name__"))]
        variables = {key: pair for f in functions for key, pair in _list_variables(f)}
        self._variables = [(get, put) for get, put in variables.values() if self._selects(get())]
        self._attributes = [name for name, value in vars(algorithm).items() if self._selects(value)]
        self._converting: list[tuple[Callable[[Any], None], Any, Any]] = []
        if converts:
            conversions = Conversions(reached)
            for (_, name), (get, put) in variables.items():
                value = get()
                adapted = (
                    conversions.adapt_builtin(name)
                    if value is _BUILTIN
                    else conversions.adapt(value)
                )
                if adapted is not None:
                    self._converting.append((put, value, adapted))
        self._known: dict[int, tuple[Any, Any]] = {}
        self._replaced: list[tuple[Callable[[Any], None], Any, Any]] = []
        self._is_withdrawn = False
        self._rows = 0

    def __len__(self) -> int:
        return len(self._variables) + len(self._attributes)

    @contextmanager
    def batch(self, algorithm: Algorithm, rows: int) -> Iterator[None]:
        """Return a block in which the data is replaced, given the algorithm of this step."""
        attributes = [_item(vars(algorithm), name) for name in self._attributes]
        if is_borrowed():
            raise NotVectorized(_OTHER_THREAD)
        replaced = []
        self.resize(rows)
        token = KEEPS_LAYOUT.set(self._scope >= Scope.ANY_AXIS)
        try:
            for get, put in (*self._variables, *attributes):
                if id(value := get()) in self._known or self._selects(value):
                    replaced.append((get, put, value, stand_in := self._find_stand_in(value)))
                    put(stand_in)
            self._replaced = [entry[1:] for entry in replaced] + self._converting
            for put, _, adapted in self._converting:
                put(adapted)
            on_borrow.append(self._withdraw)
            yield
            if self._is_withdrawn:
                raise NotVectorized(_OTHER_THREAD)
        finally:
            on_borrow.clear()
            KEEPS_LAYOUT.reset(token)
            for put, value, _ in self._converting:
                put(value)
            for get, put, value, stand_in in replaced:
                if get() is stand_in:
                    put(value)

    def _withdraw(self) -> None:
        """Put the variables back for the run of another thread, which this step is waiting for."""
        self._is_withdrawn = True
        for put, value, _ in self._replaced:
            put(value)
        self._replaced = []

    def call_plainly(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a function of one rank's plain values, within :meth:`batch`."""
        try:
            for put, value, _ in self._replaced:
                put(value)
            return function(*args)
        finally:
            for put, _, stand_in in self._replaced:
                put(stand_in)

    def resize(self, rows: int) -> None:
        """Let the batched arrays stand for a number of ranks."""
        if rows == self._rows:
            return
        self._rows = rows
        for value, stand_in in self._known.values():
            if type(stand_in) is Batched:
                stand_in._rows = share(value, rows)

    def _selects(self, value: Any) -> bool:
        if type(value) is np.ndarray:
            if self._scope == Scope.ALL and value.ndim and value.dtype.kind in "biufc":
                return True
            return self._size in (value.shape if self._scope > 1 else value.shape[: self._scope])
        if not self._has_tables or type(value) not in CONTAINERS:
            return False
        if self._scope == Scope.ALL or len(value) == self._size or type(value) is dict:
            return bool(value)
        return bool(value) and not np.isscalar(value[0])  # it may lead to the ranks' data

    def _find_stand_in(self, value: Any) -> Any:
        if id(value) not in self._known:
            if type(value) is np.ndarray:
                self._known[id(value)] = value, Batched(share(value, self._rows))
            else:
                self._known[id(value)] = value, create_table(value, self._replace_item)
        return self._known[id(value)][1]

    def _replace_item(self, value: Any) -> Any:
        """Return what a table gives for a plain key, as in ``data["A"][comm.rank]``."""
        is_by_rank = type(value) is np.ndarray and self._size in value.shape
        if not (RANKS.get() and (is_by_rank or self._selects(value))):
            return value
        if type(value) is np.ndarray:
            return Batched(share(value, RANKS.get()))
        return self._find_stand_in(value)


def _item(namespace: dict[str, Any], name: str) -> _Variable:
    def put(value: Any) -> None:
        if value is _BUILTIN:
            namespace.pop(name, None)
        else:
            namespace[name] = value

    return partial(namespace.get, name, _BUILTIN), put


def _list_variables(function: FunctionType) -> Iterator[tuple[tuple[int, str], _Variable]]:
    """Yield the outer variables of a function, each with a key that other functions share."""
    for name in globals_in(function.__code__):
        yield (id(function.__globals__), name), _item(function.__globals__, name)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        yield (id(cell), name), (partial(read_cell, cell), partial(setattr, cell, "cell_contents"))
