"""Operations on each rank's Python numbers and arrays without axes, in one call for all ranks.

A Python number keeps its type. As a NumPy number, it would widen a float32 array, divide by zero
without an error, and add two bools to ``True``. A rule returns ``None`` where it does not apply.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool._batched._graph_breaks import NotVectorized, note_lookup
from dectool._batched._ragged import Ragged
from dectool._batched._scalars import Scalars, read_numbers
from dectool._batched._values import (
    ARITHMETIC,
    Batched,
    check_all_ranks_run,
    combine_numbers,
    stacked,
)
from dectool._utils._types import Array

_ORDERINGS = (operator.lt, operator.le, operator.gt, operator.ge)
ROUNDED_ALIKE = frozenset({
    *ARITHMETIC, operator.iadd, operator.isub, operator.imul, operator.itruediv, *_ORDERINGS,
    np.add, np.subtract, np.multiply, np.divide, np.minimum, np.maximum, np.clip,
})  # fmt: skip
"""Functions for which a Python number equals an array of it in the other operand's dtype."""
_CASTING = ROUNDED_ALIKE - {np.clip} | {operator.eq, operator.ne, np.where}
_DIVISIONS = (operator.truediv, operator.floordiv, operator.mod)
_AS_IN_PYTHON = frozenset(
    {*ARITHMETIC, *_DIVISIONS, *_ORDERINGS, operator.eq, operator.ne, operator.neg, operator.abs}
)
"""Operators that give Python's results on arrays of floats and of small integers."""
_PYTHON = (bool, int, float)


def as_array(value: Any) -> Any:
    """Return numbers as ``np.asarray`` converts them on each rank, and other values as they are."""
    if type(value) in (int, float):
        return np.array(value)
    flat = read_numbers(value._rows) if type(value) is Batched else None
    return value if flat is None else Batched(flat)


def is_python_number(value: Any) -> bool:
    """Return whether a plain or a batched value is a ``bool``, an ``int`` or a ``float``."""
    if type(value) is not Batched:
        return type(value) in _PYTHON
    return type(value._rows) in (list, Scalars) and type(value._rows[0]) in _PYTHON


def operate_as_python(function: Any, args: Sequence[Any]) -> Any:
    """Return an operator of Python numbers."""
    if function not in _AS_IN_PYTHON or not all(map(is_python_number, args)):
        return None
    check_all_ranks_run()
    operands = []
    for value in args:
        numbers = read_numbers(value._rows if type(value) is Batched else [value])
        if numbers is None:
            return None
        operands.append(numbers.astype(np.int64) if numbers.dtype == bool else numbers)
    if function in _DIVISIONS and not operands[1].all():  # that rank raises an error
        return None
    with np.errstate(all="ignore"):  # Python's floats overflow in silence
        result = function(*operands)
    note_lookup(result)
    return combine_numbers(result)


def cast_scalars(function: Any, args: Sequence[Any]) -> list[Any] | None:
    """Return the operands of an elementwise function of NumPy, with arrays for batched scalars."""
    arrays = [as_array(value) if type(value) is Batched else value for value in args]
    if function is operator.pow or not all(map(_is_real, arrays)):
        return None
    indices = [index for index, value in enumerate(args) if arrays[index] is not value]
    numbers = [index for index in indices if is_python_number(args[index])]
    if not numbers or (len(args) == 1 and type(function) is np.ufunc):
        return arrays if indices else None
    is_numpys = type(function) is np.ufunc or function is np.where
    if function not in _CASTING or (not is_numpys and all(map(is_python_number, args))):
        return None
    dtype = np.result_type(*map(_read_first, args))
    if dtype.char not in "fd" and dtype != np.int64:  # a number may not fit into it
        return None
    for index in numbers:
        arrays[index] = Batched(arrays[index]._rows.astype(dtype, copy=False))
    return arrays


def _is_real(value: Any) -> bool:
    """Return whether an operand is a plain number, or has real NumPy values on the host."""
    rows = value._rows if type(value) is Batched else value
    rows = rows.flat if type(rows) is Ragged else rows
    is_numpy = type(rows) is np.ndarray or issubclass(type(rows), np.generic)
    return rows.dtype.kind in "biuf" if is_numpy else type(rows) in _PYTHON


def _read_first(value: Any) -> Any:
    return value._rows[0] if type(value) is Batched else value


def look_up(table: Array, ranks: Any) -> Any:
    """Return each rank's entry of a vector, as a Python number.

    Raises:
        NotVectorized: A rank has no valid position.
    """
    check_all_ranks_run()
    indices = stacked(ranks)
    are_integers = indices.ndim == 1 and indices.dtype.kind in "iu"
    if not (are_integers and 0 <= indices.min() <= indices.max() < len(table)):
        raise NotVectorized("passes a value that is no rank to the topology")
    entries = table[indices]
    note_lookup(entries)
    return combine_numbers(entries)
