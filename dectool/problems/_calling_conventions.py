"""One code path for the two calling conventions ``(x, 3)`` and ``(X, array of ranks)``.

A per-rank program evaluates one rank at a time, and a vectorized backend many. Both calls are
normalized to a C-contiguous array of shape (k, batch, dim), with k = 1 for a single rank. Problems
compute only on that form, item by item, so both conventions give bitwise identical results.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool._device_arrays._placement import as_array, is_device_array
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import FloatArray, IndexArray, Rows, check_real_dtype

Rank = int | IndexArray

_HALF = np.dtype(np.float16)
_SINGLE = np.dtype(np.float32)
_DOUBLE = np.dtype(np.float64)
_ONE_RANK = np.arange(1)


class ProblemCall(NamedTuple):
    """Normalized arguments of a call, with the shape and dtype that its result must have."""

    X: FloatArray
    rows: Rows
    lead: tuple[int, ...]
    dtype: np.dtype[Any]
    single: bool

    def answer(self, result: FloatArray, tail: tuple[int, ...]) -> Any:
        """Return ``result`` with the caller's leading axes and dtype."""
        shaped = result.reshape(self.lead + tail)
        if shaped.dtype != self.dtype:
            shaped = shaped.astype(self.dtype)
        return shaped if shaped.ndim else shaped[()]


def working_array(x: ArrayLike) -> tuple[FloatArray, np.dtype[Any]]:
    """Return x as a C-contiguous array in the compute dtype, and the dtype of the result.

    float16 is computed in float32, and integers in float64.

    Raises:
        ArgumentTypeError: x does not hold real numbers.
    """
    raw = as_array(x)
    check_real_dtype(raw.dtype, "x")
    dtype = raw.dtype if raw.dtype.kind == "f" else _DOUBLE
    work = _SINGLE if dtype == _HALF else dtype.newbyteorder("=")
    if is_device_array(raw):
        return raw.astype(work, copy=False), dtype
    return np.ascontiguousarray(raw, dtype=work), dtype


def select(rank: Rank | ArrayLike, ranks: IndexArray) -> tuple[Rows, int | None]:
    """Return the rows that ``rank`` selects, and their number (None for a single rank).

    All ranks in order become ``slice(None)``, so that the data is not copied.

    Raises:
        ArgumentTypeError: rank is neither an integer nor a one-dimensional integer array.
        ArgumentError: A rank is out of range.

    Example:
        >>> select(2, np.arange(4)), select(np.arange(4), np.arange(4))
        ((slice(2, 3, None), None), (slice(None, None, None), 4))
    """
    size = ranks.size
    if rank is ranks:
        return slice(None), size
    if type(rank) is int:
        _check_range(rank, size)
        return slice(rank, rank + 1), None
    wanted: NDArray[Any] = np.asarray(rank)
    if wanted.dtype.kind not in "iu" or wanted.ndim > 1:
        raise ArgumentTypeError(
            f"rank={rank!r} must be an integer or a one-dimensional integer array"
        )
    if wanted.ndim == 0:
        return select(int(wanted), ranks)
    if wanted.size == size and (wanted == ranks).all():
        return slice(None), size
    if wanted.size:
        _check_range(int(wanted.min()), size)
        _check_range(int(wanted.max()), size)
    return wanted, wanted.size


def enter(
    x: ArrayLike, rank: Rank | ArrayLike, ranks: IndexArray, shape: tuple[int, ...]
) -> ProblemCall:
    r"""Normalize ``(x, rank)`` to the form (k, batch, dim).

    Args:
        x: (\*batch, \*shape) for one rank, (k, \*batch, \*shape) for k of them.
        rank: An integer, or an integer array of shape (k,).
        ranks: All ranks in order.
        shape: The shape of one rank's variable.

    Raises:
        ArgumentError: x has the wrong shape, or a rank is out of range.
        ArgumentTypeError: x or rank has a dtype that cannot be used.
    """
    rows, k = select(rank, ranks)
    flat, dtype = working_array(x)
    got = np.shape(x)
    lead = got[: len(got) - len(shape)]
    if got[len(lead) :] != shape or (k is not None and lead[:1] != (k,)):
        raise ArgumentError(_wrong_shape(got, shape, k))
    if k is None:
        items, batch = 1, math.prod(lead)
    else:
        items, batch = k, math.prod(lead[1:])
    # Two reshapes: the first normalizes the strides of axes of length one, which could otherwise
    # send a matrix product down a different code path.
    X = flat.reshape(-1).reshape(items, batch, math.prod(shape))
    return ProblemCall(X, rows, lead, dtype, k is None)


def enter_point(x: ArrayLike, shape: tuple[int, ...]) -> ProblemCall:
    r"""Normalize a point shared by all ranks, (\*batch, \*shape), to the form (1, batch, dim).

    Raises:
        ArgumentError: x has the wrong shape.
    """
    return enter(x, 0, _ONE_RANK, shape)


def _check_range(rank: int, size: int) -> None:
    if not 0 <= rank < size:
        raise ArgumentError(f"rank={rank} is out of range: the ranks are 0 to {size - 1}")


def _wrong_shape(got: tuple[int, ...], shape: tuple[int, ...], k: int | None) -> str:
    if k is None:
        return f"x has shape {got}; expected {shape}, with any leading batch axes"
    return (
        f"x has shape {got}; expected {(k, *shape)} for {k} ranks: the rank axis first, then any "
        "batch axes"
    )
