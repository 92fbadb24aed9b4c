"""One algorithm that stands for several variants, with batched values where they differ."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._ragged import Ragged
from dectool._batched._scalar_rules import ROUNDED_ALIKE
from dectool._batched._values import Batched, combine
from dectool.algorithms import Algorithm

_PYTHON = (bool, int, float)


@final
class _SweptRows:
    """The rows of a batched Python float that is equal on the ranks of a member.

    Args:
        values: The number of each variant.
        variants: The variant of each row.
    """

    def __init__(self, values: Sequence[float], variants: np.ndarray[Any, Any]) -> None:
        self._values = values
        self._variants = variants

    def __len__(self) -> int:
        return len(self._variants)

    def __getitem__(self, row: int) -> float:
        return self._values[int(self._variants[row])]

    def take(self, rows: np.ndarray[Any, Any], axis: int) -> _SweptRows:
        """Return some of the rows, as ``ndarray.take`` does."""
        return _SweptRows(self._values, self._variants.take(rows, axis))

    def apply(self, function: Callable[..., Any], args: Sequence[Any]) -> Any:
        """Return a function of these rows without a call per row, or ``None`` if it needs them."""
        others = [value for value in args if not (_is_swept(value) or type(value) in _PYTHON)]
        if all(issubclass(type(value), np.generic) for value in others):
            count = len(self._values)
            columns = [a._rows._values if _is_swept(a) else [a] * count for a in args]
            return _batch([*map(function, *columns, strict=True)], self._variants)
        array = others[0]._rows if type(others[0]) is Batched else others[0]
        array = array.flat if type(array) is Ragged else array
        is_float = type(array) is np.ndarray and array.dtype.kind == "f"
        if len(others) > 1 or not is_float or function not in ROUNDED_ALIKE:
            return None
        return function(*(a._rows._cast(array.dtype) if _is_swept(a) else a for a in args))

    def _cast(self, dtype: Any) -> Batched:
        return Batched(np.array(self._values, dtype)[self._variants])


def _is_swept(value: Any) -> bool:
    return type(value) is Batched and type(value._rows) is _SweptRows


def _batch(values: Sequence[Any], variants: np.ndarray[Any, Any]) -> Any:
    """Return the batched value of one value per variant."""
    if all(type(value) is float for value in values):
        return Batched(_SweptRows(values, variants))
    combined = combine(values)
    if type(combined) in _PYTHON:
        return combined
    if type(values[0]) is bool:  # `self.flag is True` counts as a test of constants
        raise NotVectorized("tests a swept value", "")
    if type(combined) is Batched and type(combined._rows) is np.ndarray:
        return Batched(combined._rows[variants])
    return combine([values[variant] for variant in variants])


def list_by_member(value: Any, members: int) -> list[Any]:
    """Return each member's value of a plain or a swept number."""
    if type(value) is not Batched:
        return [value] * members
    if not _is_swept(value):
        raise NotVectorized("passes a step size per rank", fallback="groups")
    rows = value._rows
    return [rows[row] for row in range(0, len(rows), len(rows) // members)]


def merge(algorithms: Sequence[Algorithm], variants: np.ndarray[Any, Any]) -> Algorithm:
    """Return the algorithm whose attributes in row r are those of ``algorithms[variants[r]]``.

    Raises:
        NotVectorized: They differ in more than numbers and arrays.
    """
    if len({(type(algorithm), *vars(algorithm)) for algorithm in algorithms}) > 1:
        raise NotVectorized("has variants with different attributes", "")
    merged = copy.copy(algorithms[0])
    for name in {*vars(merged), *(field.name for field in dataclasses.fields(merged))}:
        values = [getattr(algorithm, name) for algorithm in algorithms]
        if all(value is values[0] for value in values):
            continue
        if not all(isinstance(value, (*_PYTHON, str, np.generic, np.ndarray)) for value in values):
            raise NotVectorized(f"has variants with different objects as {name}", "")
        if type(values[0]) is not float or len({*map(repr, values)}) > 1:
            object.__setattr__(merged, name, _batch(values, variants))
    return merged
