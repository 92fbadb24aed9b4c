"""The values of some rows as columns, from which other groups of rows are copied or joined.

Invariant: a row of a copy behaves as the original does. It has the same types and memory layout,
and it is read-only if a change in place to the original could reach any other value.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._ragged import Ragged
from dectool._batched._rules import share
from dectool._batched._scalars import Scalars, read_numbers
from dectool._batched._values import Batched, are_alike, combine, combine_numbers
from dectool._utils._grouping import group_by
from dectool._utils._types import Array
from dectool.algorithms import State
from dectool.algorithms._algorithm import _state
from dectool.algorithms._states import _like, list_common, map_leaves
from dectool.problems._arrays import IndexArray

_SCALARS = (type(None), bool, int, float, complex, str, bytes, range, np.generic)
_NUMERIC = "biufc"


@final
class Same(NamedTuple):
    """The column of an immutable value that all rows have."""

    value: Any


@final
class Opaque(NamedTuple):
    """A value of all ranks that only the communicator reads, such as a request."""

    value: Any


@final
class RowColumns:
    """A tree of containers with a column for each leaf: an array, a list, or :class:`Same`.

    Attributes:
        rows: The rows, in ascending order.
        structure: Describes the containers.
        kinds: Describes each leaf: the shape and dtype of an array, or else a type.
        columns: The leaves; they are never changed.
        frozen: Whether each must be read-only.
    """

    __slots__ = ("_tree", "columns", "frozen", "kinds", "rows", "structure")

    def __init__(self, value: Any, rows: IndexArray) -> None:
        self.rows = rows
        self.structure: list[object] = []
        self.kinds: list[Hashable] = []
        self.columns: list[Any] = []
        self.frozen: list[bool] = []
        self._tree = self._add(value)

    @property
    def signature(self) -> Hashable:
        """What blocks must share for their join to behave like each of them."""
        first: dict[int, int] = {}  # a checkpoint notes which fields are one array
        aliases = [first.setdefault(id(column), len(first)) for column in self.columns]
        return *self.structure, *self.kinds, *aliases

    def _add(self, value: Any) -> Any:
        """Add the leaves of a value; return its tree: a container with its items, or ``None``."""
        kind = type(value)
        if kind is Batched:
            self._add_rows(value._rows)
        elif kind is np.ndarray and value.flags.writeable:  # each row gets its own
            is_usual = value.ndim and value.flags.c_contiguous and value.dtype.kind in _NUMERIC
            count = len(self.rows)
            if is_usual:
                self._append(share(value, count), (value.shape, value.dtype))
            else:
                self._add_rows([value] * count)
        elif kind is np.ndarray:
            self._append(Same(value), id(value), is_frozen=True)
        elif kind is Opaque:
            self._append(Same(value), id(value.value))
        elif issubclass(kind, _SCALARS):
            is_number = issubclass(kind, (np.number, np.bool_))
            self._append(Same(value), ((), value.dtype) if is_number else kind)
        else:
            return self._add_container(value)
        self.structure.append(None)
        return None

    def _add_container(self, value: Any) -> Any:
        kind = type(value)
        items: Any = value
        keys: Hashable
        if issubclass(kind, State):
            items = value._values.values()
            keys = (*value._values,)
        elif kind is dict and Batched not in map(type, value):
            items = value.values()
            keys = (*value,)
        elif kind in (list, tuple, deque) or (issubclass(kind, tuple) and hasattr(kind, "_fields")):
            keys = len(value), getattr(value, "maxlen", None)
        else:
            raise NotVectorized(f"keeps or sends a {kind.__name__}")
        self.structure.append((kind, keys))
        return value, [*map(self._add, items)]

    def _add_rows(self, rows: Any) -> None:
        if type(rows) is np.ndarray and (rows.ndim == 1 or rows[0].flags.c_contiguous):
            is_frozen = rows.ndim > 1 and not rows.flags.writeable
            self._append(rows, (rows.shape[1:], rows.dtype), is_frozen=is_frozen)
            return
        if type(rows) is Ragged:
            self._append(rows, np.ndarray, is_frozen=not rows.flat.flags.writeable)
            return
        items = rows if type(rows) is Scalars and not rows.are_arrays else list(rows)
        kind = type(items[0])
        if kind is np.ndarray:
            self._append(items, kind, is_frozen=not all(a.flags.writeable for a in items))
        elif issubclass(kind, _SCALARS) or (kind is tuple and all(map(_is_immutable, items))):
            self._append(items, kind)
        else:
            raise NotVectorized(f"keeps or sends a {kind.__name__} for each rank")

    def _append(self, column: Any, kind: Any, *, is_frozen: bool = False) -> None:
        self.columns.append(column)
        self.kinds.append(kind)
        self.frozen.append(is_frozen)

    def protect_aliases(self) -> list[Any]:
        """Freeze the arrays that share memory; return the mutable containers."""
        owners = [_list_owners(column) for column in self.columns]
        listed = [*chain.from_iterable(owners)]
        if len({*listed}) < len(listed):
            counts = Counter(listed)
            for index, column_owners in enumerate(owners):
                self.frozen[index] |= any(counts[owner] > 1 for owner in column_owners)
        return [*_list_mutable(self._tree)] if len(self.structure) > len(owners) + 1 else []

    def count_elements(self) -> int:
        """Return the number of elements in its arrays."""
        return sum(map(_count_elements, self.columns))

    def view(self) -> Any:
        """Return the value of all its rows without a copy, for a reader."""
        known = {id(column): _wrap(column) for column in self.columns}
        return _build(self._tree, (known[id(column)] for column in self.columns))

    def take(self, rows: IndexArray) -> Any:
        """Return a copy of the value of some of its rows."""
        indices = None if len(rows) == len(self.rows) else self._locate(rows)
        if self._tree is None:
            return _copy(self.columns[0], indices, self.frozen[0])
        known: dict[int, Any] = {}
        leaves = []
        for column, is_frozen in zip(self.columns, self.frozen, strict=True):
            if id(column) not in known:
                known[id(column)] = _copy(column, indices, is_frozen)
            leaves.append(known[id(column)])
        return _build(self._tree, iter(leaves))

    def _locate(self, rows: IndexArray) -> IndexArray:
        return rows if self.rows[-1] == len(self.rows) - 1 else self.rows.searchsorted(rows)


def join(blocks: Sequence[RowColumns], every: IndexArray) -> RowColumns:
    """Return blocks of one structure as one; ``every`` has all rows of the run."""
    first = blocks[0]
    if len(blocks) == 1:
        return first
    parts = [block.rows for block in blocks]
    joined = RowColumns.__new__(RowColumns)
    joined._tree = first._tree
    joined.structure = first.structure
    joined.kinds = first.kinds
    joined.frozen = [*map(any, zip(*(block.frozen for block in blocks), strict=True))]
    joined.rows = every
    if sum(map(len, parts)) < len(every):
        joined.rows = np.sort(np.concatenate(parts))
        parts = [*map(joined.rows.searchsorted, parts)]
    joined.columns = []
    known: dict[Hashable, Any] = {}
    for index, columns in enumerate(zip(*(block.columns for block in blocks), strict=True)):
        if (key := (*map(id, columns),)) not in known:
            kinds = {block.kinds[index] for block in blocks}
            known[key] = _join_columns(columns, parts, kinds, len(joined.rows))
        joined.columns.append(known[key])
    return joined


def _join_columns(columns: Sequence[Any], indices: list[Any], kinds: set[Any], size: int) -> Any:
    first = columns[0]
    if type(first) is Same and all(type(c) is Same and _are_same(c, first) for c in columns):
        return first
    kind = kinds.pop()
    if type(kind) is tuple and not kinds:
        whole = np.empty((size, *kind[0]), kind[1])
        for block_indices, column in zip(indices, columns, strict=True):
            whole[block_indices] = column.value if type(column) is Same else column
        return whole
    if kind in (int, float) and not kinds:
        numbers = [read_numbers([c.value] if type(c) is Same else c) for c in columns]
        if all(part is not None for part in numbers):
            return Scalars(_join_columns(numbers, indices, {((), kind)}, size))
    items: list[Any] = []
    for block_indices, column in zip(indices, columns, strict=True):
        items += [column.value] * len(block_indices) if type(column) is Same else list(column)
    return [*map(items.__getitem__, np.concatenate(indices).argsort().tolist())]


def _are_same(first: Same, second: Same) -> bool:
    a = first.value
    b = second.value
    if type(a) is Opaque and type(b) is Opaque:
        return a.value is b.value
    # Unlike ==, the text tells 0.0 from -0.0.
    return a is b or (type(a) is type(b) and isinstance(a, _SCALARS) and repr(a) == repr(b))


def _is_immutable(value: Any) -> bool:
    return all(issubclass(kind, _SCALARS) for kind in {*map(type, value)})


def _list_owners(column: Any) -> set[int]:
    """Return the ids of the objects that own the memory of a column's arrays."""
    if type(column) is Ragged:
        return {id(_find_owner(column.flat))}
    if type(column) is np.ndarray:
        return {id(_find_owner(column))} if column.ndim > 1 else set()
    is_arrays = type(column) is list and type(column[0]) is np.ndarray
    return {id(_find_owner(array)) for array in column} if is_arrays else set()


