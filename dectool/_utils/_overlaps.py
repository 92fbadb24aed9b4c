"""Arrays and tensors that share memory, and copies of them that still do."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from types import SimpleNamespace
from typing import Any, NamedTuple, final

import numpy as np
from numpy.lib.array_utils import byte_bounds

from dectool._utils._optional import is_tensor
from dectool._utils._types import Array, Bytes


@final
@dataclass(eq=False)
class MemoryRange:
    """The memory in which some overlapping arrays and tensors lie."""

    memory: Bytes

    @cached_property
    def storage(self) -> Any:
        """The same memory for PyTorch."""
        import torch

        return torch.from_numpy(self.memory).untyped_storage()


class View(NamedTuple):
    """An array or tensor without its values; offset and strides are in bytes."""

    kind: type
    dtype: Any
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    is_writable: bool
    requires_grad: bool

    def create_in(self, block: MemoryRange, attributes: dict[str, Any]) -> Any:
        """Return the array or tensor in a copy of its block; only a tensor has attributes."""
        if self.kind is np.ndarray:
            array = np.ndarray(self.shape, self.dtype, block.memory, self.offset, self.strides)
            array.flags.writeable &= self.is_writable
            return array
        torch = sys.modules["torch"]
        offset, *strides = (step // self.dtype.itemsize for step in (self.offset, *self.strides))
        tensor = torch.empty(0, dtype=self.dtype, device="cpu")
        tensor.set_(block.storage, offset, self.shape, strides)
        if self.kind is torch.nn.Parameter:
            tensor = torch.nn.Parameter(tensor, requires_grad=False)
        vars(tensor).update(attributes)
        return tensor.requires_grad_(self.requires_grad)


class _Extent(NamedTuple):
    """The addresses between which a value lies, and an array with its layout there."""

    start: int
    stop: int
    layout: Array
    value: Any


def is_strided(value: Any) -> bool:
    """Return whether a value is a plain array or tensor whose items are bytes in host memory."""
    if type(value) is np.ndarray:
        return not value.dtype.hasobject
    torch: Any = sys.modules.get("torch")
    return (
        is_tensor(value)
        and type(value) in (torch.Tensor, torch.nn.Parameter)
        and value.is_cpu
        and value.layout is torch.strided
        and not (value.is_quantized or value.is_nested or value.is_conj() or value.is_neg())
        and value.untyped_storage().nbytes() > 0  # sharding frees the storage of a live tensor
    )


def find_overlaps(values: Iterable[Any]) -> dict[int, tuple[MemoryRange, View]]:
    """Locate, by id, those values in which a write to another would show, and these others.

    The blocks are views of the values' memory, and valid while the values live.

    Example:
        >>> x = np.zeros(6)
        >>> len(find_overlaps([x[::2], x[1::2]])), len(find_overlaps([x[:3], x[2:], x.copy()]))
        (0, 2)
    """
    unique = {id(value): value for value in values if is_strided(value) and value.nbytes}
    overlaps = {}
    for group in _group_by_address(unique.values()):
        if (
            len(group) > 1
            and any(extent.layout.flags.writeable for extent in group)
            and _overlap(group)
        ):
            start = group[0].start
            start -= start % max(extent.layout.dtype.alignment for extent in group)
            size = max(extent.stop for extent in group) - start
            block = MemoryRange(_view_address(start, (size,), None, "u1"))
            for _, _, layout, value in group:
                view = View(
                    type(value),
                    value.dtype,
                    layout.ctypes.data - start,
                    layout.shape,
                    layout.strides,
                    layout.flags.writeable,
                    getattr(value, "requires_grad", False),
                )
                overlaps[id(value)] = block, view
    return overlaps


def _group_by_address(values: Iterable[Any]) -> list[list[_Extent]]:
    """Group values whose ranges of addresses intersect."""
    groups: list[list[_Extent]] = []
    stop = 0
    for extent in sorted(map(_locate, values), key=lambda extent: extent.start):
        if extent.start >= stop:
            groups.append([])
        groups[-1].append(extent)
        stop = max(stop, extent.stop)
    return groups


def _locate(value: Any) -> _Extent:
    layout = value
    if type(value) is not np.ndarray:
        size = value.itemsize
        strides = tuple(size * step for step in value.stride())
        code = "c16" if size == 16 else f"u{size}"
        layout = _view_address(value.data_ptr(), tuple(value.shape), strides, code)
    return _Extent(*byte_bounds(layout), layout, value)


def _overlap(group: list[_Extent]) -> bool:
    """Return whether two values have a byte in common; the columns of a table have none."""
    start = group[0].start
    size = max(extent.stop for extent in group) - start
    if sum(extent.layout.nbytes for extent in group) > size:
        return True
    # Marking the used memory takes linear time; comparing all pairs of shards would not.
    steps = [
        (extent.start - start, extent.layout.itemsize, *extent.layout.strides) for extent in group
    ]
    unit = math.gcd(*(step for some in steps for step in some))
    used = np.zeros(size // unit, bool)
    for _, _, layout, _ in group:
        shape = (*layout.shape, layout.itemsize // unit)
        strides = [step // unit for step in (*layout.strides, unit)]
        marks = np.ndarray(shape, bool, used, (layout.ctypes.data - start) // unit, strides)
        if marks.any():
            return True
        marks[...] = True
    return False


def _view_address(
    address: int, shape: tuple[int, ...], strides: tuple[int, ...] | None, code: str
) -> Array:
    interface = {
        "data": (address, False),
        "shape": shape,
        "strides": strides,
        "typestr": np.dtype(code).str,
        "version": 3,
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface))
