"""What a gathered state does not tell of each rank's own, which a resumed run needs.

Gathering keeps only the fields of all ranks, turns Python's numbers into NumPy's, and copies arrays
that share their memory. A *path* names a value within a state: the name of a field, followed by the
position of an item in each container or dataclass.
"""

from __future__ import annotations

import copy
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any, NamedTuple, final

import numpy as np

from dectool._io._containers import rebuild, take_apart
from dectool._io._value_equality import find_difference
from dectool._utils._grouping import group_by
from dectool.algorithms._states import (
    _SCALARS,
    ByRank,
    _like,
    _parts,
    gather,
    is_flat,
    is_stacked_exactly,
    list_common,
    snapshot,
)

Path = tuple[Any, ...]
_ABSENT = object()
_X = ("x",)


class Layout(NamedTuple):
    """How a rank's state lies in memory.

    Attributes:
        fields: Its names, in order.
        aliases: Pairs of a path and an earlier one that has the same object.
        views: For each array that is a part of another: both paths, and its offset [byte] and
            strides there.
        fortran: The paths of the matrices in Fortran order, which decides how products round.
        copies: The paths of the generators that equal a stream of ``comm.rng``, but are not it.
    """

    fields: tuple[str, ...]
    aliases: tuple[tuple[Path, Path], ...] = ()
    views: tuple[tuple[Path, Path, int, tuple[int, ...]], ...] = ()
    fortran: tuple[Path, ...] = ()
    copies: tuple[Path, ...] = ()


@final
class RankStates(NamedTuple):
    """The differences between the ranks' states and their gathered form.

    Attributes:
        layouts: That of each rank, or one for all; none if only the values are known.
        values: For each path whose gathered value is not exact, the ranks' values.
        fields: For each field that only some ranks have, its values by rank.
    """

    layouts: list[Layout]
    values: dict[Path, list[Any]]
    fields: dict[str, dict[int, Any]]

    @staticmethod
    def find(states: Sequence[Mapping[str, Any]], layouts: Sequence[Layout | None]) -> RankStates:
        """Return what gathering loses of the states of all ranks."""
        common = list_common(states)
        values: dict[Path, list[Any]] = {}
        for name in common:
            values |= dict(_list_inexact([state[name] for state in states], (name,)))
        fields: dict[str, dict[int, Any]] = {}
        for rank, state in enumerate(states):
            for name in state if len(state) > len(common) else ():
                if name not in common:
                    fields.setdefault(name, {})[rank] = snapshot(state[name])
        known = [layout for layout in layouts if layout is not None]
        return RankStates(known[:1] if len({*known}) == 1 else known, values, fields)

    def is_uniform(self, gathered: dict[str, Any]) -> bool:
        """Return whether arrays with a rank axis can hold the states."""
        needs_rank = any(own.views or own.fortran or own.copies for own in self.layouts)
        # An alias may lie inside the ranks' own objects, such as their dataclasses.
        aliased = [path for own in self.layouts for pair in own.aliases for path in pair]
        needs_rank |= any(_read(gathered, path) is _ABSENT for path in aliased)
        return not (self.fields or needs_rank or self.layouts[1:])

    def drop_edited(self, gathered: dict[str, Any]) -> RankStates:
        """Return these without the values that the user has changed in the gathered state."""
        unchanged = {
            path: values
            for path, values in self.values.items()
            if _are_equal(_read(gathered, path), np.array(values) if path == _X else gather(values))
        }
        return self._replace(values=unchanged)

    def correct(self, gathered: dict[str, Any]) -> dict[str, Any]:
        """Return a gathered state with a list of the exact values in place of each inexact one."""
        for path, values in self.values.items():
            gathered = _write(gathered, path, ByRank(snapshot(values)))
        return gathered

    def complete(self, state: dict[str, Any], rank: int) -> dict[str, Any]:
        """Return a rank's state, given its part of the gathered one."""
        for path, values in self.values.items():
            state = _write(state, path, snapshot(values[rank]))
        own = {name: snapshot(held[rank]) for name, held in self.fields.items() if rank in held}
        return own | state

    def get_layout(self, rank: int) -> Layout | None:
        """Return the layout of a rank, if it is known."""
        return self.layouts[rank % len(self.layouts)] if self.layouts else None


def _list_inexact(values: list[Any], path: Path) -> Iterator[tuple[Path, list[Any]]]:
    """Yield the values that do not return from :func:`gather` as they are."""
    first = values[0]
    if all(map(is_stacked_exactly, values)):
        if path == _X and len({value.dtype for value in values}) > 1:  # a history has the widest
            yield path, [*map(snapshot, values)]
    elif all(
        isinstance(value, _SCALARS) or issubclass(type(value), np.ndarray) for value in values
    ):
        whole = gather(values)
        returned = whole if isinstance(whole, (np.ndarray, ByRank)) else [whole] * len(values)
        if not all(map(_is_same, returned, values, strict=False)):
            yield path, [*map(snapshot, values)]
    elif (parts := _parts(first)) is not None and len({*map(type, values)}) == 1:
        keys, items = zip(*map(_parts, values), strict=True)
        if keys.count(parts[0]) < len(keys):
            return
        # The gathered container is the first rank's, with its keys and, for example, its maxlen.
        blanks = [None] * len(parts[0])
        if (
            not isinstance(first, (list, tuple))
            and len({repr(_like(v, blanks)) for v in values}) > 1
        ):
            yield path, [*map(snapshot, values)]
            return
        for position, column in enumerate(zip(*items, strict=True)):
            yield from _list_inexact([*column], (*path, position))


def _is_same(first: Any, second: Any) -> bool:
    if isinstance(second, np.ndarray):
        return find_difference(first, second, "") is None
    # Unlike ==, the text tells 0.0 from -0.0.
    return first is second or (type(first) is type(second) and repr(first) == repr(second))


