"""Compares the numbers of a spot check on a GPU, which rounds differently for another shape.

The differences stay on the GPU until the next record, so that a checked step does not wait for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool._batched._graph_breaks import Mismatch
from dectool._device_arrays._placement import download_all, is_device_array

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

_DIGITS = 0.6
"""The part of a dtype's digits that must agree; a sum with cancellation loses some."""


class Rounded(NamedTuple):
    """A copy of an array or a number, as a vector."""

    values: Any


@final
class Rounding:
    """Compares values in the 1-norm, to which one sign that rounding has flipped adds little."""

    def __init__(self, device: ArrayDevice) -> None:
        self._device = device
        self._epsilon = float(np.finfo(np.float64).eps)  # of the coarsest dtype so far
        self._findings: list[str] = []
        self._norms: list[Any] = []

    def describe(self, value: Any) -> tuple[Any, Rounded] | None:
        """Return the type and shape of a value, and its copy; ``None`` if it must be exact."""
        kind = value.__class__
        if not (kind in (float, complex, np.ndarray) or issubclass(kind, (np.number, np.bool_))):
            return None
        array = value if is_device_array(value) else np.asarray(value)
        if array.dtype.kind not in "biufc":
            return None
        dtype = array.dtype if array.dtype.kind in "fc" else np.dtype(np.float64)
        self._epsilon = max(self._epsilon, float(np.finfo(dtype).eps))
        copied = array.astype(np.promote_types(dtype, np.float32))
        return (kind, array.shape, array.dtype), Rounded(copied.reshape(-1))

    def compare(self, per_rank: Rounded, batched: Rounded, finding: str) -> None:
        """Start to compare two values of one shape; :meth:`confirm` raises the finding."""
        a, b = per_rank.values, batched.values
        if is_device_array(a) != is_device_array(b):
            a, b = map(self._device.upload, (a, b))
        self._norms += [np.linalg.norm(vector, 1) for vector in (a, b, a - b)]
        self._findings.append(finding)

    def confirm(self) -> None:
        """Raise a :class:`Mismatch` if any values have differed; this waits for the GPU."""
        if not self._findings:
            return
        per_rank, batched, apart = np.reshape(download_all(self._norms), (-1, 3)).T
        agree = apart <= self._epsilon**_DIGITS * batched
        agree |= ~(np.isfinite(per_rank) | np.isfinite(batched))
        if not agree.all():
            raise Mismatch(self._findings[agree.argmin()])
        self._findings.clear()
        self._norms.clear()
