"""Proves, by a round trip in memory, that a file gives a rank's state back as it is."""

from __future__ import annotations

import json
from collections.abc import Hashable, Mapping
from typing import Any, NamedTuple, final

import numpy as np

from dectool._device_arrays._placement import map_arrays
from dectool._io._containers import SUPPORTED
from dectool._io._value_equality import find_difference
from dectool.algorithms._rank_states import Layout, apply_layout
from dectool.algorithms._states import _IMMUTABLE, decode, encode, snapshot, walk
from dectool.errors import ArgumentTypeError, DataError

_FIX = (
    f"keep only {SUPPORTED} in the state, define their classes at the top level of a module, and "
    "copy arrays that overlap in part"
)


class Verdict(NamedTuple):
    """What a round trip loses of a state.

    Attributes:
        loss: The field that a file does not give back, and the fix; empty if there is none.
        is_in_copy: Whether the copy in a history differs too.
    """

    loss: str = ""
    is_in_copy: bool = False


@final
class Proof:
    """Judges the states of a run; it repeats a round trip only if the types have changed.

    Args:
        saves: Whether the run writes checkpoints.
    """

    def __init__(self, *, saves: bool) -> None:
        # Most runs are never saved, so they skip a state of only lists, dicts and plain arrays.
        self._proven: set[Hashable] = set() if saves else {frozenset()}

    def judge(self, state: Mapping[str, Any], layout: Layout | None, rank: int = 0) -> Verdict:
        """Return what a resume loses of a state; without a layout, shared parts do not count."""
        live = dict(state)
        types = _list_types(live)
        key = (rank, types) if types else types
        if key in self._proven:
            return Verdict()
        if layout is None:
            live = snapshot(map_arrays(lambda array: None, live))  # they may be on a device
        # A large state is copied only if that can make a difference.
        copied = snapshot(live) if types else live
        try:
            stored = {name: _store_and_load(name, value) for name, value in copied.items()}
        except ArgumentTypeError as error:
            return Verdict(str(error))
        if difference := _compare(live, stored, layout):
            return Verdict(f"{difference}; {_FIX}", bool(_compare(live, copied, layout)))
        self._proven.add(key)
        return Verdict()


def _list_types(state: dict[str, Any]) -> frozenset[Hashable]:
    """Return the types in each field, apart from the basic ones, and the fields that share any."""
    types: set[tuple[object, ...]] = set()
    owners: dict[int, str] = {}
    for name, value in state.items():
        for item in () if type(value) in _IMMUTABLE else walk(value):
            kind = type(item)
            if kind is np.ndarray:
                if item.dtype.kind not in "biufc":
                    types.add((name, item.dtype.type, item.dtype.hasobject))
                item = item if item.base is None else item.base
            elif kind not in (list, tuple, dict):
                types.add((name, item if isinstance(item, type) else kind))
            if id(item) in owners and kind is not tuple:
                types.add((name, kind, owners[id(item)]))
            owners.setdefault(id(item), name)
    return frozenset(types)


def _store_and_load(name: str, value: Any) -> Any:
    """Return a field as a file gives it back.

    Raises:
        ArgumentTypeError: It cannot be stored or loaded.
    """
    arrays: dict[str, Any] = {}
    try:
        head = json.loads(json.dumps(encode(value, name, arrays)))
        return decode(head, {key: _reread(array) for key, array in arrays.items()})
    except (DataError, RecursionError, ValueError) as error:
        raise ArgumentTypeError(f"the state's {name!r} cannot be saved: {error}; {_FIX}") from None


def _reread(array: Any) -> Any:
    """Return an array with the type and the dtype that a ``.npy`` file has for it."""
    dtype = np.lib.format.descr_to_dtype(np.lib.format.dtype_to_descr(array.dtype))
    return np.asarray(array) if dtype == array.dtype else np.asarray(array).view(dtype)


def _compare(live: dict[str, Any], restored: dict[str, Any], layout: Layout | None) -> str | None:
    placed = restored if layout is None else apply_layout(restored, layout, restored)
    return find_difference(live, placed, "state")
