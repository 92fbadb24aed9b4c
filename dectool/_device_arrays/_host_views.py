"""NumPy views of device memory, for code that runs only on the host.

``np.asarray(x)`` and many results of NumPy share the memory of x, so a plain copy would lose writes
in both directions. Such a view belongs to a *mirror*: a host copy of the tensor's whole storage.

Invariant: while a storage has a mirror, the mirror holds its current values. It is uploaded before
each use on the device, and downloaded after each write there. It ends with its last view.
"""

from __future__ import annotations

import weakref
from typing import Any, final

import numpy as np
import torch

from dectool._device_arrays._dtypes import NUMPY_DTYPES, TORCH_DTYPES
from dectool._utils._types import Array

_MOST_PINNED = 8 << 20
"""Size [byte] above which an upload blocks instead, because PyTorch never frees pinned memory."""


@final
class _Mirror:
    """The bytes of a storage on the host."""

    def __init__(self, values: Array) -> None:
        self.values = values
        self._lent: list[weakref.ref[Array]] = []

    def lend(self) -> Array:
        """Return the bytes, as the base of further views."""
        # Without the memoryview, NumPy would make `values` the base of those views.
        base = np.frombuffer(self.values.data, np.uint8)
        self._lent = [view for view in self._lent if view() is not None]
        self._lent.append(weakref.ref(base))
        return base

    @property
    def has_views(self) -> bool:
        """Whether anything on the host can still read or write the bytes."""
        return any(view() is not None for view in self._lent)


_mirrors: weakref.WeakKeyDictionary[Any, _Mirror] = weakref.WeakKeyDictionary()


def view_on_host(tensor: torch.Tensor) -> Array:
    """Return a NumPy array that behaves as if it shared the memory of a tensor."""
    dtype = NUMPY_DTYPES[tensor.dtype]
    if not tensor.numel():
        return np.empty(tensor.shape, dtype)
    storage = tensor.untyped_storage()
    if storage not in _mirrors:
        _mirrors[storage] = _Mirror(copy_to_host(_storage_bytes(tensor)))
    offset = int(tensor.storage_offset()) * dtype.itemsize
    strides = [stride * dtype.itemsize for stride in tensor.stride()]
    return np.ndarray(tensor.shape, dtype, _mirrors[storage].lend(), offset, strides)


def update_device(tensor: torch.Tensor) -> None:
    """Apply the host's writes to a tensor; call this before each use."""
    if _mirrors and (mirror := _mirrors.get(tensor.untyped_storage())) is not None:
        _storage_bytes(tensor).copy_(torch.from_numpy(mirror.values))
        if not mirror.has_views:
            del _mirrors[tensor.untyped_storage()]


def update_host(tensor: torch.Tensor) -> None:
    """Show a write to a tensor in its views on the host."""
    if _mirrors and (mirror := _mirrors.get(tensor.untyped_storage())) is not None:
        torch.from_numpy(mirror.values).copy_(_storage_bytes(tensor))


def _storage_bytes(tensor: torch.Tensor) -> torch.Tensor:
    count = tensor.untyped_storage().nbytes() // tensor.element_size()
    return tensor.as_strided((count,), (1,), 0).view(torch.uint8)


def copy_to_host(tensor: torch.Tensor) -> Array:
    """Return a new NumPy array; this waits for the device."""
    return tensor.to("cpu", copy=True).numpy()


def copy_to_device(array: Array, place: torch.device) -> torch.Tensor:
    """Return a new contiguous tensor; this waits for the device only if the array is large."""
    dtype = TORCH_DTYPES[array.dtype]
    if place.type != "cuda":
        return torch.from_numpy(np.array(array, NUMPY_DTYPES[dtype], order="C")).to(place)
    if array.nbytes > _MOST_PINNED:  # such as a shard, which the host should not hold twice
        return torch.from_numpy(np.require(array, NUMPY_DTYPES[dtype], ["C", "W"])).to(place)
    with torch.cuda.device(place):  # pinning creates a context on the current GPU
        pinned = torch.empty(array.shape, dtype=dtype, device="cpu", pin_memory=True)
    pinned.numpy()[...] = array
    return pinned.to(place, non_blocking=True)