def _find_owner(array: Any) -> Any:
    while getattr(array, "base", None) is not None:
        array = array.base
    return array


def _list_mutable(tree: Any) -> Iterator[Any]:
    if tree is not None:
        container, items = tree
        if type(container) in (list, dict, deque):
            yield container
        for item in items:
            yield from _list_mutable(item)


def _count_elements(column: Any) -> int:
    if type(column) in (list, Ragged, Scalars):
        return len(column) * getattr(column[0], "size", 1)
    return 0 if type(column) is Same else int(column.size)


def _wrap(column: Any) -> Any:
    if type(column) is Same:
        return column.value
    if type(column) is Scalars:
        return combine_numbers(column.flat)
    is_arrays = type(column) is np.ndarray or type(column[0]) is np.ndarray
    return Batched(column) if is_arrays else combine(column)


def _copy(column: Any, indices: IndexArray | None, is_frozen: bool) -> Any:
    rows: Any
    if type(column) is np.ndarray:
        rows = column.copy() if indices is None else column.take(indices, 0)
    elif type(column) is Same:
        return column.value
    elif type(column) is Scalars:
        return combine_numbers(column.flat if indices is None else column.flat[indices])
    elif type(column) is Ragged:
        rows = (
            Ragged(column.flat.copy(), column.lengths) if indices is None else column.take(indices)
        )
    else:
        items = column if indices is None else [*map(column.__getitem__, indices.tolist())]
        if type(items[0]) is not np.ndarray:
            return combine(items)
        if not (items[0].ndim and items[0].dtype.kind in _NUMERIC and are_alike(items)):
            return Batched([_copy_array(array, is_frozen) for array in items])
        rows = np.array(items)
    if is_frozen:
        (rows.flat if type(rows) is Ragged else rows).flags.writeable = False
    return Batched(rows)


