"""The optional C extension.

It is built for Python's stable interface, so one wheel serves every version. A free-threaded Python
lacks that interface: there it is built for the version, and importing it enables the global
interpreter lock, as the extension does not declare that it can do without.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

import numpy as np

Array = np.ndarray[Any, Any]
"""A NumPy array of any dtype and shape."""

native: Any = None
"""The extension; ``None`` if it was not built, or on a big-endian machine."""

with suppress(ImportError):
    from dectool._kernels import _native

    if sys.byteorder == "little" and hasattr(_native, "levels"):
        native = _native

KINDS = {"float64": 0, "float32": 1, "float16": 2, "bfloat16": 3}
"""Number of each dtype that the extension supports."""


def contiguous(array: Array) -> Array:
    """Return the array, or a copy if it is not contiguous and in native byte order."""
    return np.ascontiguousarray(array, array.dtype.newbyteorder("="))


def real_kind(x: Array) -> int:
    """Return the extension's number for float64 or float32.

    Raises:
        TypeError: The array has another dtype.
    """
    kind = KINDS.get(x.dtype.type.__name__, 2)  # dtype.name takes longer than a small kernel
    if kind > 1:
        raise TypeError(f"the kernels support float32 and float64, not {x.dtype.name}")
    return kind


def threads(numbers: int) -> int:
    """Return the number of threads that the kernels use for an array of this size.

    At most ``OMP_NUM_THREADS``, and 1 if the extension was built without OpenMP. Results do not
    depend on it.

    Example:
        >>> threads(100)
        1
    """
    return 1 if native is None else int(native.threads(numbers))
