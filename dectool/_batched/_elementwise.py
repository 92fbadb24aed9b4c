"""Elementwise operations on batched values, in one call for all ranks where that is exact."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool._batched import _ragged_rules as ragged_rules, _rules as rules
from dectool._batched._device_base import is_device_array
from dectool._batched._device_rules import Views
from dectool._batched._graph_breaks import note_lookup
from dectool._batched._on_device import get_device_rows, join_on_device
from dectool._batched._scalar_rules import (
    as_array,
    cast_scalars,
    is_python_number,
    operate_as_python,
)
from dectool._batched._scalars import Scalars
from dectool._batched._values import (
    NUMBERS,
    RANKS,
    USUAL_NUMBERS,
    Batched,
    call_for_all,
    failed,
    for_each_rank,
)


def _cast_operands(function: Any, args: Sequence[Any]) -> list[Any] | None:
    if function is not np.where:
        return cast_scalars(function, args)
    # The condition has no part in the dtype of the result.
    condition = as_array(args[0]) if type(args[0]) is Batched else args[0]
    choices = cast_scalars(function, args[1:])
    if choices is None and condition is args[0]:
        return None
    return [condition, *(choices or args[1:])]


def select_scalars(args: Sequence[Any]) -> Any:
    """Return ``np.where`` of three numbers, which is an array without axes on each rank."""
    aligned = align(_cast_operands(np.where, args) or args) if RANKS.get() else None
    if aligned and not any(map(is_device_array, aligned)):
        flat = call_for_all(np.where, *aligned)
        if flat.dtype.kind in "biuf":
            note_lookup(flat)
            return Batched(Scalars(flat, are_arrays=True))
    return for_each_rank(np.where, *args)


def _elementwise_of_lists(function: Any, args: Sequence[Any]) -> Any:
    if (result := operate_as_python(function, args)) is not None:
        return result
    if arrays := _cast_operands(function, args):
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
    if type(value) is Batched and RANKS.get():
        return 0 if type(value._rows) is Scalars or is_python_number(value) else np.ndim(value)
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
