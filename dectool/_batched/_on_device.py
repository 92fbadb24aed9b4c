"""Applies the rules for rows on a GPU to batched values."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from dectool._batched import _device_rules as device_rules
from dectool._batched._device_base import is_device_array
from dectool._batched._device_rules import Views
from dectool._batched._dispatch import apply_rule, is_basic
from dectool._batched._scalars import Scalars
from dectool._batched._values import ARITHMETIC, NUMBERS, RANKS, USUAL_NUMBERS, Batched


def get_device_rows(value: Any) -> Any:
    """Return the device array (n, ...) of a value that has axes, or else ``None``."""
    if type(value) is not Batched:
        return None
    rows = value._rows
    if type(rows) is Views:
        return rows.whole
    return rows if is_device_array(rows) and rows.ndim > 1 else None


def is_dense_on_device(value: Any) -> bool:
    """Return whether each rank has a contiguous array on a device."""
    rows = get_device_rows(value)
    return rows is not None and rows.size > 0 and bool(rows[0].is_dense)


def _can_join(value: Any) -> bool:
    is_scalar = type(value) is Batched and is_device_array(value._rows) and value._rows.ndim == 1
    return is_scalar or is_dense_on_device(value)


def apply_device_rule(rule: Any, function: Any, rows: Any, /, *args: Any, **options: Any) -> Any:
    """Do :func:`apply_rule` for one of ``_device_rules.py``."""
    if Batched in map(type, (*args, *options.values())):
        return None
    return apply_rule(partial(rule, function, rows, *args, **options), ())


def call_on_device(function: Any, first: Any, /, *args: Any, **options: Any) -> Any:
    """Return the result of a function's rule for a device; ``None`` if none applies."""
    if function is np.append:
        first = first, *args
        args = ()
    if type(first) in (tuple, list):
        rule = device_rules.OF_SEQUENCE.get(function)
        if rule is None or not all(map(_can_join, first)):
            return None
        arrays = [item._rows.whole if type(item._rows) is Views else item._rows for item in first]
        return apply_device_rule(rule, function, arrays, *args, **options)
    rule = device_rules.OF_ARRAY.get(function)
    if rule is None or not is_dense_on_device(first):
        return None
    return apply_device_rule(rule, function, get_device_rows(first), *args, **options)


def assign_on_device(target: Batched, parts: tuple[Any, ...], value: Any) -> bool:
    """Assign a number, or an array of the same shape, to a slice; return whether that applies."""
    rows = get_device_rows(target)
    if rows is None or not (RANKS.get() and all(map(is_basic, parts))):
        return False
    view = rows[(slice(None), *parts)]
    if type(value) not in USUAL_NUMBERS:
        value = get_device_rows(value)
        if value is None or value.shape != view.shape:
            return False
    view[...] = value
    return True


def join_on_device(function: Any, args: Sequence[Any], dtype: Any) -> list[Any] | None:
    """Return elementwise operands with arrays for their lists, if a device can take them so."""
    takes_numbers = function in (*ARITHMETIC, np.multiply, np.divide) and dtype.char in "fd"
    joined = []
    for operand in args:
        rows: Any = operand._rows if type(operand) is Batched else None
        if type(rows) is Views:
            joined.append(Batched(rows.whole))
        elif type(rows) in (list, Scalars) and takes_numbers and type(rows[0]) in (int, float):
            # As for the weights of push-sum.
            joined.append(Batched(np.array(rows, dtype)))
        elif is_device_array(rows) or issubclass(type(operand), NUMBERS):
            joined.append(operand)
        else:
            return None
    return joined
