"""Memory of a rank's part of a window: its mutex, its value and a slot for each in-neighbor.

The memory holds, in this order and each aligned to :data:`ALIGNED` bytes: the mutex, the list of
ranks with slots, the rank's own value, and the slots. The value and the slots are *cells*. A cell
consists of a *line* with a lock and counters (`_native_cell.c`), followed by the buffers.

A cell is locked as a whole, even for reading. A seqlock would suffice for readers, but an
accumulate must add, and a collect must empty the slot, atomically.

The lock order prevents deadlock. An owner that mixes locks several cells of its own part, and none
elsewhere. A writer to another part locks one cell there, and at most its own value, which it sends;
it locks its own value first, and waits for nothing once it holds both. A rank that takes the mean
of a part's slots locks all cells of that part in order, and none elsewhere. All other operations
lock one cell at a time.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from operator import attrgetter
from typing import Any, Protocol, final

import numpy as np

from dectool.backends.mpi.messages._wire import ALIGNED, as_bytes
from dectool.backends.mpi.windows._on_devices import DeviceValues
from dectool.communicator.arrays._packing import Buffer
from dectool.communicator.windows._cells import Cell

make_line: Callable[[Any, int, int], Line] | None
try:
    from dectool.backends.mpi.memory._native_cell import Line as _Line

    make_line = _Line
except ImportError:  # dectool was installed without a C compiler
    make_line = None

LARGE = 4096
"""Minimum size of a buffer that is written with the copy method chosen by `_writer.h` [byte].

On cores without a shared cache, 1 MiB then takes 91 to 125 us instead of 470.
"""

PATIENCE = 100_000
"""Time to wait for a cell before yielding to the engine [ns]."""


class Line(Protocol):
    """Lock and counters of a cell. A holder is a rank plus 1; 0 means that the cell is free."""

    version: int
    received: int
    weight: float
    time: float

    def take(self, patience: int, /) -> bool:
        """Try to lock the cell for at most ``patience`` nanoseconds; return ``True`` if locked."""

    def give_back(self) -> None:
        """Unlock the cell."""

    def write(self, into: Any, source: Any, /) -> None:
        """Copy an array into a buffer of the cell."""

    @property
    def holder(self) -> int:
        """The holder's rank plus 1, or 0."""


@final
class LocalLine:
    """A line that only threads of this process use.

    Args:
        lock: Lock shared by all lines of the cell.
        me: Rank plus 1.
    """

    def __init__(self, lock: threading.Lock, me: int) -> None:
        """Create the lock and counters of a window's value, for use without the C extension."""
        self._lock = lock
        self._me = me  # this rank plus 1, since a holder of 0 means free
        self.version = 0  # number of writes
        self.received = 0  # number of remote operations, including lost ones
        self.weight = 0.0  # weight of push-sum
        self.time = 0.0  # when the last written value was sent [s]

    def take(self, patience: int, /) -> bool:
        """Try to lock the cell for at most ``patience`` nanoseconds; return ``True`` if locked."""
        return self._lock.acquire(timeout=patience * 1e-9)

    def give_back(self) -> None:
        """Unlock the cell."""
        self._lock.release()

    def write(self, into: Any, source: Any, /) -> None:
        """Copy an array into a buffer of the cell."""
        np.copyto(into, source)

    @property
    def holder(self) -> int:
        """This rank plus 1 if the cell is locked, else 0."""
        return self._me if self._lock.locked() else 0


@final
class _LineLock:
    """Holds a line during a block; ``wait`` blocks until this rank has one that another holds."""

    __slots__ = ("_line", "_wait")

    def __init__(self, line: Line, wait: Callable[[Line], None]) -> None:
        self._line = line
        self._wait = wait

    def __enter__(self) -> None:
        """Lock the line; after a short spin, wait in the engine."""
        if not self._line.take(PATIENCE):
            self._wait(self._line)

    def __exit__(self, *error: object) -> None:
        self._line.give_back()


def _in_line(name: str) -> Any:
    """Return a property for an attribute that a cell keeps in its line."""
    return property(
        attrgetter(f"_line.{name}"), lambda cell, value: setattr(cell._line, name, value)
    )


@final
class SharedCell(Cell):
    """A cell in memory that other processes may map.

    Args:
        line: Its lock and counters.
        buffers: Views of its data.
        wait: Called with the line if another rank holds it; returns once this rank holds it.
        device: The device storage of the buffers; ``None`` if they are on the host.
    """

    version = _in_line("version")
    received = _in_line("received")
    weight = _in_line("weight")
    time = _in_line("time")

    def __init__(
        self,
        line: Line,
        buffers: tuple[Buffer, ...],
        wait: Callable[[Line], None],
        device: DeviceValues | None = None,
    ) -> None:
        """Wrap one value of a window, the owner's or a neighbor's, which other ranks may map."""
        self._device = device  # the device storage of the buffers; `None` on the host
        self._line = line  # the value's lock and counters
        self._lock = _LineLock(line, wait)
        self.buffers = buffers

    def exclusive(self) -> AbstractContextManager[None]:
        """Lock the cell during the block."""
        if self._device is None:
            return self._lock
        return self._device.holding(self._line, self._lock.__enter__)

    def fill(self, into: np.ndarray[Any, Any], source: np.ndarray[Any, Any]) -> None:
        """Copy an array into a buffer; large arrays use the method that is faster for readers.

        ``into`` is a buffer of this cell. The C extension copies raw bytes, so it is used only if
        neither broadcasting nor a cast is needed.
        """
        if self._device is not None or into.nbytes < LARGE:
            into[...] = source
        elif into.shape == source.shape and into.dtype == source.dtype:
            self._line.write(as_bytes(into), as_bytes(source))
        else:
            np.copyto(into, source)

    @property
    def has_adds(self) -> bool:
        """Whether any rank has added to the owner's value; only slots need ``received`` itself."""
        return bool(self._line.received)

    @has_adds.setter
    def has_adds(self, value: bool) -> None:
        self._line.received = int(value)


