"""Direct CUDA driver calls, for which CuPy has no wrapper that leaves CUDA uninitialized."""

from __future__ import annotations

import ctypes
import os
from typing import Any

LIBRARY = "libcuda.so.1"
_RELAXED = 2


def _load() -> Any:
    try:
        return ctypes.CDLL(LIBRARY, os.RTLD_NOLOAD)
    except OSError:
        return None


def device_count() -> int | None:
    """Return the number of visible GPUs; ``None`` if CUDA is not initialized."""
    driver, count = _load(), ctypes.c_int()
    if driver is None or driver.cuDeviceGetCount(ctypes.byref(count)):
        return None
    return count.value


def ignore_captures() -> None:
    """Let this thread query events without invalidating another thread's graph capture."""
    if (driver := _load()) is not None:
        driver.cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_RELAXED)))
