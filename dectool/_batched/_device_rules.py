"""Further rules for rows on a GPU, where a call for each rank costs a kernel launch.

A rule gets NumPy's function and its arguments, with a rank axis on the arrays. It returns ``None``
or raises where it does not apply. Each rank's values are dense, but there may be gaps between them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, cast, final

import numpy as np
from numpy.lib.array_utils import normalize_axis_index, normalize_axis_tuple

_PARTS = 4
"""Groups of ranks that are sorted in turn, since a sort needs three times its input's memory."""


@final
class Views:
    """The list of the rows of a device array, such as each rank's view of one layer.

    Only elementwise operations and the rules here use the whole array. Matrix products go rank by
    rank, because a batched product rounds differently.
    """

    __slots__ = ("whole",)

    def __init__(self, whole: Any) -> None:
        self.whole = whole

    def __len__(self) -> int:
        return len(self.whole)

    def __getitem__(self, rank: int) -> Any:
        return self.whole[rank]

    def __iter__(self) -> Iterator[Any]:
        return cast("Iterator[Any]", iter(self.whole))


def _flatten(rows: Any) -> Any:
    return rows.reshape(len(rows), -1)


def _shift_axis(rows: Any, axis: int) -> int:
    return 1 + normalize_axis_index(axis, rows.ndim - 1)


def _reshape(_: Any, rows: Any, shape: Any = -1) -> Views | None:
    result = rows.reshape(len(rows), *(shape if np.iterable(shape) else [shape]))
    return Views(result) if result.ndim > 1 else None


def _create_like(function: Any, rows: Any) -> Any:
    return function(rows)


def _reduce(function: Any, rows: Any, axis: Any = None, *, keepdims: bool = False) -> Any:
    if axis is None:
        return None if keepdims else function(_flatten(rows), axis=1)
    axes = tuple(1 + k for k in normalize_axis_tuple(axis, rows.ndim - 1))
    return function(rows, axis=axes, keepdims=keepdims) if axes else None


def _norm(function: Any, rows: Any, ord: Any = None, axis: Any = None, **options: Any) -> Any:
    if axis is not None:
        return function(rows, ord, _shift_axis(rows, axis), **options)
    if (ord, rows.ndim) == ("fro", 3):
        ord = None
    is_of_vector = ord is None or rows.ndim == 2
    return function(_flatten(rows), ord, 1) if is_of_vector and not options else None


def _sort(function: Any, rows: Any, axis: int | None = -1) -> Any:
    if axis is None:
        return _sort(function, _flatten(rows))
    parts = np.array_split(rows, min(_PARTS, len(rows)))
    return np.concatenate([function(part, axis=_shift_axis(rows, axis)) for part in parts])


def _median(function: Any, rows: Any, axis: int | None = None) -> Any:
    return _sort(function, rows, axis)


def _concatenate(function: Any, arrays: list[Any], axis: int = 0) -> Any:
    return function(arrays, axis=_shift_axis(arrays[0], axis))


def _append(_: Any, arrays: list[Any]) -> Any:
    rows, more = arrays
    return np.concatenate([_flatten(rows), _flatten(more)], axis=1)


def _stack(function: Any, arrays: list[Any], axis: int = 0) -> Any:
    return function(arrays, axis=1) if axis == 0 else None


def _vstack(_: Any, arrays: list[Any]) -> Any:
    return np.concatenate([rows[:, None] if rows.ndim == 2 else rows for rows in arrays], axis=1)


OF_ARRAY: dict[object, Callable[..., Any]] = {
    **dict.fromkeys((np.reshape, np.ravel), _reshape),
    **dict.fromkeys((np.zeros_like, np.ones_like, np.empty_like, np.copy), _create_like),
    **dict.fromkeys((np.sum, np.mean, np.max, np.min), _reduce),
    **dict.fromkeys((np.any, np.all, np.count_nonzero), _reduce),
    np.linalg.norm: _norm,
    np.sort: _sort,
    np.median: _median,
}
"""The rules of functions whose first argument is an array."""

OF_SEQUENCE: dict[Any, Callable[..., Any]] = {
    np.append: _append,
    np.concatenate: _concatenate,
    np.stack: _stack,
    np.vstack: _vstack,
}
"""The rules of functions whose first argument is a sequence of arrays, and of ``np.append``."""


def call_method(name: str, rows: Any, *args: Any, **options: Any) -> Any:
    """Apply the rule of an array's method."""
    if name == "reshape" and args and not options:
        return _reshape(None, rows, args[0] if len(args) == 1 else args)
    if name == "astype" and len(args) == 1 and not options:
        return rows.astype(*args)
    if name == "clip" and len(args) == 2 and not options:
        return rows.clip(*args) if all(map(np.isscalar, args)) else None
    if name == "flatten" and not (args or options):
        return _reshape(None, rows.copy())
    if name in ("ravel", "copy", "sum", "mean", "max", "min", "any", "all"):
        function = getattr(np, name)
        return OF_ARRAY[function](function, rows, *args, **options)
    return None
