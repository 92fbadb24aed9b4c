"""The generators of a random stream, which draw the numbers of many calls in one block.

Invariant: each row gets the numbers that its calls would draw one by one. NumPy fills an array
number by number, so the size of a call does not matter. A generator that other code gets is first
rewound to its last used number, and never draws ahead again.
"""

from __future__ import annotations

import math
from functools import cache
from typing import Any, final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from dectool._batched._draws import PARAMETERS
from dectool._batched._scalar_rules import as_array
from dectool._batched._values import Batched, combine_numbers
from dectool._utils._types import Array, Ints

_Distribution = tuple[str, dict[str, Any]]
"""A method of a generator, and its arguments without the size."""

_PARAMETERS = PARAMETERS | {
    "binomial": ("n", "p"),
    "integers": ("low", "high"),
    "random": (),
    "standard_normal": (),
}
_DISCRETE = ("binomial", "integers", "poisson")
_STANDARD = {"normal": "standard_normal", "uniform": "random"}
"""Distributions that shift and scale another one, whose block thus serves any parameters."""
_FIRST_CALLS = 3
"""Calls of a stream that draw nothing ahead, since many streams have no further ones."""
_MOST_CALLS = 256
_BLOCK = 1 << 23
"""Numbers in the block of all rows."""


@final
class Streams:
    """The generator of each row; see ``Source`` in ``_rank_objects``."""

    def __init__(self, generators: list[np.random.Generator]) -> None:
        self._generators = generators
        self._calls = 0
        self._distribution: _Distribution | None = None
        self._block: Array = np.empty((len(generators), 0))
        self._unused = np.zeros(len(generators), np.intp)  # at the end of each row of the block
        self._states: dict[int, Any] = {}  # before that row was drawn
        self._lent: set[int] = set()

    def __getitem__(self, row: int) -> np.random.Generator:
        self._lent.add(row)
        return self._rewind(row)

    def _rewind(self, row: int) -> np.random.Generator:
        rng = self._generators[row]
        if unused := self._unused.item(row):
            rng.bit_generator.state = self._states[row]
            _draw(rng, self._distribution, self._block.shape[1] - unused)
            self._unused[row] = 0
        return rng

    def call(self, rows: Ints, name: str, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Return the next draw of some rows as a batched value, or ``None`` if it is unusual."""
        names = (*_PARAMETERS.get(name, ()), "size")
        given = dict(zip(names, args, strict=False)) | options
        is_valid = len(given) == len(args) + len(options) and given.keys() <= {*names}
        size = given.pop("size", None)
        shape = () if size is None else size if type(size) is tuple and size else (size,)
        if not (name in _PARAMETERS and is_valid and all(type(k) is int and k > 0 for k in shape)):
            return None
        if name in _STANDARD and _rounds_twice():
            drawn = self._shift_and_scale(rows, name, given, shape)
        elif all(type(value) in (int, float, np.int64, np.float64) for value in given.values()):
            drawn = self._take(rows, (name, given), shape)
        else:
            return None
        if drawn is None:
            return None
        return Batched(drawn) if drawn.ndim > 1 or name == "integers" else combine_numbers(drawn)

    def _shift_and_scale(
        self, rows: Ints, name: str, given: dict[str, Any], size: tuple[int, ...]
    ) -> Array | None:
        """Return a draw whose parameters may be arrays, and may differ between the rows."""
        first, second = _PARAMETERS[name]
        parameters = [*map(_read_parameter, (given.get(first, 0.0), given.get(second, 1.0)))]
        if any(array is None for array in parameters):
            return None
        shape = np.broadcast_shapes(size, *(array.shape[1:] for array in parameters))
        shift, factor = (a[:, *[None] * (len(shape) + 1 - a.ndim)] for a in parameters)
        factor = factor - shift if name == "uniform" else factor
        is_valid = np.isfinite(factor).all() and not np.signbit(factor).any()
        if not is_valid or 0 in shape or (size and size != shape):
            return None
        drawn = self._take(rows, (_STANDARD[name], {}), shape)
        drawn *= factor
        drawn += shift
        return drawn

    def _take(self, rows: Ints, distribution: _Distribution, shape: tuple[int, ...]) -> Array:
        """Return the next numbers of some rows, (rows, ...), in a new array."""
        count = math.prod(shape)
        self._calls += 1
        if self._distribution is None and self._calls > _FIRST_CALLS:
            self._distribution = distribution
            calls = min(_BLOCK // (len(self._block) * count), _MOST_CALLS)
            dtype = np.int64 if distribution[0] in _DISCRETE else np.float64
            self._block = np.empty((len(self._block), calls * count), dtype)
        width = self._block.shape[1]
        if distribution != self._distribution or count > width:
            owners = self._generators if self._distribution is None else self
            drawn = np.array([_draw(owners[row], distribution, count) for row in rows.tolist()])
            return drawn.reshape(-1, *shape)
        for row in rows[self._unused[rows] < count].tolist():
            rng = self._rewind(row)
            self._unused[row] = fresh = count if row in self._lent else width
            self._states[row] = rng.bit_generator.state
            self._block[row, -fresh:] = _draw(rng, distribution, fresh)
        windows = sliding_window_view(self._block, count, axis=1)
        taken: Array = windows[rows, width - self._unused[rows]]
        self._unused[rows] -= count
        shaped: Array = taken.reshape(-1, *shape)
        return shaped


def _draw(rng: np.random.Generator, distribution: Any, count: int) -> Any:
    name, parameters = distribution
    return getattr(rng, name)(**parameters, size=count)


def _read_parameter(value: Any) -> Any:
    """Return real numbers in float64, with a rank axis that may have length 1; else ``None``."""
    value = as_array(value)
    is_plain = type(value) is np.ndarray or issubclass(type(value), np.generic)
    rows = value._rows if type(value) is Batched else value[None] if is_plain else None
    return rows.astype(float) if type(rows) is np.ndarray and rows.dtype.char in "fdil" else None


@cache
def _rounds_twice() -> bool:
    """Return whether NumPy scales and shifts as arrays do, and not with a fused multiply-add."""
    first = np.random.default_rng(0)
    second = np.random.default_rng(0)
    is_normal = np.array_equal(first.normal(0.1, 0.7, 99), 0.1 + 0.7 * second.standard_normal(99))
    uniform = 0.1 + (0.8 - 0.1) * second.random(99)
    return is_normal and np.array_equal(first.uniform(0.1, 0.8, 99), uniform)
