"""Finds, maps and samples the tensors in nested containers.

PyTorch's ``pytree`` is private, and takes a dataclass or an unregistered subclass of ``dict`` for a
leaf. This module imports PyTorch: import it lazily from modules that work without.
"""

from __future__ import annotations

import copy
import dataclasses
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from typing import Any

import torch


def find_leaves(value: object, depth: int = -1) -> Iterator[object]:
    """Yield the contents of nested lists, tuples and mappings, down to a depth or to any."""
    if isinstance(value, torch.Tensor) or not (depth and isinstance(value, (list, tuple, Mapping))):
        yield value
    else:
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from find_leaves(item, depth - 1)


def find_tensors(value: object) -> list[torch.Tensor]:
    """Return the tensors in nested lists, tuples and mappings.

    Example:
        >>> find_tensors([1, {"x": (torch.ones(1), "text")}])
        [tensor([1.])]
    """
    return [leaf for leaf in find_leaves(value) if isinstance(leaf, torch.Tensor)]


def map_tensors(function: Callable[[torch.Tensor], object], value: Any) -> Any:
    """Return a copy of nested containers with ``function`` applied to each tensor."""
    if isinstance(value, torch.Tensor):
        return function(value)
    if isinstance(value, Mapping):
        mapping = copy.copy(value) if isinstance(value, MutableMapping) else {}
        for key, item in value.items():
            mapping[key] = map_tensors(function, item)
        return mapping
    if isinstance(value, (list, tuple)):
        items = [map_tensors(function, item) for item in value]
        return getattr(value, "_make", type(value))(items)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = copy.copy(value)
        for field in dataclasses.fields(value):
            item = map_tensors(function, getattr(value, field.name))
            object.__setattr__(value, field.name, item)
    return value


def hash_sample(tensors: Iterable[torch.Tensor], count: int, *, aligned: bool = False) -> str:
    """Return a hash of evenly spaced elements, about ``count`` of each tensor that has data.

    Args:
        tensors: Plain, dense tensors.
        count: The size of each sample.
        aligned: Whether the stride is the size divided by ``count``, as in the hashes that
            checkpoints store. By default it is one more: with sizes that are powers of two, an
            aligned stride can read only a constant column, such as each sequence's first token.
    """
    digest = hashlib.sha256()
    for x in tensors:
        if not x.is_meta:
            stride = max(1, x.numel() // count) if aligned else 1 + x.numel() // count
            digest.update(repr(x.detach().flatten()[::stride].tolist()).encode())
    return digest.hexdigest()