def part_size(buffers: Sequence[Buffer], slots: int) -> int:
    """Return the size of a part with this many slots [byte]."""
    return ALIGNED + _align(8 * (slots + 1)) + (slots + 1) * _cell_size(buffers)


def write_sources(memory: Any, sources: Sequence[int]) -> None:
    """Write the list of ranks with slots."""
    listed = np.ndarray(len(sources) + 1, np.int64, memory, ALIGNED)
    listed[0] = len(sources)
    listed[1:] = sources


@final
class Region:
    """A rank's part of a window, in its own memory or mapped from another process.

    Args:
        memory: The memory, with the list of ranks that have slots.
        me: This rank's world rank.
        like: Buffers with the shapes and dtypes of the window's value.
        wait: Called with a cell's line while another rank holds it.
        device: The device storage of the values; ``None`` if they are in ``memory``.

    Attributes:
        mutex: The mutex that :meth:`Window.lock` locks.
        own: The cell of the owner's value.
        slots: The cell of each in-neighbor, by rank.
    """

    def __init__(
        self,
        memory: Any,
        me: int,
        like: Sequence[Buffer],
        wait: Callable[[Line], None],
        device: DeviceValues | None = None,
    ) -> None:
        """Create views of a rank's part of a window, which lies in ``memory``.

        ``me`` is the world rank that locks, ``like`` gives the shapes and dtypes of a value, and
        ``wait`` blocks until a contended lock is acquired.
        """
        self._memory = memory
        self._make = make_line  # `None` without the C extension
        self._mutex = threading.Lock()  # backs the mutex in that case
        self.mutex = self.mutex_of(me)  # what `Window.lock` locks; the memory begins with it
        # After the mutex come the number of in-neighbors and their ranks, as 64-bit integers.
        count = int(np.ndarray(1, np.int64, memory, ALIGNED)[0])
        sources = np.ndarray(count + 1, np.int64, memory, ALIGNED)[1:].tolist()
        start = ALIGNED + _align(8 * (count + 1))
        size = _cell_size(like)
        cells: list[Cell] = []
        # Then come the cells: the owner's value, and one slot for each in-neighbor. Each begins
        # with its lock and counters (its line), which take ALIGNED bytes.
        for offset in range(start, start + (count + 1) * size, size):
            line = self._line(offset, me, threading.Lock())
            if device is None:
                buffers = _views(memory, offset + ALIGNED, like)
            else:
                buffers = device.buffers(memory, len(cells))
            cells.append(SharedCell(line, buffers, wait, device))
        self.own = cells[0]
        self.slots: dict[int, Cell] = dict(zip(sources, cells[1:], strict=True))

    def mutex_of(self, rank: int) -> Line:
        """Return the mutex, for locking on behalf of a rank."""
        return self._line(0, rank, self._mutex)

    def _line(self, offset: int, rank: int, lock: threading.Lock) -> Line:
        """Return the lock and counters at an offset, for locking on behalf of ``rank``.

        The holder is stored as rank plus 1, since 0 means free. Without the C extension, no other
        process maps the memory, and the thread lock ``lock`` is used.
        """
        if self._make is None:
            return LocalLine(lock, rank + 1)
        return self._make(self._memory, offset, rank + 1)


def _align(size: int) -> int:
    return -(-size // ALIGNED) * ALIGNED


def _cell_size(buffers: Sequence[Buffer]) -> int:
    arrays = (b for b in buffers if isinstance(b, np.ndarray))
    return ALIGNED + sum(_align(b.nbytes) for b in arrays)


def _views(memory: Any, offset: int, like: Sequence[Buffer]) -> tuple[Buffer, ...]:
    """Return arrays shaped as ``like`` in the memory from ``offset`` on, each aligned."""
    views: list[Buffer] = []
    for buffer in like:
        # Meta tensors and device buffers take no space in host memory.
        if not isinstance(buffer, np.ndarray):
            views.append(buffer)
            continue
        # NumPy rejects an empty view that starts at the end of the memory.
        place = offset if buffer.size else 0
        views.append(np.ndarray(buffer.shape, buffer.dtype, memory, place))
        offset += _align(buffer.nbytes)
    return tuple(views)
