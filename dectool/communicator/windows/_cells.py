"""Storage of a window: cells that are read and written as a whole.

A window has one cell for the rank's value and one slot for each in-neighbor. :func:`apply` performs
the operation of another rank on them, whoever calls it: the simulator at a message's arrival, the
writer itself in shared memory, or a thread at the target between hosts.

A slot has one writer, so the sum that ``collect`` takes does not depend on the order of arrivals.
``add`` changes the value itself: without it a pairwise average could not be atomic, as a get does
not see what waits in slots. Mutexes are taken in ascending order of ranks, and writers hold one
cell at a time, so nothing can deadlock.
"""

from __future__ import annotations

import abc
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Literal, NamedTuple, final

import numpy as np

from dectool.communicator.arrays._devices import is_on_device
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Message,
    Phantom,
    add_scaled,
    average,
    own as copied,
    scale,
)
from dectool.communicator.operations._lost_messages import Missing
from dectool.communicator.operations._types import Pending

Kind = Literal["put", "accumulate", "add"]
"""Write a slot, add to a slot, or add to the target's own value."""


_NOBODY_ELSE = nullcontext()

_PART, _PART_ON_DEVICE = 1 << 18, 1 << 24
"""Number of elements that are processed at a time."""

_TERMS_READ_FIRST = 3
"""Number of terms that :func:`dectool._kernels.weighted_sum` reads before it writes."""


class Cell:
    """One value of a window: the rank's own, or the slot of an in-neighbor.

    Attributes:
        buffers: Flat arrays.
        weight: Weight of push-sum, or the number of the mean that a shard belongs to.
        version: Number of writes.
        received: Number of remote operations on it, including lost ones.
        time: Time at which the last written value was sent [s].
    """

    has_adds = False
    """Whether any rank has applied a :meth:`Window.add` to it."""

    def __init__(self, buffers: tuple[Buffer, ...], weight: float) -> None:
        self.buffers = buffers
        self.weight = weight
        self.version = 0
        self.received = 0
        self.time = 0.0

    def exclusive(self) -> AbstractContextManager[None]:
        """Return a lock on reading and writing the cell; never held while waiting.

        No lock is needed here, where ranks take turns.
        """
        return _NOBODY_ELSE

    def fill(self, into: np.ndarray[Any, Any], source: np.ndarray[Any, Any]) -> None:
        """Copy an array into one of the buffers."""
        into[...] = source


@final
class _Locks:
    """Holds several cells during a block; an ``ExitStack`` would take longer than a small sum."""

    __slots__ = ("_cells", "_held")

    def __init__(self, cells: Sequence[Cell]) -> None:
        self._cells = cells
        self._held: list[AbstractContextManager[None]] = []

    def __enter__(self) -> None:
        try:
            for cell in self._cells:
                lock = cell.exclusive()
                lock.__enter__()
                self._held.append(lock)
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise

    def __exit__(self, *error: Any) -> None:
        try:
            while self._held:
                self._held.pop().__exit__(*error)
        finally:
            if self._held:  # one has failed to unlock, and the others still must
                self.__exit__(*error)


def exclusive(cells: Sequence[Cell]) -> AbstractContextManager[None]:
    """Return a lock on several cells, taken in the order given."""
    return _NOBODY_ELSE if type(cells[0]) is Cell else _Locks(cells)


class Remote(NamedTuple):
    """A remote operation of one rank on a window cell of another.

    Attributes:
        kind: Kind of the operation.
        factor: Factor on the value.
        weight: Weight that push-sum sends along: the sender's, scaled; or the number of a mean.
        time: Time of sending [s].
    """

    kind: Kind
    factor: float
    weight: float
    time: float


class Snapshot(NamedTuple):
    """The content of a cell at one moment."""

    buffers: Sequence[Buffer]
    time: float
    weight: float = 0.0


def split(*buffers: Any) -> Sequence[Sequence[Any]]:
    """Return matching parts of buffers, so that a temporary array need not have their size."""
    first = buffers[0]
    if type(first) is Phantom or type(buffers[-1]) is Phantom:
        return ()
    if 0 < first.size <= _PART:
        return (buffers,)
    size = _PART_ON_DEVICE if is_on_device(first) else _PART
    starts = range(0, first.size, size)
    return [[buffer[start : start + size] for buffer in buffers] for start in starts]


