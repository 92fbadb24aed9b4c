"""Values in an algorithm's state: copied, gathered from the ranks, split again, and stored.

Gathered, arrays get a leading rank axis, containers with the same structure on all ranks keep it,
and scalars on which all ranks agree appear once. Anything else, such as one row per neighbor on an
irregular graph, becomes a :class:`ByRank`.
"""

from __future__ import annotations

import copy
import gc
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from numbers import Number
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, final

import numpy as np

from dectool._io._containers import SUPPORTED, rebuild, take_apart
from dectool._io._json import from_json
from dectool._utils._warnings import Advice
from dectool.algorithms._algorithm import State, _state
from dectool.communicator import Communicator, Window
from dectool.communicator._request import BaseRequest
from dectool.errors import ArgumentTypeError

_SCALARS = (type(None), bool, int, float, complex, str, bytes, np.generic)
_IMMUTABLE = frozenset({*_SCALARS, np.float32, np.float64, np.int32, np.int64, np.bool_})
_OPAQUE = (*_SCALARS, type, ModuleType, FunctionType, BuiltinFunctionType, Window, Communicator)


@final
class ByRank(list[Any]):
    """A list with one value per rank, for values whose shape or structure differs between ranks."""


WIDENED = "has turned float32 iterates into float64"


def describe_widening(name: str, start: Any, x: Any) -> str:
    """Return the warning for iterates of dtype ``x`` that began with ``start``, if one is due."""
    if start != "float32" or x != "float64":
        return ""
    return Advice(
        f"{name} {WIDENED}, which doubles their memory and traffic. "
        "A NumPy scalar or a float64 array in the step does that; write float(np.sqrt(t)) for a "
        "scalar, and np.zeros_like(x) or array.astype(x.dtype) for an array"
    )


def _parts(value: Any) -> tuple[list[Any], list[Any]] | None:
    """Return the keys and items of a container, or ``None`` for any other value."""
    if type(value) is State:  # the methods of Mapping are slow
        value = value._values
    if isinstance(value, (dict, State)):
        return list(value), list(value.values())
    if type(value) in (list, deque) or isinstance(value, tuple):
        return list(range(len(value))), list(value)
    return None


def _like(container: Any, items: Sequence[Any]) -> Any:
    """Return a container of the same type and keys, with other items."""
    if isinstance(container, State):
        return _state(dict(zip(container, items, strict=True)), type(container))
    if isinstance(container, dict):
        made = copy.copy(container)  # keeps the factory of a defaultdict
        for key, item in zip(container, items, strict=True):
            made[key] = item
        return made
    if isinstance(container, deque):
        return deque(items, container.maxlen)
    return type(container)(*items) if hasattr(container, "_fields") else type(container)(items)


def map_leaves(function: Callable[[Any], Any], value: Any) -> Any:
    """Return nested containers with a function applied to everything that is not a container."""
    parts = None if type(value) is np.ndarray else _parts(value)
    if parts is None:
        return function(value)
    return _like(value, [map_leaves(function, item) for item in parts[1]])


def list_leaves(value: Any) -> list[Any]:
    """Return the leaves of a value, in the order in which :func:`map_leaves` visits them."""
    leaves: list[Any] = []
    map_leaves(leaves.append, value)
    return leaves


def is_plain(value: Any) -> bool:
    """Return whether a value is an array or a scalar."""
    return type(value) is np.ndarray or isinstance(value, _SCALARS)


def is_flat(value: Any) -> bool:
    """Return whether a container has only scalars, or only tuples of them, as a long log does."""
    if type(value) not in (list, tuple, deque, set, dict):
        return False
    items = value.values() if type(value) is dict else value
    kinds = set(map(type, items))
    return _IMMUTABLE.issuperset(map(type, chain(*items)) if kinds == {tuple} else kinds)


def walk(value: Any) -> Iterator[Any]:
    """Yield what a deep copy of any object would reach, once for each reference to it.

    It omits the usual scalars, and does not enter a communicator.
    """
    seen = set()
    pending = [value]
    while pending:
        item = pending.pop()
        yield item
        is_opaque = hasattr(type(item), "__deepcopy__") or isinstance(item, _OPAQUE)
        if not (is_opaque or id(item) in seen):
            seen.add(id(item))
            pending += [part for part in gc.get_referents(item) if type(part) not in _IMMUTABLE]


def find_groups(value: Any) -> list[Communicator]:
    """Return the communicators that a deep copy of any object would reach."""
    return [item for item in walk(value) if isinstance(item, Communicator)]


def snapshot(value: Any) -> Any:
    """Return a copy that later changes in place do not affect.

    It shares windows, requests and groups.
    """
    if type(value) is np.ndarray and not value.dtype.hasobject:
        return value.copy("K")
    if isinstance(value, _SCALARS) or type(value) is Window:
        return value
    if type(value) is State:
        items = value._values.items()
        return _state({k: one if type(one) in _IMMUTABLE else snapshot(one) for k, one in items})
    if is_flat(value):
        return copy.copy(value)
    parts = _parts(value)
    if parts is None:
        return copy.deepcopy(value, {id(group): group for group in find_groups(value)})
    return _like(value, [*map(snapshot, parts[1])])