def _copy_array(array: Any, is_frozen: bool) -> Any:
    # Strides decide how NumPy sums and multiplies.
    if not array.flags.forc or array.dtype.hasobject:
        raise NotVectorized("keeps a strided view, or an array of objects")
    copied = array.copy("K")
    if is_frozen:
        copied.flags.writeable = False
    return copied


def _build(tree: Any, leaves: Iterator[Any]) -> Any:
    if tree is None:
        return next(leaves)
    container, items = tree
    built = [next(leaves) if item is None else _build(item, leaves) for item in items]
    if isinstance(container, State):
        return _state(dict(zip(container._values, built, strict=True)), type(container))
    return _like(container, built)


@final
class GroupedState(Mapping[str, Any]):
    """The states of all rows, as one block for each structure; its fields are batched values."""

    def __init__(self, blocks: Sequence[RowColumns], every: IndexArray) -> None:
        by_signature = group_by(blocks, lambda block: block.signature)
        self.blocks = [join(alike, every) for alike in by_signature.values()]
        self._every = every
        self._fields: dict[str, Any] = {}

    @cached_property
    def _states(self) -> list[Any]:
        states = [block.view() for block in self.blocks]
        if not all(isinstance(state, Mapping) and "x" in state for state in states):
            raise NotVectorized("returns no x")
        return states

    def restore(self, is_idle: Array, old: GroupedState) -> GroupedState:
        """Return the state in which the rows of a mask are those of an earlier one."""
        kept = [(block, block.rows[~is_idle[block.rows]]) for block in self.blocks]
        kept += [(block, block.rows[is_idle[block.rows]]) for block in old.blocks]
        blocks = [RowColumns(block.take(rows), rows) for block, rows in kept if len(rows)]
        return GroupedState(blocks, self._every)

    def __iter__(self) -> Iterator[str]:
        return iter(list_common(self._states))

    def __len__(self) -> int:
        return len([*iter(self)])

    def __getitem__(self, name: str) -> Any:
        if len(self.blocks) == 1:
            return self._states[0][name]
        if name not in self._fields:
            self._fields[name] = self._join([state[name] for state in self._states])
        return self._fields[name]

    def _join(self, values: list[Any]) -> Any:
        pairs = [*zip(values, self.blocks, strict=True)]
        parts = [RowColumns(value, block.rows) for value, block in pairs]
        if len({part.signature for part in parts}) == 1:
            return join(parts, self._every).view()
        items: list[Any] = [None] * len(self._every)
        for value, block in pairs:
            for index, row in enumerate(block.rows.tolist()):
                items[row] = select_rows(value, index)
        return Batched(items)


def select_rows(value: Any, index: Any) -> Any:
    """Return one row of a tree of batched values, or for a slice the batched values of its rows."""

    def select(leaf: Any) -> Any:
        if type(leaf) is not Batched:
            return leaf
        rows = leaf._rows
        if type(index) is not slice:
            return rows[index]
        if type(rows) is Scalars:
            return Batched(Scalars(rows.flat[index], are_arrays=rows.are_arrays))
        return Batched(rows[index] if type(rows) in (list, np.ndarray) else list(rows)[index])

    return select(value) if type(value) is Batched else map_leaves(select, value)
