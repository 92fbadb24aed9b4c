"""Checks in memory that a value will be restored as it is, and keeps its shared parts shared.

Invariant: the positions of :func:`list_aliases` are a stored format.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from dectool._io._containers import SUPPORTED, map_items
from dectool._io._value_equality import find_difference
from dectool.communicator.arrays._buckets import Buckets
from dectool.errors import ArgumentTypeError
from dectool.optim._checkpoint._storage import NAMESPACES, flatten, unflatten

_IMMUTABLE = (type(None), int, float, complex, str, bytes, tuple, frozenset, np.generic)

_WHOLE = (np.ndarray, np.random.Generator, set, frozenset)
"""The types whose parts get no positions; those of a set have no fixed order."""


def _map_parts(function: Callable[[object], object], value: Any) -> Any:
    """Do :func:`map_items`, also for the attributes of a namespace."""
    if type(value) in NAMESPACES.values():
        return type(value)(**map_items(function, vars(value)))
    return map_items(function, value)


def list_aliases(value: object) -> dict[int, int]:
    """Map the position of each repetition of a mutable part to that of its first occurrence.

    Positions count the parts depth-first.

    Example:
        >>> list_aliases({"a": (items := [0.5]), "b": items})
        {3: 1}
    """
    aliases = {}
    # The entries keep temporary parts alive, so that no id is used twice.
    seen: dict[int, tuple[int, object]] = {}
    positions = itertools.count()

    def visit(part: object) -> object:
        position = next(positions)
        first, _ = seen.setdefault(id(part), (position, part))
        if first != position and not isinstance(part, _IMMUTABLE):
            aliases[position] = first
        elif not isinstance(part, _WHOLE):
            _map_parts(visit, part)
        return part

    visit(value)
    return aliases


def restore_aliases(value: Any, aliases: Mapping[int, int] | None) -> Any:
    """Return a copy's containers with the shared parts that :func:`list_aliases` has found."""
    parts: dict[int, object] = {}
    positions = itertools.count()

    def visit(part: object) -> object:
        position = next(positions)
        if aliases and position in aliases:
            return parts[aliases[position]]
        parts[position] = part if isinstance(part, _WHOLE) else _map_parts(visit, part)
        return parts[position]

    return visit(value) if aliases else value


def read_back(value: object, name: str, *, lenient: bool = False) -> Any:
    """Return a value as a checkpoint file gives it back, without copying its tensors.

    Raises:
        ArgumentTypeError: It contains a type that cannot be stored, unless ``lenient``.
    """
    structure, tensors = flatten({name: value}, lenient=lenient)
    stored = unflatten(json.loads(json.dumps(structure)), tensors)[name]
    return restore_aliases(stored, list_aliases(value))


def is_data(value: object) -> bool:
    """Return whether only the numbers in a value matter, which a checkpoint always keeps."""
    return isinstance(value, (torch.Tensor, torch.Size, np.random.Generator))


def is_constant(value: object) -> bool:
    """Like :func:`is_data`, for a value that the restored one replaces, so not if it is trained."""
    is_trained = isinstance(value, torch.Tensor) and value.requires_grad and value.is_leaf
    return isinstance(value, Buckets) or (is_data(value) and not is_trained)


def check_restored(
    live: object, restored: object, name: str, skips: Callable[[object], bool]
) -> None:
    """Raise an ``ArgumentTypeError`` if two values differ in a part that ``skips`` rejects."""
    if difference := find_difference(live, restored, name, skips=skips):
        raise ArgumentTypeError(
            f"cannot save a checkpoint, since {difference}; keep this value as tensors without "
            f"requires_grad or {SUPPORTED}, and copy arrays that are views of others"
        )
