"""Samples and batches of any structure: their copies, sizes and labels."""

from __future__ import annotations

import copy
import dataclasses
import pickle
import sys
from collections import UserDict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

IGNORED = -100
"""The label that PyTorch's losses ignore."""
LABEL_KEYS = ("labels", "label", "targets", "target", "y")

_MOST_PINNED = 1 << 28
"""Size of a tensor above which its upload blocks, since PyTorch keeps pinned memory [byte]."""
_ATOMS = frozenset({int, float, bool, str, bytes, type(None)})


def copy_batch(batch: Any, device: torch.device | None = None) -> Any:
    """Return a copy that the user's code may change in place, optionally on another device."""
    if type(batch) in _ATOMS:
        return batch
    if isinstance(batch, torch.Tensor):
        is_there = device in (None, batch.device)
        return batch.detach().clone() if is_there else upload(batch.detach(), device)
    if isinstance(batch, dict | UserDict):
        mapping = copy.copy(batch)
        for key, item in batch.items():
            mapping[key] = copy_batch(item, device)
        return mapping
    if isinstance(batch, Mapping):
        return {key: copy_batch(item, device) for key, item in batch.items()}
    if hasattr(batch, "to"):  # a packed sequence or a graph knows which of its parts move
        made = copy.deepcopy(batch)
        return made if device is None else made.to(device)
    if isinstance(batch, list | tuple):
        items = [copy_batch(item, device) for item in batch]
        return type(batch)(*items) if hasattr(batch, "_fields") else type(batch)(items)
    if _is_record(batch):
        made = copy.copy(batch)
        vars(made).update(copy_batch(vars(batch), device))
        return made
    return copy.deepcopy(batch)


def upload(tensor: torch.Tensor, device: Any) -> torch.Tensor:
    """Return a tensor on a device, without waiting for the work that a GPU has queued."""
    is_upload = tensor.is_cpu and device.type == "cuda" and tensor.layout is torch.strided
    if not is_upload or tensor.is_nested or tensor.nbytes > _MOST_PINNED:
        return tensor.to(device)
    with torch.cuda.device(device):  # pinning creates a context on the current GPU
        pinned = torch.empty_like(tensor, pin_memory=True)
    return pinned.copy_(tensor).to(device, non_blocking=True)


def is_pair(batch: Any) -> bool:
    """Return whether a batch has two items, the inputs and the targets."""
    return isinstance(batch, list | tuple) and len(batch) == 2


def find_labels(batch: Any) -> torch.Tensor | None:
    """Return the first result of :func:`list_labels`, if there is one."""
    return next(iter(list_labels(batch)), None)


def list_labels(batch: Any) -> list[torch.Tensor]:
    """Return the class labels by their name, or else the integer tensors from the last on."""
    for key in LABEL_KEYS:
        item: Any = batch.get(key) if isinstance(batch, Mapping) else getattr(batch, key, None)
        if _is_integers(item):
            return [item.long()]
    targets = batch[:0:-1] if isinstance(batch, list | tuple) else ()
    return [item.long() for item in targets if _is_integers(item)]


def _is_integers(item: Any) -> bool:
    return isinstance(item, torch.Tensor) and item.dim() > 0 and not item.is_floating_point()


def count_samples(batch: Any) -> int:
    """Return the likely number of samples in a batch: the least length of its tensors."""
    tensors = (leaf for leaf in _list_leaves(batch) if isinstance(leaf, torch.Tensor))
    return max(1, min((tensor.size(0) for tensor in tensors if tensor.dim()), default=1))


def count_bytes(samples: Any) -> int:
    """Return the approximate size of some samples [byte]."""
    return sum(map(_measure_leaf, _list_leaves(samples)))


def are_equal(first: Any, second: Any) -> bool:
    """Return whether the arrays, numbers and strings of two batches are equal."""
    left = [*_list_leaves(first)]
    right = [*_list_leaves(second)]
    return len(left) == len(right) and all(map(_are_equal_leaves, left, right, strict=True))


def sketch_batch(batch: Any) -> np.ndarray[Any, Any]:
    """Return the mean of each tensor in a batch, as a float32 array."""
    tensors = [leaf for leaf in _list_leaves(batch) if isinstance(leaf, torch.Tensor)]
    return np.array([float(tensor.double().mean()) for tensor in tensors], np.float32)


def _is_record(value: Any) -> bool:
    is_plain = dataclasses.is_dataclass(value) or isinstance(value, SimpleNamespace)
    return is_plain and hasattr(value, "__dict__")


def _list_leaves(value: Any) -> Iterator[Any]:
    if _is_record(value):
        value = vars(value)
    if isinstance(value, Mapping):
        value = [*value.values()]
    if isinstance(value, list | tuple):
        for item in value:
            yield from _list_leaves(item)
    elif isinstance(value, torch.Tensor):
        yield value.to_dense()
    else:
        yield np.asarray(value) if hasattr(value, "__array_interface__") else value


def _measure_leaf(leaf: Any) -> int:
    if isinstance(leaf, torch.Tensor | np.ndarray):
        return leaf.nbytes
    if type(leaf) not in _ATOMS:
        with suppress(Exception):  # not every object can be pickled
            return len(pickle.dumps(leaf))
    return sys.getsizeof(leaf)


def _are_equal_leaves(first: Any, second: Any) -> bool:
    if type(first) is not type(second):
        return False
    if isinstance(first, torch.Tensor):
        is_alike = first.shape == second.shape
        return is_alike and bool(((first == second) | (first.isnan() & second.isnan())).all())
    if isinstance(first, np.ndarray | float):
        return np.array_equal(first, second, equal_nan=np.asarray(first).dtype.kind == "f")
    return type(first) not in _ATOMS or bool(first == second)
