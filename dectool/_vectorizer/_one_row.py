"""Copies and describes one rank's part of any value that contains batched values."""

from __future__ import annotations

import copy
import sys
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import is_dataclass
from enum import Enum
from itertools import islice, pairwise
from types import FunctionType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from dectool._batched._device_base import DeviceArrayBase, is_device_array
from dectool._batched._lookup_tables import Table
from dectool._batched._values import ROW, Batched, is_singleton
from dectool._user_code._code import is_user_module
from dectool._user_code._inputs import is_tensor_type
from dectool._user_code._walk import read_slots
from dectool.algorithms import State
from dectool.algorithms._states import _SCALARS, is_flat
from dectool.problems._oracle import Batch

_STATELESS_BASES = ("abc", "builtins", "collections", "typing")
_LEAVES = (np.ndarray, DeviceArrayBase, *_SCALARS)
_CONTAINERS = (list, tuple, deque, dict, State)


class Part(NamedTuple):
    """A value within another one.

    Attributes:
        path: The way to it, such as ``state['x']``.
        given: The value as it was found, which may be batched.
        own: The rank's row of it.
    """

    path: str
    given: Any
    own: Any


def is_own_object(value: Any) -> bool:
    """Return whether a value is a namespace, or an instance of the user's own classes."""
    modules = [base.__module__ for base in type(value).__mro__]
    if not is_user_module(modules[0]):
        return type(value) is SimpleNamespace
    return all(module in _STATELESS_BASES or is_user_module(module) for module in modules)


def is_own_dataclass(value: Any) -> bool:
    """Return whether a value is an instance of one of the user's dataclasses."""
    return is_dataclass(type(value)) and is_own_object(value)


def is_any_array(value: Any) -> bool:
    """Return whether a value is a NumPy array, or an array or a scalar on a device."""
    return type(value) is np.ndarray or is_device_array(value)


def list_parts(value: Any, row: int, path: str, most: int) -> list[Part]:
    """Return a value and all that it contains, apart from the insides of libraries' objects.

    The list ends after ``most`` parts.
    """
    parts: list[Part] = []
    left: deque[tuple[str, Any, tuple[int, ...]]] = deque([(path, value, ())])
    while left and len(parts) < most:
        path, given, parents = left.popleft()
        row_value = given._rows[row] if type(given) is Batched else given
        parts.append(Part(path, given, row_value))
        if not issubclass(type(row_value), _LEAVES) and id(row_value) not in parents:
            parents += (id(row_value),)
            left += [
                (path + name, item, parents) for name, item in islice(_list_items(row_value), most)
            ]
    return parts


def _list_items(value: Any) -> Iterator[tuple[str, Any]]:
    kind = type(value)
    if issubclass(kind, (dict, State)):
        for index, (key, item) in enumerate(value.items()):
            if type(key) is not str:  # it may be batched
                yield ".keys()", key
            yield f"[{key!r}]" if type(key) is str else f".values()[{index}]", item
    elif issubclass(kind, _CONTAINERS):
        yield from ((f"[{index}]", item) for index, item in enumerate(value))
    if kind is Batch:
        yield ".indices", value.indices
    elif is_own_object(value):
        attributes = getattr(value, "__dict__", {}) | read_slots(value)
        yield from ((f".{name}", item) for name, item in attributes.items())


def describe(value: Any) -> tuple[Any, Any]:
    """Return the type and shape of a plain value, and a checksum of its bits.

    The items of a container are left out. The objects of libraries all have the same description.
    """
    kind = type(value)
    if issubclass(kind, (np.ndarray, np.generic)):
        # The sign of a NaN depends on the instructions that a loop uses.
        has_nan = value.dtype.kind == "f" and np.count_nonzero(np.isnan(value))
        plain = np.where(np.isnan(value), np.nan, value) if has_nan else value
        bits = (
            None
            if value.dtype.hasobject
            else zlib.crc32(np.ascontiguousarray(plain).view("u1").data)
        )
        return (kind, value.shape, value.dtype), bits
    if issubclass(kind, (*_SCALARS, Enum)):
        return kind, repr(value)
    if is_tensor_type(kind):
        data = value.detach().contiguous().reshape(-1).view(sys.modules["torch"].uint8)
        return (kind, value.shape, value.dtype), zlib.crc32(data.cpu().numpy())
    if kind is set:
        return (kind, len(value)), sorted(map(repr, value)) if is_flat(value) else None
    if issubclass(kind, _CONTAINERS):
        real = kind.__bases__[-1] if issubclass(kind, Table) else kind
        return (real.__name__, len(value)), None
    return (kind.__name__ if is_own_object(value) else object), None


def has_plain_layout(parts: Iterable[Part]) -> bool:
    """Return whether the arrays among some parts are dense and separate, as their copies are."""
    values = {id(part.given): part.own for part in parts}.values()
    arrays = [value for value in values if is_any_array(value) and value.size]
    if not all(a.is_dense if is_device_array(a) else a.flags.forc for a in arrays):
        return False
    bounds = sorted(map(_find_bounds, arrays)) if len(arrays) > 1 else []
    return all(a[1] <= b[0] for a, b in pairwise(bounds))


def _find_bounds(dense: Any) -> tuple[int, int]:
    if not is_device_array(dense):
        return np.lib.array_utils.byte_bounds(dense)
    first = dense.read().data_ptr()
    return first, first + dense.nbytes


def can_copy(value: Any) -> bool:
    """Return whether a deep copy of a part behaves as that does, and is independent of it."""
    kind = type(value)
    if is_any_array(value):
        return not value.dtype.hasobject
    if kind is FunctionType:
        return value.__closure__ is None
    if is_tensor_type(kind):
        return value._base is None and value.is_leaf
    known = (*_SCALARS, *_CONTAINERS, type, range, slice, np.dtype, np.random.Generator, Batch)
    is_plain = issubclass(kind, known) or is_flat(value) or is_singleton(value)
    return is_plain or is_own_object(value)


def copy_row(value: Any, row: int, memo: dict[Any, Any] | None = None) -> Any:
    """Return a deep copy with one row in place of each batched value; see :func:`copy.deepcopy`."""
    memo = {} if memo is None else memo
    memo[ROW] = row
    return copy.deepcopy(value, memo)
