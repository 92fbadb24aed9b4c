"""Finds the objects and variables that a program reaches, and that ranks must not share."""

from __future__ import annotations

import argparse
import gc
import random
import sys
from collections import UserDict, UserList
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from functools import partial
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

import numpy as np

from dectool._user_code._code import (
    assigned_in,
    attributes_assigned_in,
    globals_in,
    is_only_indexed,
    is_user_module,
    is_written,
    list_instructions,
    may_change,
    names_in,
)
from dectool._user_code._deferred_imports import read_globals
from dectool._utils._origin import is_dectool
from dectool._utils._overlaps import find_overlaps
from dectool._utils._types import Array
from dectool.communicator._members import HARMLESS
from dectool.sim._containers import BUILTIN, attributes_of, is_container, items_of, list_mutable
from dectool.sim._global_rng import PYTHON
from dectool.sim._logs import Original, is_only_written
from dectool.sim._shared_data import list_data

_PLAIN = frozenset(
    {type(None), bool, int, float, complex, str, bytes, range, slice, type(...), np.dtype}
)
_NAMESPACES = (SimpleNamespace, argparse.Namespace, UserDict, UserList)
GENERATORS = (np.random.Generator, np.random.RandomState, np.random.BitGenerator, random.Random)
_MODELS = ("pandas.core.", "scipy.sparse.", "sklearn.", "torch.")
"""Modules whose objects hold mutable numeric data."""
_CONSTANTS = frozenset({"Size", "device", "dtype", "layout", "memory_format"})
_LONG = 32
"""Length from which the items of a container are copied on first use, where that cannot show."""
_MAX_NESTED = 1000
"""A longer container in an object counts as a dataset: its rows without arrays stay shared."""
_MOST_ITEMS = 1 << 22
"""Items of a variable's plain containers that all ranks together copy; more are a dataset."""
_CONTAINER_COST = 50
"""Time to copy an empty container, in units of the time per item."""
MISSING = object()


class RankVariable(NamedTuple):
    """A variable with a separate value per rank: a namespace or object, and a name in it."""

    holder: Any
    name: str