def gather(values: Sequence[Any], alive: Any = None) -> Any:
    """Return the values of all ranks as one.

    Args:
        values: One value for each rank that is alive.
        alive: Mask (n,) of those ranks, if some are lost; their rows are NaN, or 0 for integers.

    Example:
        >>> gather([{"k": 3, "m": np.ones(1)}, {"k": 3, "m": np.zeros(1)}])["m"].shape
        (2, 1)
        >>> [len(rows) for rows in gather([np.ones((1, 5)), np.ones((2, 5))])]
        [1, 2]
    """
    first = values[0]
    rows: Any = None
    if all(isinstance(value, np.ndarray) for value in values):
        if all(value.shape == first.shape and value.dtype == first.dtype for value in values):
            is_plain_vector = first.ndim == 1 and first.dtype == float
            is_plain_vector &= {*map(type, values)} == {np.ndarray}
            rows = np.array(values) if is_plain_vector else np.stack(values)  # 3 times as fast
    elif all(isinstance(value, _SCALARS) for value in values):
        if all(value == first for value in values):
            return first
        if all(isinstance(value, (Number, np.bool_)) for value in values):
            rows = np.array(values)
    elif all(isinstance(value, BaseRequest) for value in values):
        return first  # a history has only its name
    elif all(type(value) is type(first) for value in values):
        parts: list[Any] = [_parts(value) for value in values]
        if parts[0] is not None and all(keys == parts[0][0] for keys, _ in parts):
            columns = zip(*(items for _, items in parts), strict=True)
            return _like(first, [gather(column, alive) for column in columns])
    if rows is None:
        rows = ByRank(values)
    return rows if alive is None else _insert_lost(rows, alive)


def _insert_lost(rows: Any, alive: Any) -> Any:
    """Return the entries of the ranks in a mask, with a blank one for each other rank."""
    if type(rows) is ByRank:
        left = iter(rows)
        return ByRank(next(left) if is_alive else None for is_alive in alive)
    nothing = np.nan if rows.dtype.kind in "fc" else 0
    whole = np.full((len(alive), *rows.shape[1:]), nothing, rows.dtype)
    whole[alive] = rows
    return whole


def expand(gathered: Any, size: int, alive: Any = None) -> Any:
    """Return a gathered value in which each scalar has one entry per rank, as if they differed.

    Example:
        >>> expand({"k": 3, "phase": "warm"}, 3, np.array([True, False, True]))
        {'k': array([3, 0, 3]), 'phase': ['warm', None, 'warm']}
    """
    count = size if alive is None else alive.sum()

    def repeat(leaf: Any) -> Any:
        if not is_plain(leaf) or getattr(leaf, "ndim", 0) > 0:
            return leaf
        is_number = isinstance(leaf, (Number, np.bool_, np.ndarray))
        rows = np.full(count, leaf) if is_number else ByRank([leaf] * count)
        return rows if alive is None else _insert_lost(rows, alive)

    return map_leaves(repeat, gathered)


def is_stacked_exactly(value: Any) -> bool:
    """Return whether a value is an array that equals its row in a stack of such arrays."""
    return type(value) is np.ndarray and value.ndim > 0 and value.dtype.isnative


def list_common(states: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the fields that all ranks have, which are those of a history and of a metric."""
    return [name for name in states[0] if all(name in state for state in states)]


def select(gathered: Any, rank: Any) -> Any:
    """Return a copy of one rank's part of a gathered value."""

    def part(leaf: Any) -> Any:
        return snapshot(leaf[rank] if isinstance(leaf, (np.ndarray, ByRank)) else leaf)

    return map_leaves(part, gathered)


def encode(value: Any, name: str, arrays: dict[str, Any]) -> Any:
    """Return a value for ``json.dumps``; its arrays are added to ``arrays``, under ``name/...``.

    Raises:
        ArgumentTypeError: The value cannot be stored without pickle.
    """
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        key = f"nested/{len(arrays)}"
        arrays[key] = value
        return {"kind": "array", "key": key}
    if type(value) is np.ndarray and value.ndim == 1 and {*map(type, value)} == {int}:
        return {"kind": "integers", "items": [encode(item, name, arrays) for item in value]}
    kind = type(value).__name__
    if (parts := take_apart(value)) is not None:
        return {"kind": "typed", "items": [encode(part, name, arrays) for part in parts]}
    if isinstance(value, _SCALARS):
        return {"kind": "plain", "value": value}
    if type(value) in (dict, list, ByRank) or isinstance(value, tuple):
        items = value.items() if isinstance(value, dict) else value
        kind = "tuple" if isinstance(value, tuple) else kind
        return {"kind": kind, "items": [encode(item, name, arrays) for item in items]}
    raise ArgumentTypeError(
        f"the state's {name!r} holds a {kind}, which cannot be saved without pickle; keep it as "
        f"{SUPPORTED}"
    )


def decode(stored: dict[str, Any], arrays: dict[str, Any]) -> Any:
    """Invert :func:`encode`, also that of a history of format 2."""
    kind = stored["kind"]
    if kind == "plain" and "value" in stored:
        return from_json(stored["value"], complex)
    if "key" in stored:
        return arrays[stored["key"]][()] if kind == "scalar" else arrays[stored["key"]]
    if "state" in stored:  # format 2
        return rebuild("generator", None, decode(stored["state"], arrays))
    items = [decode(item, arrays) for item in stored["items"]]
    if stored.get("fields"):  # format 2
        return rebuild("namedtuple", (__name__, kind, stored["fields"]), items)
    match kind:
        case "typed":
            return rebuild(*items)
        case "list":
            return items
        case "ByRank":
            return ByRank(items)
        case "integers":  # of more than 64 bits
            return np.array(items, object)
        case "dict":
            return dict(items)
        case "State":  # format 2, as are the next two
            return State(**dict(items))
        case "OrderedDict" | "Counter":
            return rebuild(kind, None, dict(items))
        case "deque" | "set" | "frozenset":
            return rebuild(kind, stored["maxlen"], items)
    return tuple(items)
