"""Requests of the stacked backend: values are computed at once, only their times are pending."""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool._device_arrays._placement import constant_on
from dectool.communicator import Pending
from dectool.communicator.arrays._arrays import Buffer, Phantom


class Done(Pending):
    """A completed value, and the time at which each rank has it."""

    __slots__ = ("times", "value")

    def __init__(self, value: Any, times: Any) -> None:
        self.value = value
        self.times = times


class Background(Done):
    """Result of a background operation, which occupies the ports until it is waited for."""


def take(buffer: Buffer, rows: Any) -> Buffer:
    """Return the given rows of a buffer."""
    if isinstance(buffer, Phantom):
        return Phantom((len(rows), *buffer.shape[1:]), buffer.itemsize)
    taken: Buffer = buffer[constant_on(buffer, rows)]
    return taken


def repeat_for_ranks(buffer: Buffer, size: int) -> Buffer:
    """Repeat one rank's buffer for every rank."""
    if isinstance(buffer, Phantom):
        return Phantom((size, *buffer.shape), buffer.itemsize)
    return np.broadcast_to(buffer, (size, *buffer.shape)).copy()
