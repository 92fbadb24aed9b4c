"""Conversion between array dtypes, the compute dtype, and payload bytes."""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool._kernels import (
    TILE as TILE,
    bfloat16_to_float32,
    float16_to_float32,
    float32_to_bfloat16,
    float32_to_float16,
    tiles as tiles,
)
from dectool._utils._types import Array
from dectool.errors import ArgumentTypeError

ITEMSIZE = {"float16": 2, "bfloat16": 2, "float32": 4, "float64": 8}
"""Supported dtypes, and their element sizes [byte]."""

LARGEST = {"float16": 65504.0, "bfloat16": (2.0 - 2.0**-7) * 2.0**127}
"""Largest finite value of each half-precision dtype."""


def check_dtype(dtype: str) -> None:
    """Raise unless the dtype can be compressed.

    Raises:
        ArgumentTypeError: Anything but float16, bfloat16, float32 and float64.
    """
    if dtype in ITEMSIZE:
        return
    if dtype.startswith("complex"):
        fix = "compress x.real and x.imag, or the view of x as reals, x.view(float)"
    else:
        fix = "cast x first, for example x.astype('float32') or x.float()"
    raise ArgumentTypeError(
        f"compress: x has dtype {dtype}, but the supported dtypes are {', '.join(ITEMSIZE)}; {fix}"
    )


def working(dtype: str) -> np.dtype[Any]:
    """Return the compute dtype: float64 for float64, float32 for smaller ones."""
    return np.dtype("<f8" if dtype == "float64" else "<f4")


def widen(buffer: Array, dtype: str) -> Array:
    """Convert a buffer exactly to the compute dtype."""
    if dtype == "bfloat16":
        return bfloat16_to_float32(buffer)
    if dtype == "float16":
        return float16_to_float32(buffer)
    return buffer.astype(working(dtype), copy=False)


def narrow(values: Array, dtype: str) -> Array:
    """Convert back from :func:`widen`, rounding to nearest, ties to even; overflow is infinity."""
    if dtype == "bfloat16":
        return float32_to_bfloat16(values)
    if dtype == "float16":
        return float32_to_float16(values)
    if values.dtype == dtype:
        return values
    with np.errstate(over="ignore"):
        return values.astype(np.dtype(dtype), copy=False)


def saturate(values: Array, dtype: str) -> Array:
    """Clip finite values to the range of ``dtype``; infinity is preserved.

    Example:
        >>> saturate(np.array([7e4, np.inf], np.float32), "float16")
        array([65504.,    inf], dtype=float32)
    """
    if dtype not in LARGEST:
        return values
    most = values.dtype.type(LARGEST[dtype])
    return np.where(np.isinf(values), values, np.clip(values, -most, most))


def to_bytes(values: Array, dtype: str) -> Array:
    """Return values of shape (..., k) as little-endian bytes, each in ``dtype``."""
    return raw(narrow(values, dtype))


def from_bytes(data: Array, dtype: str) -> Array:
    """Decode :func:`to_bytes` to the compute dtype."""
    stored = np.dtype("<u2") if dtype == "bfloat16" else np.dtype(dtype).newbyteorder("<")
    return widen(unraw(data, stored), dtype)


def raw(values: Array) -> Array:
    """Return an array of shape (..., k) as little-endian bytes of shape (..., k·itemsize)."""
    ordered = np.ascontiguousarray(values, values.dtype.newbyteorder("<"))
    if not ordered.size:
        return np.empty((*values.shape[:-1], values.shape[-1] * values.itemsize), np.uint8)
    return ordered.view(np.uint8)


def unraw(data: Array, dtype: np.dtype[Any]) -> Array:
    """Decode :func:`raw`."""
    if not data.size:
        return np.empty((*data.shape[:-1], data.shape[-1] // dtype.itemsize), dtype)
    return np.ascontiguousarray(data).view(dtype)
