"""Direct CUDA driver calls, for which CuPy has no wrapper without side effects."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from dectool.errors import BackendError

LIBRARY = "libcuda.so.1"
_RELAXED = 2


def _load() -> Any:
    """Return the CUDA driver if the process has already loaded it, else ``None``."""
    try:
        return ctypes.CDLL(LIBRARY, os.RTLD_NOLOAD)
    except OSError:
        return None


def device_count() -> int | None:
    """Return the number of visible GPUs; ``None`` if CUDA is not initialized."""
    driver = _load()
    count = ctypes.c_int()
    # A nonzero result is an error, as it is before CUDA is initialized.
    if driver is None or driver.cuDeviceGetCount(ctypes.byref(count)):
        return None
    return count.value


def ignore_captures() -> None:
    """Let this thread query events without invalidating another thread's graph capture."""
    if (driver := _load()) is not None:
        driver.cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_RELAXED)))


@contextmanager
def use_gpu(number: int) -> Iterator[Any]:
    """Make a GPU this thread's current one, and yield the driver; CUDA must be initialized.

    Restoring the previous GPU with ``cudaSetDevice`` would create a context there, which takes
    memory: on GPU 0 in every new thread. The driver's stack also restores the absence of a context.
    """
    driver, context = _retain_context(number)
    check(driver.cuCtxPushCurrent_v2(context), number)
    try:
        yield driver
    finally:
        driver.cuCtxPopCurrent_v2(ctypes.byref(ctypes.c_void_p()))


@cache
def _retain_context(number: int) -> tuple[Any, ctypes.c_void_p]:
    """Return the driver, and the primary context of a GPU, which PyTorch and CuPy use too."""
    driver = _load()
    device = ctypes.c_int()
    context = ctypes.c_void_p()
    check(driver.cuDeviceGet(ctypes.byref(device), number), number)
    check(driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), device), number)
    return driver, context


def check(status: int, number: int) -> None:
    """Raise ``BackendError`` if a call of the driver on a GPU has failed."""
    if status:
        raise BackendError(f"cannot use GPU {number}: the CUDA driver reports error {status}")