def find_layout(state: Mapping[str, Any], streams: Sequence[Any] = ()) -> Layout:
    """Return the layout of a rank's state, given its generators of ``comm.rng``."""
    first: dict[Hashable, Path] = {}
    aliases = []
    copies = []
    arrays: dict[Path, Any] = {}
    # A recursive closure would be a cycle, which keeps the arrays until a collection.
    left: list[tuple[Path, Any]] = [((name,), value) for name, value in state.items()][::-1]
    while left:
        path, value = left.pop()
        if isinstance(value, _SCALARS):
            continue
        is_array = type(value) is np.ndarray
        key: Hashable = id(value)
        if is_array:
            key = value.ctypes.data, value.shape, value.strides, value.dtype
        if not isinstance(value, tuple) and first.setdefault(key, path) != path:
            aliases.append((path, first[key]))
        elif is_array:
            arrays[path] = value
        elif type(value) is np.random.Generator:
            copies += [path] if find_stream(value, streams) is not value else []
        elif not is_flat(value):
            left += [((*path, position), item) for position, item in enumerate(_open(value))][::-1]
    fortran = [path for path, array in arrays.items() if array.flags.fnc]
    return Layout((*state,), (*aliases,), (*_list_views(arrays),), (*fortran,), (*copies,))


def find_stream(rng: np.random.Generator, streams: Sequence[Any]) -> Any:
    """Return the stream that is at the position of a generator, or else that generator."""
    position = repr(rng.bit_generator.state)  # some states have arrays, which == cannot compare
    return next((stream for stream in streams if repr(stream.bit_generator.state) == position), rng)


def _list_views(arrays: dict[Path, Any]) -> Iterator[tuple[Path, Path, int, tuple[int, ...]]]:
    """Yield the entries of ``Layout.views``."""
    owners = {
        path: id(array if array.base is None else array.base) for path, array in arrays.items()
    }
    for paths in group_by(arrays, owners.get).values():
        wholes: dict[Path, tuple[int, int]] = {}
        for path in (
            sorted(paths, key=lambda path: _rank_as_whole(arrays[path])) if paths[1:] else ()
        ):
            array = arrays[path]
            low, high = np.lib.array_utils.byte_bounds(array)
            for whole, (start, end) in wholes.items():
                if start <= low < high <= end:
                    yield path, whole, array.ctypes.data - start, array.strides
                    break
            else:
                if array.flags.forc:
                    wholes[path] = low, high


def _rank_as_whole(array: Any) -> tuple[bool, int]:
    return not array.flags.forc, -array.nbytes  # a broadcast view counts more bytes than its base


def apply_layout(state: dict[str, Any], layout: Layout, saved: dict[str, Any]) -> dict[str, Any]:
    """Return a restored state in its layout, except where the user has edited the saved values.

    Args:
        state: The values as the step gets them, such as batched ones.
        layout: Where they were.
        saved: The same values as plain arrays.
    """
    state = {name: state[name] for name in (*layout.fields, *state) if name in state}
    for path in layout.fortran:
        if type(array := _read(state, path)) is np.ndarray:
            state = _write(state, path, np.asfortranarray(array))
    for path in layout.copies:
        if type(rng := _read(state, path)) is np.random.Generator:
            state = _write(state, path, copy.deepcopy(rng))
    for path, other, offset, strides in layout.views:
        array = _read(state, path)
        with suppress(AttributeError, TypeError, ValueError):  # an edit has changed a shape
            memory = _read(state, other).ravel("K")
            view = np.ndarray(array.shape, array.dtype, memory, offset, strides)
            state = _write(state, path, view if _are_equal(view, array) else array)
    for path, other in layout.aliases:
        if _are_equal(_read(saved, path), _read(saved, other)):
            state = _write(state, path, _read(state, other))
    return state


def _read(state: dict[str, Any], path: Path) -> Any:
    """Return the value at a path, or ``_ABSENT``."""
    value = state.get(path[0], _ABSENT)
    for position in path[1:]:
        items = _open(value)
        value = items[position] if position < len(items) else _ABSENT
    return value


def _open(value: Any) -> list[Any]:
    """Return the items of a container, or the attributes of a dataclass."""
    if is_dataclass(type(value)) and (typed := take_apart(value)) and typed.kind == "dataclass":
        return [*typed.content.values()]
    return (_parts(value) or ([], []))[1]


def _write(state: dict[str, Any], path: Path, new: Any) -> dict[str, Any]:
    """Return a state with another value at a path; it has copies of the containers on the way."""
    return state | {path[0]: _replace_item(state[path[0]], path[1:], new)}


def _replace_item(value: Any, positions: Path, new: Any) -> Any:
    if not positions:
        return new
    items = _open(value)
    items[positions[0]] = _replace_item(items[positions[0]], positions[1:], new)
    if (parts := take_apart(value)) is not None and parts.kind == "dataclass":
        return rebuild(parts.kind, parts.about, dict(zip(parts.content, items, strict=True)), value)
    return _like(value, items)


def _are_equal(first: Any, second: Any) -> bool:
    """Return whether two values are present, and have the same numbers."""
    if first is _ABSENT or second is _ABSENT:
        return False
    if type(first) is np.ndarray and type(second) is np.ndarray:
        return first.shape == second.shape and first.tobytes() == second.tobytes()
    parts = _parts(first), _parts(second)
    if parts[0] is not None and parts[1] is not None:
        return parts[0][0] == parts[1][0] and all(
            map(_are_equal, parts[0][1], parts[1][1], strict=False)
        )
    if isinstance(first, _SCALARS):
        return _is_same(first, second)
    return type(first) is type(second)
