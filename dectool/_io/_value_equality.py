"""Compares a live value with the one that a checkpoint restores, whatever their types."""

from __future__ import annotations

import copyreg
import sys
from collections.abc import Callable, Iterator
from pathlib import PurePath
from typing import Any

import numpy as np

from dectool._utils._origin import is_builtin

_ATOMS = (type(None), bool, int, float, complex, str, bytes)


def find_difference(
    live: Any, restored: Any, name: str, *, skips: Callable[[Any], bool] | None = None
) -> str | None:
    """Describe the first difference between two values; return ``None`` if there is none.

    It compares exact types, attributes, values, which mutable parts are one object, and which
    arrays share memory. It ignores the order of a set and the device of a tensor.

    Args:
        live: The value that is to be saved.
        restored: The value that decoding has returned.
        name: How the description names ``live``, such as ``"state"``.
        skips: Returns whether a part of ``live`` needs no comparison.

    Example:
        >>> find_difference({"k": [True]}, {"k": [1]}, "state")
        "state['k'][0] has the type bool, but would be restored as int"
    """
    seen: tuple[dict[int, Any], dict[int, Any]] = {}, {}
    arrays = []
    pending = [(name, live, restored)]
    while pending:
        path, old, new = pending.pop()
        if skips is not None and skips(old):
            continue
        if _get_type(old) is not _get_type(new):
            kinds = type(old).__qualname__, type(new).__qualname__
            return f"{path} has the type {kinds[0]}, but would be restored as {kinds[1]}"
        if type(old) is np.ndarray:
            arrays.append((path, old, new))
        elif not isinstance(old, (*_ATOMS, tuple, frozenset, np.generic, np.dtype, PurePath)):
            # The entries keep temporary parts alive, so that no id is used twice.
            entry = path, old, new
            first = seen[0].setdefault(id(old), entry), seen[1].setdefault(id(new), entry)
            if first[0] is not first[1]:
                other = first[first[0] is entry][0]
                return f"whether {path} and {other} are one object would not be restored"
            if first[0] is not entry:
                continue
        if old is new:
            continue
        (value, parts), (new_value, new_parts) = _split(old), _split(new)
        if value != new_value or len(parts) != len(new_parts):
            return f"{path} would be restored with another value"
        pairs = zip(parts, new_parts, strict=True)
        pending += [(path + step, part, other) for (step, part), (_, other) in pairs][::-1]
    paths, olds, news = zip(*arrays, strict=True) if arrays else ((), (), ())
    for one, two, *_ in sorted(_list_overlaps(olds) ^ _list_overlaps(news)):
        return f"whether {paths[one]} and {paths[two]} share memory would not be restored"
    return None


def _get_type(value: Any) -> type:
    """Return the exact type; dectool's own subclasses of ``Generator`` only stand in for it."""
    is_stand_in = issubclass(type(value), np.random.Generator) and is_builtin(type(value))
    return np.random.Generator if is_stand_in else type(value)


def _split(value: Any) -> tuple[Any, list[tuple[str, Any]]]:
    """Return what ``==`` can compare of a value, and its parts, each with the end of its path."""
    kind = type(value)
    if kind in _ATOMS:
        return repr(value) if kind in (float, complex) else value, []  # for NaN and -0.0
    if kind is np.ndarray or isinstance(value, np.generic):
        if value.dtype.hasobject:
            return (value.dtype, value.shape), [("", value.tolist())]
        return (value.dtype, value.shape, value.tobytes()), []
    if isinstance(value, PurePath):  # it remembers the pieces from which it was joined
        return str(value), []
    if kind in (list, tuple):
        return None, [(f"[{index}]", item) for index, item in enumerate(value)]
    if kind is dict:
        return None, [("", [*value]), *((f"[{key!r}]", item) for key, item in value.items())]
    if kind in (set, frozenset):
        return None, [("", sorted(value, key=repr))]
    if isinstance(value, np.random.BitGenerator):  # its seed matters only for `spawn`
        return getattr(value.seed_seq, "n_children_spawned", 0), [("", value.state)]
    attributes = getattr(value, "__dict__", {})
    # Type arguments of a generic class are only annotations.
    parts = [
        (f".{key}", item) for key, item in sorted(attributes.items()) if key != "__orig_class__"
    ]
    if (torch := sys.modules.get("torch")) and isinstance(value, torch.Tensor):
        data = value.detach().cpu().to_dense().resolve_conj().flatten().contiguous()
        digits = data.view(torch.uint8).numpy().tobytes() if data.numel() else b""
        return (value.dtype, value.shape, value.requires_grad, digits), parts
    try:
        # This is how `copy` learns the content of any object; nothing is pickled.
        reduce = copyreg.dispatch_table.get(kind)
        reduced = value.__reduce_ex__(4) if reduce is None else reduce(value)
    except TypeError:  # a class, a function or a handle, which equals only itself
        return id(value), []
    if isinstance(reduced, str):
        return reduced, []
    content = [[*part] if isinstance(part, Iterator) else part for part in reduced[1:]]
    others = [
        part
        for part in content
        if not (attributes and type(part) is dict and [*part] == [*attributes])
    ]
    return None, parts + [("", part) for part in others]


def _list_overlaps(arrays: Any) -> set[tuple[int, int, int]]:
    """Return the positions of each two arrays that share memory, and their distance [byte]."""
    overlaps = set()
    reaching: list[tuple[int, int, int]] = []
    bounds = [(*np.lib.array_utils.byte_bounds(array), i) for i, array in enumerate(arrays)]
    for low, high, index in sorted(bounds):
        reaching = [other for other in reaching if other[1] > low]
        for start, _, other in reaching:
            if np.shares_memory(arrays[other], arrays[index]):
                overlaps.add((other, index, low - start))
        reaching.append((low, high, index))
    return overlaps
