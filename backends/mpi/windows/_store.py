"""A rank's part of a window, which neighbors access in shared memory or over MPI.

Neighbors on the same node map the memory, and a writer applies its operation directly to the
target's cell, with the same code as the simulator. A put is therefore complete when it returns,
whatever the target is doing. Other neighbors send requests to
:mod:`dectool.backends.mpi.windows._service`. Tests force this path on one machine with an engine
that treats all ranks as remote; there is no user option for it.
"""

from __future__ import annotations

import mmap
import struct
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, cast, final

import numpy as np

from dectool.backends.mpi.memory._shared_memory import MemoryHandle, SharedMemory, attach
from dectool.backends.mpi.messages._receipts import MPIReceipt
from dectool.backends.mpi.messages._wire import as_bytes
from dectool.backends.mpi.windows._cells import (
    PATIENCE,
    Line,
    Region,
    make_line,
    part_size,
    write_sources,
)
from dectool.backends.mpi.windows._messages import NOTHING, FreedWindow, RequestHeader
from dectool.backends.mpi.windows._on_devices import DeviceValues, HostCopy
from dectool.backends.mpi.windows._service import WindowService
from dectool.communicator import Channel, Message, Pending
from dectool.communicator.arrays._devices import (
    OnDevice,
    all_of_host,
    are_on_device,
    brief_work,
    is_on_device,
    stored_as,
)
from dectool.communicator.arrays._packing import own
from dectool.communicator.windows._cells import (
    Opening,
    Remote,
    Snapshot,
    Store,
    apply,
    clear,
    copy,
    exclusive,
    look,
    update_mean,
    write,
)
from dectool.errors import WindowError

if TYPE_CHECKING:
    from dectool.backends._jobs._records import WallClock
    from dectool.backends.mpi.operations._operations import MPIOperations

_INVITATION = struct.Struct("<3q16sq?")
"""The memory's location (process 0 if unmappable), window number, and an on-device flag."""

_NOWHERE = MemoryHandle(0, 0, 0, b"")

_MOST_FETCHES = 2
"""Maximum number of a window's values that wait in device memory for their copy to the host."""


