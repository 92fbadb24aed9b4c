"""Device memory shared between the ranks of a node (CUDA IPC), and messaging through it.

NCCL cannot connect ranks that share a GPU. Instead, the sender copies its data into shared memory,
and the receivers read it in place. The sender's host waits for that copy.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, final

from dectool.backends.devices._arrays import Arrays
from dectool.backends.devices._device import MemoryRegion, Ranks
from dectool.communicator.arrays._devices import OnDevice, stored_as
from dectool.errors import BackendError

_ALIGNED = 256


def room_for(buffers: Sequence[OnDevice]) -> int:
    """Return the size of the buffers in shared memory, including alignment [byte]."""
    return sum(max(1, -(-buffer.nbytes // _ALIGNED)) * _ALIGNED for buffer in buffers)


@final
class IpcMemory:
    """The shared memory that a rank owns or has mapped; released by the end of the run.

    Args:
        arrays: The buffers of its device.
    """

    def __init__(self, arrays: Arrays) -> None:
        """Track the device memory that this rank shares with other processes, by IPC handle."""
        self._device = arrays.device
        # The allocations of this rank.
        self._own: dict[bytes, MemoryRegion] = {}
        # Those of other ranks; None records that one cannot be mapped.
        self._mapped: dict[bytes, MemoryRegion | None] = {}
        # This rank's allocations to free, each with a test of whether no rank maps it anymore.
        self._retired: dict[bytes, Callable[[], bool]] = {}

    @staticmethod
    def round_up(nbytes: int) -> int:
        """Round a size up to four significant bits, and to at least 64 KiB, to allow reuse."""
        unit = 1 << max(16, nbytes.bit_length() - 4)
        return max(1, -(-nbytes // unit)) * unit

    def share(self, nbytes: int) -> bytes:
        """Allocate shared memory and return its handle.

        It first frees the retired allocations that no other rank has mapped anymore.
        """
        for handle, unused in list(self._retired.items()):
            if unused():
                del self._retired[handle]
                self._device.release(self._own.pop(handle), own=True)
        memory, handle = self._device.share(nbytes)
        self._own[handle] = memory
        return handle

    def reach(self, handle: bytes) -> MemoryRegion | None:
        """Return the memory of a handle, mapping it if needed; ``None`` if inaccessible."""
        if handle in self._own:
            return self._own[handle]
        if handle not in self._mapped:
            self._mapped[handle] = self._device.reach(handle)
        return self._mapped[handle]

    def buffers(
        self, handle: bytes, like: Sequence[OnDevice], start: int = 0, owner: object = None
    ) -> tuple[OnDevice, ...]:
        """Return buffers shaped as ``like``, in shared memory at byte offset ``start``.

        ``handle`` names the shared allocation. The buffers are views of it, one after the other
        with alignment, and keep ``owner`` alive.

        Raises:
            BackendError: The memory cannot be mapped.
        """
        memory = self.reach(handle)
        if memory is None:
            raise BackendError(
                "CUDA IPC is unavailable between ranks on the same GPU (for example across "
                "containers); set DECTOOL_TRANSPORT=staged"
            )
        views = []
        for buffer in like:
            flat = self._device.view(
                memory.part(start, buffer.nbytes), stored_as(buffer.dtype), owner
            )
            views.append(OnDevice(flat, buffer.dtype, buffer.package))
            start += room_for([buffer])
        return tuple(views)

    def retire(self, handle: bytes, unused: Callable[[], bool]) -> None:
        """Schedule this rank's memory to be freed once ``unused()`` says no rank maps it."""
        self._retired[handle] = unused

    def leave(self, handle: bytes) -> None:
        """Unmap the memory of another rank."""
        memory = self._mapped.pop(handle, None)
        if memory is not None:
            self._device.release(memory, own=False)

    def leave_all(self) -> None:
        """Unmap all memory of other ranks."""
        for handle in list(self._mapped):
            self.leave(handle)

    def free_all(self) -> None:
        """Free all memory of this rank; the other ranks must have unmapped it."""
        while self._own:
            self._device.release(self._own.popitem()[1], own=True)


