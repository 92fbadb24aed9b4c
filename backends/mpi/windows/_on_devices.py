"""Windows whose values are on a device.

Locks and counters stay in host memory. Neighbors on the node access the values through CUDA IPC,
and cannot wait on this process's streams. So a cell stays locked until its device work is done: the
service thread polls an event, and then unlocks it. Until then, this process may take the cell over,
and orders its work after that event.

Invariant: the work on a cell, and the copies of a message, never wait for a backward pass or for
another rank. The former would let a straggler delay its neighbors, and the latter could deadlock.
The program therefore drains its stream first, which is the only time that it blocks on the device.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._kernels._buffer_pool import empty_message
from dectool.backends.devices._device import HANDLE
from dectool.backends.devices._ipc import room_for
from dectool.backends.devices._session import Session
from dectool.backends.devices._streams import Branch
from dectool.communicator.arrays._devices import OnDevice, is_on_device, stored_as
from dectool.errors import BackendError

if TYPE_CHECKING:
    from dectool.backends.mpi.windows._cells import Line


@final
class HostCopy:
    """A copy to or from the host that advances when it is polled, by one thread at a time.

    Args:
        steps: Does the copy, and yields whenever it must wait for the device.
        context: Returns the context in which ``steps`` runs.
    """

    def __init__(
        self, steps: Iterator[bool], context: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._steps = steps
        self._context = context
        self.is_done = False

    def poll(self) -> bool:
        """Continue without blocking; return whether the copy is done."""
        if not self.is_done:
            with self._context():
                self.is_done = next(self._steps, True)
        return self.is_done


@final
class DeviceValues:
    """The values of a window on this rank's device and on those of its neighbors.

    The host memory of a part ends with a trailer: the IPC handle of its values, and one byte per
    rank that is set when that rank has unmapped them.

    Args:
        session: The device of this rank.
        like: Buffers with the shapes and dtypes of the window's value.
        rank: This rank.
        size: Number of ranks.

    Attributes:
        wake: Wakes the thread that calls :meth:`unlock_finished`. Without one, the holder of a cell
            waits for the device itself.
    """

    def __init__(self, session: Session, like: Sequence[OnDevice], rank: int, size: int) -> None:
        """Manage a window's values in GPU memory, which neighbors map with CUDA IPC."""
        self._sharing = session.sharing  # allocates and maps such memory
        self._streams = session.arrays.streams
        self._arrays = session.arrays
        self._device = session.arrays.device
        self._library = like[0].package
        self._like = like  # buffers with the shapes and dtypes of one value
        self._rank = rank
        self._direct = session.direct  # whether transfers between devices are allowed
        # Size of the trailer in host memory: the IPC handle, and one flag for each rank [byte].
        self.tail = HANDLE + size
        self._neighbors: dict[int, Any] = {}  # the host memory of each neighbor's part, by rank
        self.wake: Callable[[], None] | None = None
        self._last_work: dict[Line, Any] = {}  # the event after this process's work on each cell
        self._unfinished: set[Line] = set()  # the cells that are locked only for that work
        self._lock = threading.Lock()  # guards `_unfinished`

    def allocate(self, memory: Any, cells: int) -> None:
        """Allocate device memory for the cells of this rank's part."""
        handle = self._sharing.share(cells * room_for(self._like))
        self._trailer(memory)[:HANDLE] = np.frombuffer(handle, np.uint8)

    def reach(self, rank: int, memory: Any) -> bool:
        """Map the values of a neighbor's part; return whether that is possible."""
        self._neighbors[rank] = memory
        return self._direct and self._sharing.reach(self._handle(memory)) is not None

    def buffers(self, memory: Any, cell: int) -> tuple[Any, ...]:
        """Return the buffers of a cell of a part."""
        return self._sharing.buffers(self._handle(memory), self._like, cell * room_for(self._like))

    # -- cells ---------------------------------------------------------------------------------

    def drain(self) -> None:
        """Wait for the program's queued work, such as a backward pass, unless that was done."""
        if self._streams.drain(self._library):
            self.unlock_finished()  # or a loop could take a cell over forever

    @contextmanager
    def holding(self, line: Line, acquire: Callable[[], object]) -> Iterator[None]:
        """Hold a cell during the block, and until the device has done the block's work.

        ``line`` is the cell's lock, and ``acquire`` locks it.
        """
        self.drain()
        with self._streams.on_side_stream(self._library, self._streams.copies) as branch:
            if not self._take_over(line):
                acquire()
            try:
                if line in self._last_work:
                    self._device.wait(branch.stream, self._last_work[line])
                yield
            finally:
                self._unlock_after(branch, line)

    def _take_over(self, line: Line) -> bool:
        """Claim a cell if this process has not unlocked it yet; return whether it did."""
        with self._lock:
            is_held = line in self._unfinished
            self._unfinished.discard(line)
        return is_held

    def _unlock_after(self, branch: Branch, line: Line) -> None:
        """Unlock a cell once the work of a branch is done; the program's later work follows it."""
        if self.wake is None:
            try:
                self._streams.synchronize(self._library)
            finally:
                line.give_back()
            return
        self._last_work[line] = self._device.record(branch.stream)
        self._device.wait(self._device.program(self._library), self._last_work[line])
        branch.kept.clear()
        with self._lock:
            self._unfinished.add(line)
        self.wake()

    def unlock_finished(self) -> bool:
        """Unlock the cells whose work is done; return whether others remain."""
        if not self._unfinished:
            return False
        with self._lock, self._apart():
            for line in list(self._unfinished):
                if self._device.is_done(self._last_work[line]):
                    self._unfinished.remove(line)
                    line.give_back()
            return bool(self._unfinished)

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Return a context for other ranks' requests, which must not wait for this rank's work."""
        with self._apart():
            # On a side stream, even large uploads do not block.
            with self._streams.on_side_stream(self._library) as branch:
                yield
            branch.join()

    def _apart(self) -> AbstractContextManager[None]:
        return self._streams.apart(self._library)

    # -- copies of messages --------------------------------------------------------------------

    def start_fetch(self, buffers: Sequence[Any]) -> tuple[list[Any], HostCopy]:
        """Return host buffers, and the copy that fills them; ``buffers`` must not change."""
        hosts = [
            empty_message(x.shape, stored_as(x.dtype)) if is_on_device(x) else x for x in buffers
        ]
        self._arrays.fetched += sum(x.nbytes for x in buffers if is_on_device(x))
        return hosts, self._prepare_copy(buffers, uploads=False)(hosts)

    def prepare_upload(self, into: Sequence[Any]) -> Callable[[Sequence[Any]], HostCopy]:
        """Return a function with which any thread starts a copy of host buffers to ``into``."""
        self._arrays.uploaded += sum(x.nbytes for x in into)
        return self._prepare_copy(into, uploads=True)

    def _prepare_copy(
        self, buffers: Sequence[Any], *, uploads: bool
    ) -> Callable[[Sequence[Any]], HostCopy]:
        """Return a function of host buffers that starts a copy after the work enqueued so far."""
        self.drain()
        device = self._device
        ready = device.record(self._streams.current(self._library))
        pool_stream = device.program(self._library)

        def steps(hosts: Sequence[Any]) -> Iterator[bool]:
            stream = self._copy_stream
            device.wait(stream, ready)
            for x, host in zip(buffers, hosts, strict=True):
                if not is_on_device(x):
                    continue
                for event in self._arrays.copy_in_pieces(x, host, uploads, stream):
                    while not device.poll(event):
                        yield False
                    device.wait(pool_stream, event)  # which uses the memory next

        return lambda hosts: HostCopy(steps(hosts), self._apart)

    @cached_property
    def _copy_stream(self) -> Any:
        return self._device.stream()

    def close(self, memory: Any, owner: object) -> None:
        """Unmap neighbors' values; free this rank's, and ``owner``, once they unmap them too.

        ``memory`` is the host memory of this rank's part, and ``owner`` the object that keeps it
        alive. Each part ends with one flag per rank, which that rank sets when it has unmapped the
        values.
        """
        self.wake = None
        for line, event in self._last_work.items():
            with suppress(BackendError, RuntimeError):  # the run reports a failed device
                self._device.synchronize(event)
            if self._take_over(line):
                line.give_back()
        for other in self._neighbors.values():
            self._sharing.leave(self._handle(other))
            self._trailer(other)[HANDLE + self._rank] = 1
        has_unmapped = self._trailer(memory)[HANDLE:]
        ranks = list(self._neighbors)

        # The default argument keeps `owner` alive for as long as this callback exists.
        def unused(kept: object = owner) -> bool:
            return bool(has_unmapped[ranks].all())

        self._sharing.retire(self._handle(memory), unused)
        self._neighbors.clear()

    def _trailer(self, memory: Any) -> np.ndarray[Any, Any]:
        return np.frombuffer(memory, np.uint8)[-self.tail :]

    def _handle(self, memory: Any) -> bytes:
        return self._trailer(memory)[:HANDLE].tobytes()