def write(cell: Cell, buffers: Sequence[Buffer], factor: float, dtypes: Sequence[str]) -> None:
    """Set a cell to ``factor`` times the buffers; the caller must hold its lock."""
    for k, into in enumerate(cell.buffers):
        buffer = buffers[k]
        if factor != 1.0:
            for target, part in split(into, buffer):
                cell.fill(target, scale(part, factor, dtypes[k]))
        elif not isinstance(into, Phantom) and not isinstance(buffer, Phantom):
            cell.fill(into, buffer)


def copy(into: Sequence[Any], buffers: Sequence[Buffer]) -> None:
    """Copy buffers to others that belong to no cell."""
    for k, target in enumerate(into):
        if not isinstance(target, Phantom):
            target[...] = buffers[k]


def increase(
    into: Sequence[Buffer], buffers: Sequence[Buffer], factor: float, dtypes: Sequence[str]
) -> None:
    """Add ``factor`` times the buffers to others; the caller must hold the lock of their cell."""
    for k, dtype in enumerate(dtypes):
        for total, part in split(into[k], buffers[k]):
            add_scaled(total, part, factor, dtype)


def sum_into(
    into: Any, weights: Sequence[float], rows: Sequence[Any], dtype: str, place: int | None
) -> None:
    """Write a weighted sum to a buffer, which is the term at ``place`` unless that is ``None``."""
    may_overwrite = place is None or place < _TERMS_READ_FIRST
    total = average(weights, rows, dtype, into if may_overwrite else None)
    if total is not into:
        into[...] = total


def apply(
    own: Cell, slot: Cell, remote: Remote, buffers: Sequence[Buffer], dtypes: Sequence[str]
) -> None:
    """Perform a remote operation atomically.

    Args:
        own: The target's own value.
        slot: The target's slot of the sender.
        remote: The operation.
        buffers: The value sent.
        dtypes: Dtypes of the buffers.
    """
    cell = own if remote.kind == "add" else slot
    with cell.exclusive():
        if remote.kind == "put":
            write(cell, buffers, remote.factor, dtypes)
            cell.weight = remote.weight
        else:
            increase(cell.buffers, buffers, remote.factor, dtypes)
            cell.weight += remote.weight
        cell.version += 1
        cell.time = remote.time
        if cell is slot:
            slot.received += 1
            return
        cell.has_adds = True
    # Taken after the other lock is released: nobody holds two cells at once.
    with slot.exclusive():
        slot.received += 1


def look(cell: Cell) -> Snapshot:
    """Return a copy of a cell."""
    with cell.exclusive():
        return Snapshot(copied(cell.buffers), cell.time, cell.weight)


def has_mean(own: Cell, slots: dict[int, Cell], number: int) -> bool:
    """Return whether a part has had all shards of mean ``number``; see `_sharded_mean.py`."""
    # High ranks tend to write last, so this order ends the search early.
    return own.weight >= number or all(slot.weight >= number for slot in reversed(slots.values()))


def update_mean(own: Cell, slots: dict[int, Cell], number: int, dtypes: Sequence[str]) -> bool:
    """Make ``own`` hold mean ``number`` of the slots, or a later one; return whether it does."""
    if own.weight < number and has_mean(own, slots, number):
        terms = list(slots.values())
        shares = [1.0 / len(terms)] * len(terms)
        with exclusive([own, *terms]):
            complete = min(term.weight for term in terms)
            if own.weight < complete:  # else another rank has just done it
                means = [
                    average(shares, [term.buffers[k] for term in terms], dtype)
                    for k, dtype in enumerate(dtypes)
                ]
                write(own, means, 1.0, dtypes)
                own.time = min(term.time for term in terms)
                own.weight = complete
    return own.weight >= number