@final
class MPIStore(Store):
    """A rank's part of a window.

    Args:
        ops: The rank's operations.
        opening: Name, initial value and neighbors of the window.
        service: Handles requests of neighbors that cannot map the memory.
    """

    def __init__(self, ops: MPIOperations, opening: Opening, service: WindowService) -> None:
        """Allocate and initialize this rank's part of a window, and start serving requests."""
        self._ops = ops
        self._engine = ops.engine
        self._service = service
        self._channel: Channel = (*ops.context, "window", opening.name)
        self._like = tuple(map(_without_data, opening.buffers))  # shapes and dtypes only
        size = part_size(opening.buffers, len(opening.sources))
        self.device: DeviceValues | None = None  # set if the values are on a GPU
        if are_on_device(opening.buffers):
            self.device = DeviceValues(ops.engine.devices, self._like, ops.rank, ops.size)
            size += self.device.tail
        self._shared = _memory(size, ops)
        memory, self._place = _map(self._shared)  # `_place` tells neighbors how to map it
        if self.device is not None:
            self.device.allocate(memory, len(opening.sources) + 1)
        self._number = service.number()  # identifies the window in requests to this rank
        # `_part_in` reads the list of in-neighbors from the memory, as the neighbors do.
        write_sources(memory, opening.sources)
        self._part = self._part_in(memory)
        self.own = self._part.own
        self.slots = self._part.slots
        self.layout = opening.layout
        self.decode = opening.decode
        # Initialize the cells: `own` has this rank's value, and `slots` one for each in-neighbor.
        with exclusive([self.own, *self.slots.values()]):
            # Fresh host pages are zero, and use no physical memory until they are touched.
            if self.device is not None or any(map(_has_bits, opening.buffers)):
                write(self.own, opening.buffers, 1.0, self.layout.dtypes)
            # The weight is push-sum's denominator, and is unused otherwise.
            self.own.weight = 1.0 if opening.push_sum else 0.0
            # Slots start from this rank's value or from zero. Only device memory needs clearing.
            for cell in self.slots.values():
                if not opening.zero:
                    write(cell, opening.buffers, 1.0, self.layout.dtypes)
                elif self.device is not None:
                    clear(cell)
        # By rank: the parts that are mapped here, the window numbers of the neighbors that need
        # requests, and the mutexes that this rank holds (None for those locked by a request).
        self._mapped: dict[int, Region] = {ops.rank: self._part}
        self._remote: dict[int, int] = {}
        self._held: dict[int, Line | None] = {}
        shards = ops.size if opening.has_means else 1
        self._fetches: deque[HostCopy] = deque(maxlen=_MOST_FETCHES * shards)  # the latest ones
        # By mapped rank: the number of the mean that is awaited from it, its memory and receipt.
        self._mean_reads: dict[int, tuple[int, Sequence[Any], MPIReceipt]] = {}
        service.enter(self._number, self, self._part)

    def _part_in(self, memory: Any) -> Region:
        """Return views of a rank's part of the window, which lies in this memory.

        Its cells are the rank's value and a slot for each in-neighbor. The callback waits for a
        cell that another rank has locked.
        """
        # The cells must not refer to the store: a reference cycle would delay freeing both.
        service = self._service
        channel = self._channel
        me = self._engine.comm.rank
        return Region(
            memory, me, self._like, lambda line: service.wait_for(line, channel), self.device
        )

    @property
    def invitation(self) -> bytes:
        """The packed location of the memory, and the number of the window."""
        return _INVITATION.pack(*self._place, self._number, self.device is not None)

    def connect(self, invitations: dict[int, bytes]) -> None:
        """Map the neighbors' memory where possible; for the others, store their window number.

        ``invitations`` has the :attr:`invitation` of each neighbor. Mapping needs the same node,
        the C extension, and values that are either both on the host or both on devices. All other
        neighbors are accessed by requests, and theirs must be served in turn.
        """
        node = self._engine.shared_buffers.node
        device = self.device
        for rank, invitation in invitations.items():
            *place, number, on_device = _INVITATION.unpack(invitation)
            memory = None
            world_rank = self._ops.world(rank)
            if world_rank in node and make_line is not None and on_device == (device is not None):
                memory = _attach(MemoryHandle(*place))
            if memory is None or (device is not None and not device.reach(rank, memory)):
                self._remote[rank] = number
            else:
                self._mapped[rank] = self._part_in(memory)
        if self._remote or device is not None:
            self._service.serve_remote(self._number)
        if device is not None and self._service.has_thread:
            device.wake = self._service.wake

    def serving(self) -> AbstractContextManager[None]:
        """Return the context in which requests of other ranks are handled."""
        return nullcontext() if self.device is None else self.device.serving()

    def settle(self) -> None:
        """Handle pending requests; writes through shared memory have already been applied."""
        cast("WallClock", self._ops.clock).ring()
        if self.device is not None and self._service.has_thread:
            time.sleep(0)  # the thread does the copies, even if the program only polls
        elif self._remote or self.device is not None:
            self._service.poll()
        if self._mean_reads:
            with brief_work():
                self._copy_means()

    def stage(self, buffers: Sequence[Any]) -> tuple[Message, HostCopy | None]:
        """Return a host message for buffers that will not change, and the copy that it awaits."""
        if self.device is None or not self._service.has_thread:
            return Message(all_of_host(buffers), None), None
        hosts, fetch = self.device.start_fetch(buffers)
        return Message(hosts, None), fetch

    # -- operations ----------------------------------------------------------------------------

    def send(
        self, message: Message, shares: Sequence[tuple[int, Remote]], extra: int
    ) -> list[Pending]:
        """Write directly into the slots of mapped ranks, and send requests to the others.

        ``shares`` has each destination with the operation to apply there, and ``extra`` is the
        bytes to count besides the message's. Only requests have receipts; direct writes are
        complete on return.
        """
        self._engine.count(len(shares), len(shares) * (message.nbytes + extra))
        # `_remote` has the ranks whose memory is not mapped here, each with its window number.
        remote = [share for share in shares if share[0] in self._remote]
        mapped = [share for share in shares if share[0] in self._mapped]
        with nullcontext() if self.device is None else brief_work():
            pending = self._request_writes(message, remote) if remote else []
            if mapped:
                self._write_directly(message, mapped, extra)
        return pending

    def _request_writes(
        self, message: Message, shares: Sequence[tuple[int, Remote]]
    ) -> list[Pending]:
        if self.device is not None:
            self.device.drain()
        if len(self._fetches) == self._fetches.maxlen:
            self._engine.block(lambda: self._fetches[0].is_done, list)
        # The sends complete after this returns, when the buffers may change, so they need a copy.
        # `look` locks the window's value to copy it.
        is_own_value = message.buffers is self.own.buffers
        value, fetch = self.stage(look(self.own).buffers if is_own_value else own(message.buffers))
        if fetch is not None:
            self._fetches.append(fetch)
        pending: list[Pending] = []
        for dest, remote in shares:
            # The 0 is a placeholder for the request's number, which the service assigns.
            header = RequestHeader("write", self._remote[dest], 0, self._ops.rank, remote)
            world_rank = self._ops.world(dest)
            pending.append(self._service.ask(world_rank, header, value, self._channel, fetch))
        return pending

    def _write_directly(
        self, message: Message, shares: Sequence[tuple[int, Remote]], extra: int
    ) -> None:
        buffers = self.decode(message)
        # Neighbors may add to this value concurrently. Lock it before the target's cell to avoid
        # deadlock; see the lock order in _cells.py.
        with self.own.exclusive() if message.buffers is self.own.buffers else nullcontext():
            for dest, remote in shares:
                part = self._mapped[dest]
                slot = part.slots[self._ops.rank]
                start = 0.0 if self._engine.recorder is None else time.perf_counter()
                apply(part.own, slot, remote, buffers, self.layout.dtypes)
                if start:
                    self._record(self._ops.rank, dest, message.nbytes + extra, start)

    def read(self, sources: Sequence[int]) -> list[Pending]:
        """Copy the values of mapped ranks directly, and request those of the others."""
        self._engine.count(
            len(sources), len(sources) * sum(buffer.nbytes for buffer in self.own.buffers)
        )
        return [self._read_one(source) for source in sources]

    def read_at_once(self, source: int, into: Sequence[Any]) -> bool:
        """Copy a rank's value from shared memory, or to a device; otherwise return ``False``."""
        if source in self._remote and self.device is None:
            return False
        nbytes = sum(buffer.nbytes for buffer in into)
        self._engine.count(1, nbytes)
        if source in self._remote:
            header = RequestHeader("read", self._remote[source], 0)
            self._await(self._ask_into(source, header, into))
            return True
        start = time.perf_counter()
        cell = self._mapped[source].own
        with cell.exclusive():
            copy(into, cell.buffers)
        if self._engine.recorder is not None:
            self._record(source, self._ops.rank, nbytes, start)
        return True

    def read_mean(self, source: int, number: int, into: Sequence[Any]) -> MPIReceipt:
        """Request the mean of a rank's slots; :meth:`settle` looks for that of a mapped rank."""
        if source != self._ops.rank:
            self._engine.count(1, sum(buffer.nbytes for buffer in into))
        if source in self._remote:
            header = RequestHeader("mean", self._remote[source], 0, number=number)
            return self._ask_into(source, header, into)
        receipt = MPIReceipt(self._ops.world(source), self._channel)
        self._mean_reads[source] = number, into, receipt
        return receipt

    def _copy_means(self) -> None:
        """Copy the awaited means of mapped ranks that are complete; the first reader sums one."""
        for source, (number, into, receipt) in list(self._mean_reads.items()):
            part = self._mapped[source]
            start = time.perf_counter()
            if not update_mean(part.own, part.slots, number, self.layout.dtypes):
                continue
            with part.own.exclusive():
                copy(into, part.own.buffers)
                receipt.content = Snapshot((), part.own.time, part.own.weight)
            del self._mean_reads[source]
            if self._engine.recorder is not None and source != self._ops.rank:
                self._record(source, self._ops.rank, sum(b.nbytes for b in into), start)

    def _read_one(self, source: int) -> MPIReceipt:
        """Return a receipt for a rank's value: complete if it is mapped, else for a request.

        A rank is mapped if its part of the window is in shared memory; ``look`` then copies its
        value under the lock. The ticket 0 of a request is a placeholder that the service replaces.
        """
        number = self._remote.get(source)
        if number is not None:
            return self._ask(source, RequestHeader("read", number, 0), NOTHING)
        receipt = MPIReceipt(self._ops.world(source), self._channel)
        start = 0.0 if self._engine.recorder is None else time.perf_counter()
        receipt.content = look(self._mapped[source].own)
        if start:
            self._record(source, self._ops.rank, sum(b.nbytes for b in self.own.buffers), start)
        return receipt

    def _record(self, source: int, dest: int, nbytes: int, start: float) -> None:
        """Add a copy in shared memory to the trace."""
        recorder = self._engine.recorder
        world = self._ops.world
        assert recorder is not None
        recorder.record_transfer(world(source), world(dest), nbytes, start, self._channel)

    def record_ages(self, ages: dict[int, float]) -> None:
        """Record the age [s] of each neighbor value used in the trace, if there is one.

        An age is the time since the neighbor sent the value. Infinite ages are left out.
        """
        if (recorder := self._engine.recorder) is not None:
            recorder.record_ages(ages, self._ops.world, window=self._channel[-1])

    def _ask(
        self, dest: int, header: RequestHeader, message: Message, what: tuple[str, ...] = ()
    ) -> MPIReceipt:
        channel = (*self._channel, *what)
        return self._service.ask(self._ops.world(dest), header, message, channel)

    def _ask_into(self, source: int, header: RequestHeader, into: Sequence[Any]) -> MPIReceipt:
        """Request a value; on a device, the service copies it to ``into``."""
        upload = None if self.device is None else self.device.prepare_upload(into)
        world_rank = self._ops.world(source)
        return self._service.ask(world_rank, header, NOTHING, self._channel, upload=upload)

    def _await(self, receipt: MPIReceipt) -> None:
        """Wait for a response; raise a ``WindowError`` if the window was freed."""
        (answer,) = self._engine.wait([receipt])
        if isinstance(answer, FreedWindow):
            raise WindowError(answer.message)

    def wait(self, done: Callable[[], bool], sources: Sequence[int]) -> None:
        """Make progress on everything else until ``done()``.

        ``sources`` are the ranks whose writes could end the wait.
        """
        engine = self._engine
        world_ranks = [self._ops.world(source) for source in sources]

        def missing() -> list[MPIReceipt]:
            # A rank's writes are visible before its end is reported, so only running ranks can
            # still help. If all have ended, listing them makes the engine raise an error.
            running = [rank for rank in world_ranks if rank not in engine.ended]
            return [MPIReceipt(rank, self._channel) for rank in running or world_ranks]

        engine.block(done, missing)

    # -- mutex ---------------------------------------------------------------------------------

    def acquire(self, owner: int) -> None:
        """Lock the mutex of a rank.

        If the rank's memory is mapped, the mutex is locked directly, and otherwise by a request.
        ``_held`` stores the lock, or ``None`` for a request, so that :meth:`release` does likewise.
        """
        if self.device is not None:
            self.device.drain()  # or the mutex would be held during a backward pass
        number = self._remote.get(owner)
        if number is None:
            line = self._mapped[owner].mutex
            if not line.take(PATIENCE):
                self._service.block_for(line, (*self._channel, "lock"))
            self._held[owner] = line
            return
        self._await(self._ask(owner, RequestHeader("lock", number, 0), NOTHING, ("lock",)))
        self._held[owner] = None

    def release(self, owner: int) -> None:
        """Unlock the mutex of a rank, even if its window was freed meanwhile."""
        line = self._held.pop(owner)
        # `acquire` has stored the lock itself, or `None` if it was locked by a request.
        if line is not None:
            line.give_back()
        else:
            self._ask(owner, RequestHeader("unlock", self._remote[owner], 0), NOTHING)

    def close(self) -> None:
        """Release the memory; neighbors that have mapped it may still write to it."""
        self._service.leave(self._number)
        self._mapped.clear()
        # Device memory is freed only once the neighbors have unmapped it, which they flag in the
        # host memory, so that is handed over too.
        if self.device is not None:
            self.device.close(_map(self._shared)[0], self._shared)
        self._shared = None
        self.device = None