@dataclass
class _MessageSlot:
    """Memory for one message, and a receipt per reader that completes when it has finished."""

    handle: bytes
    nbytes: int
    readers: list[Any]


class _ReadToken:
    """A token that every view of a message in another rank's memory keeps alive."""


@final
class IpcMailbox:
    """Messages between ranks that share a device.

    Args:
        arrays: The buffers of this rank's device.
        sharing: Its shared memory.
        ranks: The processes.
    """

    def __init__(self, arrays: Arrays, sharing: IpcMemory, ranks: Ranks) -> None:
        """Create a mailbox for messages through shared memory, between ranks on the same GPU."""
        self._arrays = arrays
        self._sharing = sharing
        self._ranks = ranks
        # The shared allocations that this rank writes its messages to, and reuses.
        self._slots: list[_MessageSlot] = []
        # Messages that this rank no longer refers to, and whose senders have yet to be told, as
        # (sender, IPC handle, stream that may still be reading it).
        self._finished_reads: deque[tuple[int, bytes, Any]] = deque()

    def write(self, buffers: Sequence[OnDevice], readers: Sequence[int]) -> bytes:
        """Copy buffers to shared memory; return the handle that readers pass to :meth:`read`.

        It blocks until the copy is done, since the readers cannot wait for this process's stream.
        The memory is reused only after every rank in ``readers`` has reported that it has finished.
        """
        streams = self._arrays.streams
        library = buffers[0].package
        streams.refuse_capture(library)
        slot = self._find_free_slot(room_for(buffers))
        # Post a receive for each reader's report; `_find_free_slot` tests them.
        slot.readers = [self._ranks.listen(rank, slot.handle) for rank in readers]
        with streams.on_side_stream(library):
            shared = self._sharing.buffers(slot.handle, buffers)
            for into, buffer in zip(shared, buffers, strict=True):
                into[...] = buffer
            streams.synchronize(library)
        # Also report the messages that this rank has finished reading.
        self._release_read_slots()
        return slot.handle

    def read(self, source: int, handle: bytes, like: Sequence[OnDevice]) -> tuple[OnDevice, ...]:
        """Return views of another rank's buffers, which it does not reuse while they exist."""
        self._arrays.streams.refuse_capture(like[0].package)
        self._release_read_slots()
        # Every view keeps the token alive. When the last is gone, the read is queued as finished,
        # and a later call tells the sender.
        token = _ReadToken()
        stream = self._arrays.streams.current(like[0].package)
        weakref.finalize(token, self._finished_reads.append, (source, handle, stream))
        return self._sharing.buffers(handle, like, owner=token)

    def _release_read_slots(self) -> None:
        """Tell the senders of messages that are no longer referenced to reuse their slots."""
        device = self._arrays.device
        while self._finished_reads:
            source, handle, stream = self._finished_reads.popleft()
            # Kernels that read the message may still be running.
            device.synchronize(device.record(stream))
            # The report has no content: its topic, the handle, names the slot.
            self._ranks.tell(None, source, handle)

    def _find_free_slot(self, nbytes: int) -> _MessageSlot:
        """Return shared memory for a message of ``nbytes`` bytes, allocating it if none is free.

        A slot is reused if all its readers have finished, and it is at most four times too large.
        """
        nbytes = self._sharing.round_up(nbytes)
        # Receive the readers' reports that have arrived.
        self._ranks.look()
        for slot in self._slots:
            fits = nbytes <= slot.nbytes <= 4 * nbytes
            if fits and all(reader.complete for reader in slot.readers):
                return slot
        self._slots.append(_MessageSlot(self._sharing.share(nbytes), nbytes, []))
        return self._slots[-1]