class Store(abc.ABC):
    """One rank's part of a window, with access to those of the others; implemented by a backend.

    Ranks are those of the window's communicator.

    Attributes:
        own: This rank's value.
        slots: Slot of each in-neighbor.
        layout: Layout of the buffers.
        decode: Returns the buffers of a message, decompressed if necessary.
    """

    own: Cell
    slots: dict[int, Cell]
    layout: Layout
    decode: Callable[[Message], tuple[Buffer, ...]]

    @property
    @abc.abstractmethod
    def invitation(self) -> bytes:
        """Address of this part for the neighbors; at most 64 bytes."""

    @property
    def seen(self) -> tuple[Buffer, ...]:
        """This rank's value when it last used the window, or the current one if that is unknown."""
        return self.own.buffers

    def reconnect(self) -> bool:
        """Connect without a handshake after a restart or a late start; return whether it did."""
        return False

    @abc.abstractmethod
    def connect(self, invitations: dict[int, bytes]) -> None:
        """Connect to the neighbors' parts by their addresses."""

    @abc.abstractmethod
    def settle(self) -> None:
        """Apply all operations that have arrived by this rank's clock, in the order of arrival."""

    @abc.abstractmethod
    def send(
        self, message: Message, shares: Sequence[tuple[int, Remote]], extra: int
    ) -> list[Pending]:
        """Start remote operations on other ranks' cells.

        Args:
            message: The value; its buffers may change as soon as this returns.
            shares: Destinations, in the order of sending, and the operation at each.
            extra: Bytes sent besides the message's.

        Returns:
            Receipts that complete once the effect is visible; none for effects visible already.
        """

    @abc.abstractmethod
    def read(self, sources: Sequence[int]) -> list[Pending]:
        """Request a :class:`Snapshot` of each source's own value."""

    @abc.abstractmethod
    def read_mean(self, source: int, number: int, into: Sequence[Buffer]) -> Pending:
        """Request a :class:`Snapshot` of a rank's value, once :func:`update_mean` succeeds there.

        That may never happen. The source may be this rank, and only :meth:`settle` is sure to make
        progress. A snapshot without buffers means that the value was written to ``into``.
        """

    def read_at_once(self, source: int, into: Sequence[Buffer]) -> bool:
        """Copy a source's own value to buffers, if that beats :meth:`read`; return whether so."""
        return False

    def on_answer(self) -> None:  # noqa: B027
        """Called when the results of a :meth:`read` are about to be written into slots."""

    @abc.abstractmethod
    def wait(self, done: Callable[[], bool], sources: Sequence[int]) -> Missing | None:
        """Block until ``done()`` is true, which depends on the slots of ``sources``.

        Returns:
            A :class:`Missing` if one of them is gone, so that it never will be.
        """

    @abc.abstractmethod
    def acquire(self, owner: int) -> Missing | None:
        """Block until this rank holds the mutex of another's part (or of its own).

        Returns:
            A :class:`Missing` if the owner is gone, and its mutex with it.
        """

    @abc.abstractmethod
    def release(self, owner: int) -> None:
        """Release the mutex."""

    def absent(self) -> dict[int, Missing]:
        """Return a :class:`Missing` for each neighbor known to be gone from the window."""
        return {}

    def on_inject(self, old: Sequence[Buffer], new: Sequence[Buffer]) -> None:  # noqa: B027
        """Called when the program replaces this rank's value, for the check of push-sum's mass."""

    def on_collect(self) -> None:  # noqa: B027
        """Called after a ``collect``."""

    def record_ages(self, ages: dict[int, float]) -> None:  # noqa: B027
        """Record the age [s] of each neighbor value used."""

    @abc.abstractmethod
    def close(self) -> None:
        """Close this part; operations that arrive later are dropped."""


class Opening(NamedTuple):
    """Settings from which a backend creates its part of a window.

    Attributes:
        name: Name of the window.
        buffers: This rank's initial value.
        layout: Layout of the buffers.
        sources: In-neighbors, each of which gets a slot.
        destinations: Out-neighbors.
        zero: Whether slots start from zero instead of this rank's value.
        push_sum: Whether weights are sent along, initially 1 here and 0 in slots.
        decode: Returns the buffers of a message, decompressed if necessary.
        is_altered: Whether values change on their way, so that push-sum does not conserve mass.
        has_means: Whether it serves :meth:`Store.read_mean`; ``sources`` then include this rank.
    """

    name: str
    buffers: tuple[Buffer, ...]
    layout: Layout
    sources: tuple[int, ...]
    destinations: tuple[int, ...]
    zero: bool
    push_sum: bool
    decode: Callable[[Message], tuple[Buffer, ...]]
    is_altered: bool = False
    has_means: bool = False

    def first_slot(self) -> tuple[Buffer, ...]:
        """Return the initial value of a slot."""
        if not self.zero:
            return copied(self.buffers)
        zeros: list[Any] = [
            b.zeros() if is_on_device(b) else b if isinstance(b, Phantom) else np.zeros_like(b)
            for b in self.buffers
        ]
        return tuple(zeros)


def clear(cell: Cell) -> None:
    """Set a cell to zero; the caller must hold its lock."""
    for buffer in cell.buffers:
        if not isinstance(buffer, Phantom):
            buffer[...] = 0
    cell.weight = 0.0


def whole(x: Any) -> tuple[Buffer, ...]:
    """Return contiguous buffers, as cells need them."""
    return tuple([np.ascontiguousarray(b) if isinstance(b, np.ndarray) else b for b in x])