class Search:
    """The objects and names of which each rank needs its own.

    Args:
        program: The function that every rank runs.
        args: Its arguments after ``comm``.
        size: Number of ranks.

    Attributes:
        any: Whether anything needs a copy per rank.
        alive: All objects that were found.
        owned: By id, whether each rank needs its own copy of one of them.
        places: The variables whose values are swapped, by the id of their holder and their name.
        rebound: The names among those that the code may assign.
        contents: By the id of an object that is copied with deepcopy, its arrays and tensors.
        plain: The ids of the plain containers that are copied.
        datasets: By id, the names and first items of those that are too large for that.
        shared: The writable arrays that ranks share, since the code only reads them.
    """

    def __init__(self, program: Callable[..., Any], args: Sequence[Any], size: int) -> None:
        self._size = size
        self._program = program
        self._args = tuple(args)
        self.owned: dict[int, bool] = {}
        self.alive: list[Any] = []
        self._codes: set[CodeType] = set()
        self.places: dict[tuple[int, str], RankVariable] = {}
        self.rebound: set[str] = set()
        self.contents: dict[int, list[Any]] = {}
        self._only_indexed: dict[tuple[int, str], bool] = {}
        self._kinds: set[type] = set()
        self._modules: set[ModuleType] = set()
        # The ids of cells, containers and read-only arrays that change, whatever they hold.
        self._changing: set[int] = set()
        self._roots: list[tuple[RankVariable | None, Any]] = []
        self.plain: set[int] = set()
        self.datasets: dict[int, tuple[str, Original]] = {}
        self._knows_all = True
        # dectool's own functions, such as that of solve, never change what they refer to.
        if not is_dectool(getattr(program, "__module__", None)):
            self._search()
        self.shared: list[Array] = []
        if self._knows_all and not may_change(self._codes, HARMLESS):
            self.any = False
            if any(self.owned.values()):
                self.shared = [x for x in self.alive if isinstance(x, np.ndarray)]
        else:
            self.overlaps = find_overlaps([*self.alive, *self.list_contents()])
            for variable, value in self._roots if size > 1 else ():
                self._classify(variable, value)
            views = (key for key, (_, view) in self.overlaps.items() if not view.is_writable)
            if late := {*views, *self.plain}:
                self._changing |= late
                self._search()
            self._find_assigned_attributes()
            self.any = bool(self.places) or any(self.owned.values())

    def _search(self) -> None:
        known = -1
        while len(self._changing) > known:  # earlier code may use names found late
            known = len(self._changing)
            self.owned.clear()
            self._kinds.clear()
            self._codes.clear()
            self._roots.clear()
            self._find(self._program)
            for position, value in enumerate(self._args, 1):
                self._find_variable(find_parameter(self._program, position), value)

    def _classify(self, variable: RankVariable | None, value: Any) -> None:
        """Decide which of a variable's containers without arrays or objects each rank copies."""
        if variable and all(is_only_written(code, variable.name) for code in self._codes):
            return
        is_indexed = variable and all(is_only_indexed(code, variable.name) for code in self._codes)
        parts = [
            part
            for part in list_mutable(value)
            if not self.owned.get(id(part))
            # Reading an item of a defaultdict can add it.
            and not (is_indexed and part is value and type(part) in (list, dict))
        ]
        cost = sum(_CONTAINER_COST + len(part) for part in parts)
        if parts and len(value) <= self._size and self.may_be_lazy(variable, value):
            cost //= len(value)
        # A table with an item for each rank is never a dataset.
        if cost <= _MOST_ITEMS // self._size + 2 * self._size:
            self.plain.update(map(id, parts))
            # A hook that only a library holds may share the cell, so its content is swapped.
            is_cell = variable is not None and type(variable.holder) is CellType
            if variable and is_cell and parts and not self.owned.get(id(value)):
                self.places[id(variable.holder), variable.name] = variable
        else:
            name = variable.name if variable else "an argument"
            self.datasets |= {id(part): (name, Original(part, is_plain=True)) for part in parts}

    def _find_assigned_attributes(self) -> None:
        """Note the attributes of modules and classes that the code may assign."""
        names = {name for code in self._codes for name in attributes_assigned_in(code)}
        for owner in (*self._modules, *self._kinds):
            holder = owner if isinstance(owner, type) else vars(owner)
            for name in names & vars(owner).keys():
                if not hasattr(type(vars(owner)[name]), "__set__"):  # it belongs to instances
                    self.rebound.add(name)
                    self.places[id(holder), name] = RankVariable(holder, name)

    def _find_variable(self, variable: RankVariable | None, value: Any) -> bool:
        if is_container(value):
            self._roots.append((variable, value))
        return self._find(value)

    def _find_rank_variable(self, holder: Any, name: str, value: Any) -> None:
        variable = RankVariable(holder, name)
        if self._find_variable(variable, value):
            self.places[id(holder), name] = variable

    def _find(self, value: Any) -> bool:
        """Return whether each rank needs its own copy of a value."""
        if type(value) in _PLAIN:
            return False
        key = id(value)
        if key not in self.owned:
            self.alive.append(value)
            self.owned[key] = False  # ends the recursion at reference cycles
            self.owned[key] = self._is_owned(value) or key in self._changing
        return self.owned[key]

    def _find_any(self, values: Iterable[Any]) -> bool:
        results = [self._find(value) for value in values]  # all: each may lead to names
        return any(results)

    def _is_owned(self, value: Any) -> bool:
        kind = type(value)
        if isinstance(value, np.ndarray):
            self._knows_all &= kind is np.ndarray and not value.dtype.hasobject
            return bool(value.flags.writeable)
        if is_container(value):
            self._knows_all &= kind in BUILTIN  # subclasses may have methods of their own
            items = items_of(value)
            return not _PLAIN.issuperset(map(type, items)) and self._find_any(items)
        if isinstance(value, FunctionType):
            return self._is_owned_function(value)
        # Other classes have methods whose code is not analyzed.
        self._knows_all = False
        if isinstance(value, MethodType):
            return self._find_any((value.__func__, value.__self__))
        if isinstance(value, partial):
            given = (*value.args, *value.keywords.values())
            return self._find_variable(None, given) | self._find(value.func)
        if isinstance(value, BuiltinMethodType):
            return value.__self__ is PYTHON
        if isinstance(value, type):
            self._look_into(value)
            return False
        if isinstance(value, GENERATORS):
            return value is not PYTHON and value is not np.random.mtrand._rand
        return not isinstance(value, ModuleType) and self._is_owned_object(value)

    def _is_owned_function(self, function: FunctionType) -> bool:
        if not is_user_module(function.__module__):
            self._knows_all = False
            return False
        self._read_code(function.__code__, read_globals(function))
        cells = function.__closure__ or ()
        assigned = assigned_in(function.__code__)[1]
        given = []
        for name, cell in zip(function.__code__.co_freevars, cells, strict=True):
            self.alive.append(cell)
            if name in assigned:
                self._changing.add(id(cell))
            is_owned = self._find_variable(RankVariable(cell, name), read_content(cell))
            given.append(is_owned or id(cell) in self._changing)
            self._read_module(read_content(cell), names_in(function.__code__))
        self.owned.update(zip(map(id, cells), given, strict=True))
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        return self._find_variable(None, defaults) or any(given)

    def _is_owned_object(self, value: Any) -> bool:
        kind = type(value)
        # The members of an enum are compared by identity, and their class refuses to replace them.
        if is_dectool(kind.__module__) or isinstance(value, Enum):
            return False
        if is_model(value):
            self._look_into(kind)
            self.contents[id(value)] = list_data(value)
            return True
        if kind not in _NAMESPACES and not is_user_module(kind.__module__):
            return False
        self._look_into(kind)
        parts = [*attributes_of(value).values(), *items_of(value)]
        self._find_any(parts)
        if isinstance(value, BaseException) or not (parts or hasattr(value, "__dict__")):
            return False
        seen: set[int] = set()
        while parts:
            if is_container(part := parts.pop()) and id(part) not in seen:
                seen.add(id(part))
                self.owned[id(part)] = True
                if len(part) <= _MAX_NESTED:
                    parts += items_of(part)
        return True

    def _look_into(self, kind: type) -> None:
        """Search the attributes of a class and the code of its methods."""
        for base in kind.__mro__:
            if base in self._kinds or not is_user_module(base.__module__):
                continue
            self._kinds.add(base)
            for name, value in list(vars(base).items()):
                function = getattr(value, "__func__", getattr(value, "fget", value))
                if isinstance(function, FunctionType):
                    self._read_method(function)
                elif not name.startswith("__"):
                    self._find_rank_variable(base, name, value)

    def _read_method(self, method: FunctionType) -> None:
        """Search a method. It is not copied, so the containers in its closure are swapped."""
        self._read_code(method.__code__, read_globals(method))
        if is_written(method):
            for name, cell in zip(
                method.__code__.co_freevars, method.__closure__ or (), strict=True
            ):
                if is_container(read_content(cell)):
                    self._find_rank_variable(cell, name, read_content(cell))

    def _read_code(self, code: CodeType, names: dict[str, Any]) -> None:
        """Search the globals that code refers to, and note those that it assigns."""
        if not is_user_module(names.get("__name__")):
            # functools.wraps makes library code claim the caller's module.
            self._knows_all = False
            return
        if code in self._codes:
            return
        self._codes.add(code)
        for name in assigned_in(code)[0]:
            self.rebound.add(name)
            self.places[id(names), name] = RankVariable(names, name)
        used = names_in(code)
        for name in globals_in(code):
            value = names.get(name, MISSING)
            if isinstance(value, ModuleType):
                self._read_module(value, used)
            elif value is not MISSING:
                self._find_rank_variable(names, name, value)
        for step in list_instructions(code):
            if step.opname == "IMPORT_NAME":
                self._read_module(sys.modules.get(step.argval), used)

    def _read_module(self, module: Any, used: Sequence[str]) -> None:
        """Search the attributes with some names, if a value is a module of the user."""
        if isinstance(module, ModuleType) and is_user_module(module.__name__):
            self._modules.add(module)
            inside = vars(module)
            for name in used:
                if isinstance(inside.get(name), ModuleType):
                    self._read_module(inside[name], [other for other in used if other != name])
                elif name in inside:
                    self._find_rank_variable(inside, name, inside[name])

    def list_contents(self) -> list[Any]:
        """Return the arrays and tensors in the objects that are copied with deepcopy."""
        return [value for contents in self.contents.values() for value in contents]

    def may_be_lazy(self, variable: RankVariable | None, value: Any) -> bool:
        """Return whether a rank may copy the items of a container only as it reads them."""
        is_long = type(value) in (list, tuple, dict) and len(value) >= _LONG
        return is_long and variable is not None and self._is_only_indexed(variable)

    def _is_only_indexed(self, variable: RankVariable) -> bool:
        key = id(variable.holder), variable.name
        if key not in self._only_indexed:
            codes = [*self._codes]
            is_global = type(variable.holder) is dict
            if is_global:
                # Any function of the module can read a global, also one that only a library holds.
                users = gc.get_referrers(variable.holder)
                codes += [user.__code__ for user in users if type(user) is FunctionType]
            is_attribute = isinstance(variable.holder, type)
            self._only_indexed[key] = not is_attribute and all(
                is_only_indexed(code, variable.name)
                for code in codes
                if not is_global or variable.name in names_in(code)
            )
        return self._only_indexed[key]


def find_parameter(program: Callable[..., Any], position: int) -> RankVariable | None:
    """Return the parameter that receives an argument, if the program is a function of the user."""
    if type(program) is not FunctionType or not is_user_module(program.__globals__.get("__name__")):
        return None
    code = program.__code__
    return RankVariable(code, code.co_varnames[position]) if position < code.co_argcount else None


def read_content(cell: CellType) -> Any:
    """Return the value in a closure's cell, or ``MISSING`` if it is empty."""
    try:
        return cell.cell_contents
    except ValueError:
        return MISSING


def is_model(value: Any) -> bool:
    """Return whether a class of the value is defined in a package listed in ``_MODELS``."""
    for base in type(value).__mro__:
        if f"{base.__module__}.".startswith(_MODELS):
            torch = sys.modules.get("torch")
            return base.__name__ not in _CONSTANTS and (
                torch is None or value is not torch.default_generator
            )
    return False
