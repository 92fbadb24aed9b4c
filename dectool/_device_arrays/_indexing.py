"""NumPy's indexing on tensors, where it differs from PyTorch's."""

from __future__ import annotations

import math
import operator
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from dectool._device_arrays._placement import as_array, is_device_array

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

Index = tuple[Any, ...]


def is_basic(index: Index) -> bool:
    """Return whether an index selects a view: it has no array, sequence or boolean."""
    return all(_is_structural(item) or _is_integer(item) for item in index)


def _is_structural(item: Any) -> bool:
    return item is None or item is ... or type(item) is slice


def _is_integer(item: Any) -> bool:
    return type(item) is int or isinstance(item, np.integer)


def select_view(
    tensor: torch.Tensor, flipped: tuple[int, ...], index: Index
) -> tuple[torch.Tensor, tuple[int, ...]]:
    """Apply a basic index to a tensor whose ``flipped`` axes count from the end.

    Tensors have no negative strides, so the result also consists of a view and its flipped axes.
    """
    if not flipped and all(type(item) is not slice or item.step is None for item in index):
        return tensor[index], ()
    forward: list[Any] = []
    is_reversed: list[bool] = []
    axis = 0
    for item in _expand_ellipsis(index, tensor.ndim):
        if item is None:
            forward.append(None)
            is_reversed.append(False)
            continue
        positions: Any = range(tensor.shape[axis])[:: -1 if axis in flipped else 1][item]
        axis += 1
        if isinstance(positions, range):
            is_reversed.append(positions.step < 0)
            rising = positions[::-1] if positions.step < 0 else positions
            positions = slice(rising[0], rising[-1] + 1, rising.step) if rising else slice(0)
        forward.append(positions)
    return tensor[tuple(forward)], tuple(axis for axis, flag in enumerate(is_reversed) if flag)


def _count_axes(item: Any) -> int:
    """Return the number of axes that an item of an index consumes."""
    if item is None or item is ...:
        return 0
    return int(item.ndim) if getattr(item, "dtype", None) == np.bool_ else 1


def _expand_ellipsis(index: Index, ndim: int) -> Index:
    rest = (slice(None),) * (ndim - sum(map(_count_axes, index)))
    at = next((k for k, item in enumerate(index) if item is ...), len(index))
    return (*index[:at], *rest, *index[at + 1 :])


def convert_index(device: ArrayDevice, index: Index, shape: tuple[int, ...]) -> Index:
    """Return an advanced index with tensors on the device.

    Raises:
        IndexError: An index on the host is invalid, which on a GPU would end the process.
    """
    items = tuple(item if _is_structural(item) else as_array(item) for item in index)
    if not any(getattr(item, "ndim", 0) for item in items):
        raise NotImplementedError("an index without axes")
    converted: list[Any] = []
    axis = 0
    for item in _expand_ellipsis(items, len(shape)):
        if _is_structural(item):
            converted.append(item)
        elif item.dtype == np.bool_ and item.shape == shape[axis : axis + max(1, item.ndim)]:
            # The positions of a mask on the host need no wait for the device.
            converted += map(device.tensor, [item] if is_device_array(item) else item.nonzero())
        elif item.dtype.kind in "iu" and (is_device_array(item) or _is_within(item, shape[axis])):
            # NumPy treats an integer beside an array as an array, which changes the order of axes.
            converted.append(device.tensor(item, np.int64).reshape(item.shape or 1))
        else:
            raise IndexError(f"invalid index for axis {axis}")
        axis += _count_axes(item)
    return tuple(converted)


def _is_within(positions: Any, size: int) -> bool:
    return not positions.size or bool(-size <= positions.min() and positions.max() < size)


def assign_items(target: torch.Tensor, index: Index, values: torch.Tensor) -> None:
    """Do ``target[index] = values`` for a result of :func:`convert_index`."""
    arrays = [item for item in index if isinstance(item, torch.Tensor)]
    if len(index) == 1 and index[0].dtype == torch.bool and values.ndim == 0:
        target.copy_(torch.where(index[0], values, target))  # needs no wait for the mask
    elif values.numel() > 1 and any(a.dtype != torch.bool and a.numel() > 1 for a in arrays):
        target[index] = _keep_last(target, index, values)
    else:
        target[index] = values


def _keep_last(target: torch.Tensor, index: Index, values: torch.Tensor) -> torch.Tensor:
    """Give a repeated position its last value throughout, since a GPU writes in any order."""
    offsets = []
    for axis, size in enumerate(target.shape):
        later = target.shape[axis + 1 :]
        along = torch.arange(size, device=target.device) * math.prod(later)
        offsets.append(along.view(-1, *[1] * len(later)).expand(target.shape)[index])
    positions: torch.Tensor = sum(offsets[1:], offsets[0])
    ordered, order = positions.flatten().sort(stable=True)
    last = order[torch.searchsorted(ordered, positions.contiguous(), right=True) - 1]
    return values.expand(positions.shape).flatten()[last]


def read_integers(index: Index) -> Index:
    """Return a basic index with Python integers; reading one from the device waits for it."""
    return tuple(item if _is_structural(item) else operator.index(item) for item in index)
