"""Keeps the data that a step's code holds constant, so that its calls can be repeated.

``is_stateless`` rejects code that both holds data and has a statement such as ``a[i] += 1``. Most
such statements change the code's own variables. The run tells them apart: the arrays are read-only
during a call, and the containers are compared after it.
"""

from __future__ import annotations

import copy
import operator
from collections.abc import Callable
from itertools import chain
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._user_code._code import assigned_in, globals_in, is_written
from dectool._user_code._effects import find_data, is_stateless
from dectool._user_code._undo import restore_items
from dectool._user_code._walk import find_reachable, list_names
from dectool._utils._types import T

_ARRAYS, _ITEMS = 16, 200
"""The arrays, and the items of containers, for each rank, beyond which the guard costs too much."""
_MOST_BYTES = 1 << 25
_LOOPHOLES = frozenset({"base", "flags", "setflags"})


def find_captured_data(code: Any, size: int) -> CapturedData | None:
    """Return the data of some code for ``size`` ranks; ``None`` if a guard cannot cover it."""
    reached = find_reachable(code)
    if (found := find_data(reached)) is None:
        return None
    arrays = [value for value in found.values if type(value) is np.ndarray]
    containers = [value for value in found.values if type(value) is not np.ndarray]
    containers = containers if found.writes_items else []
    if len(arrays) > _ARRAYS * (size + 4) or sum(map(len, containers)) > _ITEMS * (size + 4):
        return None
    names = set().union(*map(list_names, filter(is_written, reached)))
    if arrays and not _LOOPHOLES.isdisjoint(names):
        return None
    writable = [array for array in arrays if array.flags.writeable]
    try:
        _set_writable(writable, True)
    except ValueError:  # the flag of a view with a read-only base could not be restored
        return None
    # A view can become writable only after its base.
    writable.sort(key=lambda array: not array.flags.owndata)
    # ufunc.at ignores the read-only flag.
    return CapturedData(reached, writable, Contents(writable if "at" in names else [], containers))


@final
class Contents:
    """The present entries of some arrays, and the items of some containers."""

    def __init__(self, arrays: list[Any], containers: list[Any]) -> None:
        self._arrays = arrays
        self._containers = containers
        self._dicts = [value for value in containers if type(value) is dict]
        self._entries = [*map(np.ndarray.tobytes, arrays)]
        self._copies = [*map(copy.copy, containers)]
        self._items = self._list_items()

    def _list_items(self) -> list[Any]:
        values = chain.from_iterable(map(dict.values, self._dicts))
        return [*chain.from_iterable(self._containers), *values]

    def have_changed(self) -> bool:
        """Return whether the objects have other contents now."""
        items = self._list_items() if self._containers else []
        if len(items) != len(self._items) or any(
            map(operator.is_not, items, self._items, strict=True)
        ):
            return True
        return any(
            map(operator.ne, map(np.ndarray.tobytes, self._arrays), self._entries, strict=False)
        )

    def read_again(self) -> Contents:
        """Return the contents that the objects have now."""
        return Contents(self._arrays, self._containers)

    def restore(self) -> None:
        """Give the objects these contents."""
        for container, items in zip(self._containers, self._copies, strict=True):
            restore_items(container, items)
        for array, entries in zip(self._arrays, self._entries, strict=True):
            array[...] = np.frombuffer(entries, array.dtype).reshape(array.shape)


@final
class CapturedData:
    """The result of :func:`find_captured_data`."""

    def __init__(self, reached: list[Any], arrays: list[Any], unprotected: Contents) -> None:
        self._arrays = arrays
        self._unprotected = unprotected
        self._containers = [value for value in reached if type(value) in (dict, list, set)]
        self._mutable = {*map(identify, (*arrays, *self._containers))}
        codes = [value.__code__ for value in reached if is_written(value)]
        self._variables = {name for code in codes for name in globals_in(code) + code.co_freevars}

    def holds(self, value: Any) -> bool:
        """Return whether an object is a part of the data, or has attributes of the code."""
        return identify(value) in self._mutable

    def may_be_changed_by(self, code: Any) -> bool:
        """Return whether other code may change the data."""
        return any(map(self.holds, find_reachable(code))) and not is_stateless(code)

    def is_assigned_by(self, code: Any) -> bool:
        """Return whether other code assigns a variable of a name that this code reads."""
        functions = filter(is_written, find_reachable(code))
        assigned = chain.from_iterable(assigned_in(value.__code__) for value in functions)
        return any(names & self._variables for names in assigned)

    def copy_contents(self) -> Contents | None:
        """Return all present contents, unless they are too large to compare at each record."""
        if sum(array.nbytes for array in self._arrays) > _MOST_BYTES:
            return None
        return Contents(self._arrays, self._containers)

    def call(self, function: Callable[..., T], *args: Any) -> T:
        """Return the result of a function that leaves the data as it is.

        Raises:
            NotVectorized: It has raised an error or changed the data, which is then restored.
        """
        try:
            _set_writable(self._arrays, False)
            return function(*args)
        except Exception as error:
            raise NotVectorized(f"raises {error!r} while its data is read-only") from error
        finally:
            _set_writable(self._arrays, True)
            if self._unprotected.have_changed():
                self._unprotected.restore()
                raise NotVectorized("changes data outside its state")


def _set_writable(arrays: list[Any], flag: bool) -> None:
    for array in arrays:
        array.setflags(flag)  # a keyword takes twice as long


def identify(value: Any) -> int:
    """Return the id of an object, or that of the array of which it is a view."""
    is_view = type(value) is np.ndarray and value.base is not None
    return id(value.base if is_view else value)
