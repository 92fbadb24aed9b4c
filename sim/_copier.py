"""Copies the objects that a search has found, for one simulated rank after another."""

from __future__ import annotations

import copy
from functools import cached_property, partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._user_code._annotations import read_annotations
from dectool.errors import ArgumentTypeError
from dectool.sim._containers import MUTABLE, LazyCopy, is_container, rebuild
from dectool.sim._global_rng import PYTHON
from dectool.sim._logs import Collected, Original
from dectool.sim._reachable import GENERATORS, MISSING, RankVariable, Search, is_model, read_content
from dectool.sim._shared_data import SharedData, is_data

if TYPE_CHECKING:
    from dectool.sim._isolation import RankCopies


class Copier:
    """Makes the ranks' copies of the objects of a search.

    Attributes:
        originals: By id, the caller's containers that were copied.
    """

    def __init__(self, search: Search, size: int) -> None:
        self._search = search
        self._size = size
        self.originals: dict[int, Original] = {}

    @cached_property
    def _data(self) -> SharedData:
        values = [
            value
            for value in self._search.alive
            if is_data(value) and self._search.owned.get(id(value))
        ]
        return SharedData(
            [*values, *self._search.list_contents()], self._search.overlaps, self._size
        )

    def copy_variable(
        self, variable: RankVariable | None, value: Any, memo: dict[int, Any], copies: RankCopies
    ) -> Any:
        """Return a rank's value of a variable; n copies of n shards would be n² objects."""
        if self._search.owned.get(id(value)) and self._search.may_be_lazy(variable, value):
            copies.is_lazy = True
            return LazyCopy(value, partial(self.copy, memo=memo, copies=copies), memo)
        return self.copy(value, memo, copies)

    def copy(self, value: Any, memo: dict[int, Any], copies: RankCopies) -> Any:
        """Return a rank's copy of a value, or the value itself if ranks may share it."""
        key = id(value)
        if not self._search.owned.get(key, False):
            return value
        if key not in memo:
            made = self._make_copy(value, memo, copies)
            memo[key] = made
        return memo[key]

    def _make_copy(self, value: Any, memo: dict[int, Any], copies: RankCopies) -> Any:
        def copied(part: Any) -> Any:
            return self.copy(part, memo, copies)

        if is_data(value):
            return self._data.copy(value, copies.rank, memo)
        if is_container(value) and isinstance(value, MUTABLE):
            if id(value) not in self.originals:
                self.originals[id(value)] = Original(
                    value, is_plain=id(value) in self._search.plain
                )
            copies.collected.append(Collected(self.originals[id(value)], copied, memo))
            return memo[id(value)]
        if isinstance(value, FunctionType):
            return self._function(value, memo, copies)
        if isinstance(value, MethodType):
            return MethodType(copied(value.__func__), copied(value.__self__))
        if isinstance(value, partial):
            words = {name: copied(item) for name, item in value.keywords.items()}
            return partial(copied(value.func), *map(copied, value.args), **words)
        if isinstance(value, BuiltinMethodType):
            # PYTHON is the generator that draws for whichever rank calls it.
            return getattr(PYTHON, value.__name__)
        if not is_model(value) and not isinstance(value, (np.ndarray, *GENERATORS)):
            return rebuild(value, copied, memo, id(value))
        return self._deeply(value, memo, copies)

    def _deeply(self, value: Any, memo: dict[int, Any], copies: RankCopies) -> Any:
        for data in self._search.contents.get(id(value), ()):
            if id(data) not in memo:
                memo[id(data)] = self._data.copy(data, copies.rank, memo)
        try:
            return copy.deepcopy(value, memo)
        except Exception as error:
            raise ArgumentTypeError(
                f"a {type(value).__name__} used by the program cannot be copied for each rank: "
                f"{type(error).__name__}: {error}; create it inside the program"
            ) from error

    def _function(
        self, function: FunctionType, memo: dict[int, Any], copies: RankCopies
    ) -> FunctionType:
        cells = []
        for cell in function.__closure__ or ():
            if self._search.owned[id(cell)] and id(cell) not in memo:
                memo[id(cell)] = CellType()
            cells.append(memo.get(id(cell), cell))
        made = FunctionType(
            function.__code__, function.__globals__, function.__name__, None, tuple(cells)
        )
        memo[id(function)] = made
        made.__dict__.update(function.__dict__)
        made.__module__, made.__doc__ = function.__module__, function.__doc__
        made.__qualname__ = function.__qualname__
        made.__annotations__ = read_annotations(function)
        if function.__defaults__ is not None:
            made.__defaults__ = tuple(self.copy(x, memo, copies) for x in function.__defaults__)
        if function.__kwdefaults__ is not None:
            words = function.__kwdefaults__.items()
            made.__kwdefaults__ = {name: self.copy(x, memo, copies) for name, x in words}
        names = function.__code__.co_freevars
        for name, cell, mine in zip(names, function.__closure__ or (), cells, strict=True):
            if (
                mine is not cell
                and read_content(mine) is MISSING
                and read_content(cell) is not MISSING
            ):
                variable = RankVariable(cell, name)
                mine.cell_contents = self.copy_variable(variable, cell.cell_contents, memo, copies)
        return made
