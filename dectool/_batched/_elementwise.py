"""Elementwise operations on batched values, in one call for all ranks where that is exact."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool._batched import _ragged_rules as ragged_rules, _rules as rules
from dectool._batched._device_rules import Views
from dectool._batched._on_device import get_device_rows, join_on_device
from dectool._batched._ragged import Ragged
from dectool._batched._values import (
    ARITHMETIC,
    NUMBERS,
    RANKS,
    USUAL_NUMBERS,
    Batched,
    failed,
    for_each_rank,
)

ROUNDED_ALIKE = frozenset({
    *ARITHMETIC, operator.iadd, operator.isub, operator.imul, operator.itruediv,
    operator.lt, operator.le, operator.gt, operator.ge,
    np.add, np.subtract, np.multiply, np.divide, np.minimum, np.maximum, np.clip,
})  # fmt: skip
"""Functions for which a Python number equals an array of it in the other operand's dtype."""


def _cast_numbers(args: Sequence[Any]) -> list[Any] | None:
    """Return a float array and each rank's Python number, with the latter as an array too."""
    if len(args) != 2:
        return None
    for place, (numbers, other) in enumerate((args, args[::-1])):
        array = other._rows if type(other) is Batched else other
        array = array.flat if type(array) is Ragged else array
        rows = numbers._rows if type(numbers) is Batched else None
        is_float = type(array) is np.ndarray and array.dtype.char in "fd"
        if is_float and type(rows) is list and {*map(type, rows)} in ({int}, {float}):
            joined = Batched(np.array(rows, array.dtype))
            return [other, joined] if place else [joined, other]
    return None


def _elementwise_of_lists(function: Any, args: Sequence[Any]) -> Any:
    if function in ROUNDED_ALIKE and (arrays := _cast_numbers(args)):
        return elementwise(function, arrays)
    like = next(filter(None, map(ragged_rules.get_ragged, args)), None)
    if like and (result := ragged_rules.apply_elementwise(function, args, like)) is not None:
        return result
    for rows in map(get_device_rows, args):
        if rows is not None and (joined := join_on_device(function, args, rows.dtype)):
            result = elementwise(function, joined)._rows
            return Batched(result if rules.is_dense(result) else Views(result))
    return for_each_rank(function, *args)


def count_axes(value: Any) -> int:
    """Return ``np.ndim`` of a rank's value."""
    if type(value) is Batched and isinstance(value._rows, np.ndarray) and RANKS.get():
        return value._rows.ndim - 1
    if type(value) is Batched and type(value._rows) is Views:
        return int(value.ndim)
    if ragged := ragged_rules.get_ragged(value):
        return ragged.flat.ndim
    return 0 if type(value) in USUAL_NUMBERS else np.ndim(value)


def elementwise(function: Any, args: Sequence[Any]) -> Any:
    """Apply an elementwise function, in one call if all arguments are arrays or numbers."""
    if not RANKS.get():
        return for_each_rank(function, *args)
    if (aligned := align(args)) is None:
        return _elementwise_of_lists(function, args)
    try:
        return Batched(function(*aligned))
    except Exception as error:
        raise failed(error) from error


def align(args: Sequence[Any]) -> list[Any] | None:
    """Return operands that broadcast as on each rank, if all are arrays or numbers."""
    ndim = 1
    for operand in args:
        kind = type(operand)
        if kind is Batched and isinstance(operand._rows, np.ndarray):
            if operand._rows.ndim == 1 and operand._rows.dtype.kind == "c":
                return None  # NumPy rounds complex scalars and arrays differently
            ndim = max(ndim, operand._rows.ndim)
        elif kind is np.ndarray:
            ndim = max(ndim, operand.ndim + 1)
        elif not issubclass(kind, NUMBERS):
            return None
    aligned = []
    for operand in args:
        if type(operand) is not Batched:
            aligned.append(operand)
        elif missing := ndim - operand._rows.ndim:
            # Broadcasting aligns trailing axes, so new axes go between the rank axis and the rest.
            aligned.append(operand._rows[(slice(None), *[None] * missing)])
        else:
            aligned.append(operand._rows)
    return aligned