def _without_data(buffer: Any) -> Any:
    """Return a buffer of the same shape and dtype that takes no memory."""
    if is_on_device(buffer):
        empty = np.broadcast_to(np.zeros((), stored_as(buffer.dtype)), buffer.shape)
        return OnDevice(empty, buffer.dtype, buffer.package)
    if isinstance(buffer, np.ndarray):
        return np.broadcast_to(np.zeros((), buffer.dtype), buffer.shape)
    return buffer


def _has_bits(buffer: Any) -> bool:
    return isinstance(buffer, np.ndarray) and bool(as_bytes(buffer).any())


def _memory(size: int, ops: MPIOperations) -> SharedMemory | mmap.mmap | None:
    """Allocate the memory of a part: shared if other ranks are on the node, else private."""
    # Without the C extension (`make_line`), there is no lock that works across processes.
    if make_line is not None and ops.engine.shared_buffers.node:
        with suppress(OSError):
            return SharedMemory(size)
    return mmap.mmap(-1, size)


def _attach(place: MemoryHandle) -> Any:
    """Map a neighbor's memory; ``None`` if it cannot be mapped or was freed."""
    # Process 0 marks a neighbor whose memory is private.
    if not place.process:
        return None
    try:
        return attach(place)
    except OSError:
        return None


def _map(memory: SharedMemory | mmap.mmap | None) -> tuple[Any, MemoryHandle]:
    if isinstance(memory, SharedMemory):
        return memory.map, memory.place
    return memory, _NOWHERE
