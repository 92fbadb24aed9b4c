"""Specifications of arrays that do not exist yet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._device_arrays._placement import is_device_array
from dectool.communicator.arrays._arrays import BFLOAT16, Buffer, Leaf, open_resident
from dectool.communicator.arrays._devices import ON_DEVICE
from dectool.errors import ArgumentError, ContractError


@final
@dataclass(frozen=True)
class Spec:
    """Shape, dtype and library of an array that does not exist yet.

    Args:
        shape: Shape, including leading axes if there are any.
        dtype: Name of a NumPy dtype, or "bfloat16".
        origin: "numpy", "torch", or "meta" for tensors without data.

    Raises:
        ArgumentError: ``origin`` or ``dtype`` is unknown.

    Example:
        >>> from dectool import fusion
        >>> [view.shape for view in fusion.Buckets([fusion.Spec((2, 3)), fusion.Spec((4,))]).views]
        [(2, 3), (4,)]
    """

    shape: tuple[int, ...]
    dtype: str = "float32"
    origin: str = "numpy"

    def __post_init__(self) -> None:
        """Check dtype and origin."""
        if self.origin.removesuffix(ON_DEVICE) not in ("numpy", "array", "torch", "meta"):
            raise ArgumentError(f"Spec: origin={self.origin!r} must be 'numpy', 'torch' or 'meta'")
        try:
            np.dtype("uint16" if self.dtype == BFLOAT16 else self.dtype)
        except TypeError:
            raise ArgumentError(
                f"Spec: dtype={self.dtype!r} is not a dtype; expected a name such as 'float32'"
            ) from None


def open_spec(x: Any, lead: int) -> tuple[Buffer | None, Leaf, tuple[int, ...]]:
    """Return the buffer of an array (``None`` for a :class:`Spec`), its leaf and leading axes.

    Raises:
        ArgumentTypeError: ``x`` is neither an array nor a :class:`Spec`.
        ContractError: ``x`` has fewer than ``lead`` axes.
    """
    if isinstance(x, Spec):
        if len(x.shape) < lead:
            raise ContractError(f"{x} has fewer than the {lead} required leading axes")
        return None, Leaf(x.origin, x.dtype, tuple(x.shape[lead:])), tuple(x.shape[:lead])
    if is_device_array(x):  # operations write to buckets, which a host mirror would not notice
        x = np.array(x)
    buffer, leaf = open_resident(x, lead)
    if leaf.origin in ("generic", "scalar"):
        leaf = leaf._replace(origin="numpy")
    return buffer, leaf, buffer.shape[:-1]
