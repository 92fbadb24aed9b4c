"""Helpers for code that runs on both NumPy arrays and device arrays."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._batched._device_base import is_device_array as is_device_array
from dectool._io._containers import map_items

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

current_device: ContextVar[ArrayDevice | None] = ContextVar("current_device", default=None)
"""The device of the running step, on which the communicator and the oracle return their results."""

metric_device: ContextVar[Callable[[], ArrayDevice] | None] = ContextVar("metrics", default=None)
"""Returns the device of the run whose metrics are being computed; those get NumPy arrays."""


@contextmanager
def leave_device() -> Iterator[None]:
    """Return a context in which the communicator and the problem give NumPy arrays."""
    with current_device.set(None):
        yield


def to_host(x: Any) -> Any:
    """Return a device array as a new NumPy array or scalar, and any other value as it is."""
    return x.download() if is_device_array(x) else x


def download_all(values: Sequence[Any]) -> list[Any]:
    """Do :func:`to_host` for several real values in one copy, which gives them a common dtype."""
    resident = [value.reshape(-1) for value in values if is_device_array(value)]
    if not resident:
        return list(values)
    ends = np.cumsum([value.size for value in resident])
    parts = iter(np.split(to_host(np.concatenate(resident)), ends))
    return [next(parts).reshape(v.shape) if is_device_array(v) else v for v in values]


def map_arrays(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply a function to the NumPy arrays and the device arrays in nested containers."""
    if type(value) is np.ndarray or is_device_array(value):
        return function(value)
    return map_items(lambda item: map_arrays(function, item), value)


def as_array(x: Any, dtype: Any = None) -> np.ndarray[Any, Any]:
    """Do ``np.asarray``, but leave a device array on its device."""
    return np.asarray(x, dtype, like=x) if is_device_array(x) else np.asarray(x, dtype)


def zeros_on(like: Any, shape: tuple[int, ...]) -> np.ndarray[Any, Any]:
    """Return zeros of a shape, with the dtype of ``like`` and on its device."""
    if is_device_array(like):
        return np.zeros_like(like, shape=shape)
    return np.zeros(shape, like.dtype)


def constant_on(like: Any, array: Any) -> Any:
    """Return an index or an operand that never changes, on the device of ``like`` if it has one."""
    return (
        like.owner.constant(array) if is_device_array(like) and type(array) is np.ndarray else array
    )


def rows_on(like: Any, data: Any, rows: Any) -> Any:
    """Return ``data[rows]`` on the device of ``like``, where they stay for the rest of the run.

    Args:
        like: A NumPy array or a device array.
        data: A NumPy array that never changes, with one row per rank.
        rows: A slice of consecutive ranks, or an index array.
    """
    if not is_device_array(like):
        return data[rows]
    span, within = find_span(rows, len(data))
    device = like.owner
    resident = device.cached(data, (span.start, span.stop), lambda: device.upload(data[span]))
    return resident if isinstance(within, slice) else resident[within]


def find_span(rows: Any, size: int) -> tuple[slice, Any]:
    """Return the consecutive ranks that contain ``rows``, and ``rows`` as an index into these.

    Example:
        >>> find_span(np.array([5, 3]), 8)
        (slice(3, 6, None), array([2, 0]))
    """
    if isinstance(rows, slice):
        return slice(*rows.indices(size)[:2]), slice(None)
    first = int(rows.min())
    return slice(first, int(rows.max()) + 1), rows - first


def note_fallback(what: str) -> None:
    """Note that something passes through the host, if a step is running on a device."""
    if (device := current_device.get()) is not None:
        device.note_fallback(what)
