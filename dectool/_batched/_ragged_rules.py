"""Operations on :class:`Ragged` rows that give each rank its own bits, without a call for each.

A rule returns ``None`` where it does not apply, and the operation is then repeated for each rank.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from dectool._batched import _rules as rules
from dectool._batched._ragged import Ragged, reduce_by_length
from dectool._batched._values import NUMBERS, RANKS, RUNNING_RANK, Batched, call_for_all

_IN_PLACE = frozenset(getattr(operator, f"i{name}") for name in rules.OPERATORS)
_REDUCTIONS: dict[object, Callable[..., Any]] = {
    np.sum: np.add.reduce,
    np.max: np.maximum.reduce,
    np.min: np.minimum.reduce,
    np.mean: np.mean,
    np.linalg.norm: np.linalg.norm,
}


def get_ragged(value: Any) -> Ragged | None:
    """Return the rows of a value if they are ragged, and the code runs for all ranks at once."""
    is_ragged = type(value) is Batched and type(value._rows) is Ragged
    return value._rows if is_ragged and RANKS.get() and RUNNING_RANK.get() is None else None


def apply_elementwise(function: Any, args: Sequence[Any], like: Ragged) -> Batched | None:
    """Return an elementwise function of arguments, one of which has the rows ``like``."""
    if function in _IN_PLACE and get_ragged(args[0]) is None:
        return None
    operands = []
    for operand in args:
        if type(operand) is Batched:
            if (operand := like.flatten(operand._rows)) is None:
                return None
        elif type(operand) is np.ndarray:
            if operand.ndim >= like.flat.ndim or not operand.flags.c_contiguous:
                return None
        elif not issubclass(type(operand), NUMBERS):
            return None
        operands.append(operand)
    return Batched(Ragged(call_for_all(function, *operands), like.lengths))


def add_axis(rows: Ragged, index: tuple[Any, ...]) -> Batched | None:
    """Return the view ``a[:, None]``, or another one that only inserts axes behind the first."""
    is_whole = [type(part) is slice and part == slice(None) for part in index]
    is_usual = all(whole or part is None for whole, part in zip(is_whole, index, strict=True))
    if is_usual and is_whole[:1] == [True] and sum(is_whole) <= rows.flat.ndim:
        return Batched(Ragged(rows.flat[index], rows.lengths))
    return None


def reduce(function: Any, rows: Ragged, /, axis: Any = None, **options: Any) -> Batched | None:
    """Return a reduction of floats within each item, or over the items of each rank."""
    ndim = rows.flat.ndim
    axis = 0 if axis is None and ndim == 1 and function is not np.linalg.norm else axis
    if function not in _REDUCTIONS or rows.flat.dtype.char not in "fd" or type(axis) is not int:
        return None
    if not (options.keys() <= {"keepdims"} and {*map(type, options.values())} <= {bool}):
        return None
    apply = partial(_REDUCTIONS[function], **options)
    if ndim > 1 and axis in (-1, ndim - 1):
        return Batched(Ragged(call_for_all(apply, rows.flat, axis=-1), rows.lengths))
    return _reduce_items(partial(apply, axis=1), rows) if axis in (0, -ndim) else None


def multiply(weights: Ragged, rows: Ragged) -> Batched | None:
    """Return ``weights @ rows`` for one weight per item."""
    if weights.flat.ndim == 1 and weights.lengths is rows.lengths:
        return _reduce_items(rules.multiply_matrices, weights, rows)
    return None


def _reduce_items(rule: Callable[..., Any], *operands: Ragged) -> Batched | None:
    result = call_for_all(reduce_by_length, rule, operands)
    return None if result is None else Batched(result)


def vstack(local: Any, rows: Ragged) -> Batched | None:
    """Return ``np.vstack([local, rows])`` for a vector of each rank."""
    first: Any = local._rows if type(local) is Batched else None
    is_vector = type(first) is np.ndarray and first.ndim == 2
    if is_vector and (first.shape[1:], first.dtype) == (rows.flat.shape[1:], rows.flat.dtype):
        return Batched(rows.prepend(first))
    return None
