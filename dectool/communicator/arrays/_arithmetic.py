"""Arithmetic on buffers where they live: on the host, or with the same bits on a device."""

from __future__ import annotations

from typing import Any

from dectool import kernels
from dectool.communicator.arrays._devices import OnDevice


def scale(buffer: Any, weight: float, dtype: str) -> Any:
    """Return ``weight`` times a buffer; see :func:`dectool.kernels.scale`."""
    if type(buffer) is OnDevice:
        return buffer.scaled(weight)
    return kernels.scale(buffer, weight, dtype)


def add_scaled(into: Any, buffer: Any, weight: float, dtype: str) -> None:
    """Add ``weight`` times a buffer in place; see :func:`dectool.kernels.add_scaled`."""
    if type(into) is OnDevice:
        into.add(buffer, weight)
    else:
        kernels.add_scaled(into, buffer, weight, dtype)


def divide(buffer: Any, count: int, dtype: str, out: Any = None) -> Any:
    """Return a buffer divided by ``count``; see :func:`dectool.kernels.divide`."""
    if type(buffer) is OnDevice:
        return buffer.scaled(1.0, count, out)
    return kernels.divide(buffer, count, dtype, out)
