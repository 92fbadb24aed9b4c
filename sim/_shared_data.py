"""Each rank's copies of arrays and tensors, which share their memory until they are written."""

from __future__ import annotations

import copy
import sys
from collections.abc import Hashable, Iterable, Mapping
from typing import Any

import numpy as np

from dectool._utils._optional import is_tensor
from dectool._utils._overlaps import MemoryRange, View, is_strided
from dectool.sim._copy_on_write import Pages

_LARGE = 1 << 14
"""Arrays of at least this many bytes are always copied on write."""
_MOST_COPIED = 1 << 24
"""Smaller ones are too, if their copies on all ranks would take more bytes than this."""


def is_data(value: Any) -> bool:
    """Return whether a value is a tensor, or a plain array without Python objects."""
    if type(value) is np.ndarray:
        return not value.dtype.hasobject
    return is_tensor(value)


def list_data(value: Any) -> list[Any]:
    """Return the arrays and tensors of a module, of a PyTorch dataset or of a sparse matrix."""
    if torch := sys.modules.get("torch"):
        if isinstance(value, torch.nn.Module):
            return [*value.parameters(), *value.buffers()]
        if isinstance(value, (torch.utils.data.DataLoader, torch.utils.data.Subset)):
            return [value.dataset] if is_data(value.dataset) else list_data(value.dataset)
        if isinstance(value, torch.utils.data.ConcatDataset):
            return [data for part in value.datasets for data in list_data(part)]
    data: list[Any] = []
    for attribute in getattr(value, "__dict__", {}).values():
        data += filter(is_data, attribute if type(attribute) in (tuple, list) else [attribute])
    return data


class SharedData:
    """Makes the copies of some arrays and tensors for a number of ranks.

    Args:
        values: The arrays and tensors.
        overlaps: By id, the blocks and views of those that share memory.
        ranks: Number of ranks.
    """

    def __init__(
        self, values: Iterable[Any], overlaps: Mapping[int, tuple[MemoryRange, View]], ranks: int
    ) -> None:
        self._overlaps = overlaps
        # By the id of a value, the key of its contents, which the views of one storage share.
        self._keys: dict[int, Hashable] = {}
        contents: dict[Hashable, Any] = {block: block.memory for block, _ in overlaps.values()}
        for value in values:
            if id(value) not in overlaps and (type(value) is np.ndarray or _can_map(value)):
                key, content = _get_content(value)
                self._keys[id(value)] = key
                contents[key] = content
        copied = ranks * sum(x.nbytes for x in contents.values() if x.nbytes < _LARGE)
        smallest = 1 if copied > _MOST_COPIED else _LARGE
        self._pages = Pages({key: x for key, x in contents.items() if x.nbytes >= smallest}, ranks)

    def copy(self, value: Any, rank: int, memo: dict[Any, Any]) -> Any:
        """Return a rank's copy of an array or tensor; ``memo`` is the rank's, as in deepcopy."""
        if id(value) in self._overlaps:
            return self._copy_view(value, rank, memo)
        key = self._keys.get(id(value))
        if type(value) is np.ndarray:
            return self._pages.copy(key, rank) if key in self._pages else value.copy(order="K")
        if not value.is_leaf:
            return value.detach().clone().requires_grad_()
        if key not in self._pages:
            return copy.deepcopy(value, memo)
        torch = sys.modules["torch"]
        if ("storage", key) not in memo:
            memo["storage", key] = torch.from_numpy(self._pages.copy(key, rank)).untyped_storage()
        offset = 0 if key == id(value) else value.storage_offset()
        tensor = value.new_empty(0).set_(memo["storage", key], offset, value.shape, value.stride())
        if type(value) is torch.nn.Parameter:
            return torch.nn.Parameter(tensor, requires_grad=value.requires_grad)
        return tensor.requires_grad_(value.requires_grad)

    def _copy_view(self, value: Any, rank: int, memo: dict[Any, Any]) -> Any:
        block, view = self._overlaps[id(value)]
        if block not in memo:
            is_mapped = block in self._pages
            memo[block] = MemoryRange(
                self._pages.copy(block, rank) if is_mapped else block.memory.copy()
            )
        if view.kind is np.ndarray:
            return view.create_in(memo[block], {})
        tensor = view.create_in(memo[block], copy.deepcopy(vars(value), memo))
        # As in deepcopy, a parameter starts without a gradient.
        if value.is_leaf and view.kind is sys.modules["torch"].Tensor:
            tensor.grad = copy.deepcopy(value.grad, memo)
        return tensor


def _can_map(tensor: Any) -> bool:
    """Return whether a tensor consists of nothing but its values in host memory."""
    return (
        is_strided(tensor)
        and (type(tensor) is sys.modules["torch"].Tensor or _is_whole(tensor))
        and not tensor.__dict__
        and tensor.is_leaf
        and tensor.grad is None
    )


def _is_whole(tensor: Any) -> bool:
    """Return whether a tensor is copied by itself, and not together with its storage."""
    return bool(tensor.nbytes >= _LARGE and tensor.is_contiguous())


def _get_content(value: Any) -> tuple[Hashable, np.ndarray[Any, Any]]:
    """Return a key and the memory that the copy of an array or tensor needs."""
    if type(value) is np.ndarray:
        return id(value), value
    torch = sys.modules["torch"]
    if _is_whole(value):
        return id(value), value.detach().reshape(-1).view(torch.uint8).numpy()
    storage = value.untyped_storage()
    content = value.new_empty(0, dtype=torch.uint8).set_(storage)
    # After content.numpy(), the caller could not resize this storage.
    return (storage.data_ptr(), storage.nbytes()), np.from_dlpack(content)
