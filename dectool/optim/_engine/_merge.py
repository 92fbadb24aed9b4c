"""Completes a decoded value with what only the live one has: devices, classes and functions."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable
from typing import Any

import torch

from dectool._io._containers import rebuild, take_apart
from dectool.optim._checkpoint._storage import Opaque
from dectool.optim._engine._fsdp import shard_like


def merge(own: Any, received: Any, *, keeps_keys: bool = True) -> Any:
    """Return a received or loaded value, completed with what only the live value has.

    Serialization loses devices, sharding and subclasses, and leaves an ``Opaque`` placeholder for
    an object that it cannot store. These are taken from the same position in ``own``, recursively.

    Args:
        own: The live value, which is not modified.
        received: The decoded value.
        keeps_keys: Whether a dict keeps the entries that only ``own`` has.
    """
    # By id, so that a part which occurs twice stays one object. The entries keep the parts alive.
    results: dict[int, tuple[Any, Any]] = {}

    def merge_once(mine: Any, part: Any) -> Any:
        if id(part) not in results:
            results[id(part)] = part, _merge(mine, part, merge_once, keeps_keys=keeps_keys)
        return results[id(part)][1]

    return merge_once(own, received)


def _merge(own: Any, received: Any, inner: Callable[[Any, Any], Any], *, keeps_keys: bool) -> Any:
    """Do :func:`merge` for the outermost container; ``inner`` merges its parts."""
    if isinstance(received, Opaque):
        return own
    if isinstance(received, torch.Tensor):
        has_device = isinstance(own, torch.Tensor) and not own.is_meta
        return shard_like(received.to(own.device), own) if has_device else received
    if isinstance(received, dict):
        own_entries = own if isinstance(own, dict) else {}
        # The live class may be a subclass, or have a factory, that a file cannot name.
        merged = copy.copy(own if isinstance(own, type(received)) else received)
        merged.clear()
        for key, value in received.items():
            merged[key] = inner(own_entries.get(key), value)
        for key in own_entries if keeps_keys else ():
            merged.setdefault(key, own_entries[key])
        return merged
    # Other containers, such as dataclasses and deques, are merged by content and rebuilt.
    if (parts := take_apart(received)) is not None:
        if not isinstance(parts.content, (list, dict)):
            return received
        if isinstance(received, (set, frozenset)):  # their items have no counterpart in own
            return own if any(isinstance(item, Opaque) for item in received) else received
        own_parts = take_apart(own)
        own_content = own if own_parts is None else own_parts.content
        content = inner(own_content, parts.content)
        return rebuild(parts.kind, parts.about, content, own)
    if isinstance(received, (list, tuple)):
        # The received sequence decides the length; extra items have no live counterpart.
        padded = itertools.chain(
            own if isinstance(own, (list, tuple)) else (), itertools.repeat(None)
        )
        pairs = zip(padded, received, strict=False)
        return type(received)(inner(mine, item) for mine, item in pairs)
    return received
