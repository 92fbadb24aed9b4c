"""Enough of CuPy to test kernels and buffers in this process, on any platform.

Work happens at once, in host memory. Kernels are what ``tests/kernels/cuda_on_cpu.cpp`` makes of
their bodies. ``tests/cuda/test_cupy.py`` runs the real CuPy.
"""

from __future__ import annotations

import ctypes
from types import SimpleNamespace
from typing import Any

import numpy as np


class ndarray:  # noqa: N801 (CuPy's name)
    """An array of the "GPU"."""

    device = SimpleNamespace(id=0)

    def __init__(self, host: Any) -> None:
        self.host = host

    @property
    def __cuda_array_interface__(self) -> Any:
        return self.host.__array_interface__

    @property
    def data(self) -> Any:
        return SimpleNamespace(ptr=self.host.ctypes.data)

    shape = property(lambda self: self.host.shape)
    flags = property(lambda self: self.host.flags)
    dtype = property(lambda self: self.host.dtype)
    itemsize = property(lambda self: self.host.itemsize)
    nbytes = property(lambda self: self.host.nbytes)

    def reshape(self, *shape: Any) -> ndarray:
        return ndarray(self.host.reshape(*shape))

    def copy(self) -> ndarray:
        return ndarray(self.host.copy())

    def __getitem__(self, place: Any) -> ndarray:
        return ndarray(self.host[place])

    def __setitem__(self, place: Any, values: Any) -> None:
        self.host[place] = values.host


class Stream:
    ptr = 0

    def __init__(self, *, non_blocking: bool = False, priority: int | None = None) -> None:
        pass

    @classmethod
    def from_external(cls, stream: Any) -> Stream:
        return cls()

    def wait_event(self, event: Event) -> None:
        assert event.recorded

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        pass


class Event:
    recorded, ptr = False, 0

    def __init__(self, *, disable_timing: bool = False) -> None:
        pass

    def record(self, stream: Stream) -> None:
        self.recorded = True

    def synchronize(self) -> None:
        assert self.recorded


def module() -> Any:
    """Return the module."""

    def copied(to: int, source: int, nbytes: int, kind: int, stream: int) -> None:
        assert (kind, stream) == (4, 0)
        ctypes.memmove(to, source, nbytes)

    runtime = SimpleNamespace(
        memcpyAsync=copied,
        memcpyDefault=4,
        memsetAsync=lambda at, value, nbytes, stream: ctypes.memset(at, value, nbytes),
        eventQuery=lambda event: 0,
        getDevice=lambda: 0,
        getDeviceProperties=lambda number: {"name": b"Stand-in"},
        deviceGetPCIBusId=lambda number: "0000:01:00.0",
        driverGetVersion=lambda: 12040,
    )
    return SimpleNamespace(
        empty=lambda shape, dtype: ndarray(np.empty(shape, dtype)),
        ndarray=ndarray,
        asarray=lambda x: x,
        ascontiguousarray=lambda x: ndarray(np.ascontiguousarray(x.host)),
        cuda=SimpleNamespace(
            alloc_pinned_memory=bytearray,
            get_current_stream=Stream,
            Stream=Stream,
            Event=Event,
            Device=lambda number: SimpleNamespace(compute_capability="90"),
            nvrtc=SimpleNamespace(getVersion=lambda: (12, 9)),
            runtime=runtime,
        ),
    )
