"""The ``torch.distributed`` transport on CPUs, over Gloo: ``DECTOOL_DEVICE=gloo``.

All arrays are treated as device arrays. Gloo's calls block, so streams with transfers use threads.
"""

from __future__ import annotations

import os
import threading
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, final

import numpy as np
import torch

from dectool._utils import _torch_compat
from dectool._utils._types import Bytes
from dectool.backends.devices._device import (
    DeviceCollective,
    DeviceConnection,
    DeviceInfo,
    MemoryRegion,
    Ranks,
)
from dectool.backends.devices._torch_connection import GroupConnection, Transfers
from dectool.backends.devices._torch_device import TorchDevice
from dectool.communicator.arrays._packing import _FAST
from dectool.errors import BackendError

_PAUSE = 0.01
"""Interval at which a wait for a stream checks for a failed transfer [s]."""

_UNUSED_TAG = 1


@final
class _HostStream:
    """An emulated stream: runs work in order, inline if possible and otherwise on a thread.

    Attributes:
        enqueued: Number of work items enqueued.
        done: Number of work items completed.
        error: The first exception that a work item raised.
        changed: Notified after each work item.
    """

    def __init__(self) -> None:
        """Create a queue of work on the host that stands in for a CUDA stream."""
        self._queue: deque[Callable[[], Any]] = deque()
        # The total numbers of queued and of finished items, which events compare.
        self.enqueued = 0
        self.done = 0
        # The first exception of an item, which is raised when the program waits.
        self.error: Exception | None = None
        self.changed = threading.Condition()

    def add(self, work: Callable[[], Any], *, blocks: bool = False) -> None:
        """Enqueue work; it runs at once if the stream is idle, unless it ``blocks``."""
        with self.changed:
            if blocks or self._queue:
                self._queue.append(work)
                self.enqueued += 1
                # Work stays in the queue while it runs, so a first item means that no thread is
                # serving it.
                if len(self._queue) == 1:
                    threading.Thread(target=self._serve, name="dectool gloo", daemon=True).start()
                return
        work()

    def _serve(self) -> None:
        """Run the queued work in order, until the queue is empty."""
        while True:
            try:
                self._queue[0]()
            except Exception as error:  # re-raised when the program waits
                self.error = self.error or error
            with self.changed:
                self._queue.popleft()
                self.done += 1
                self.changed.notify_all()
                if not self._queue:
                    return


class _HostEvent(NamedTuple):
    """A stream, and the number of work items enqueued on it when the event was recorded."""

    stream: _HostStream
    enqueued: int

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the event, at most ``timeout`` seconds; return whether it has completed."""
        with self.stream.changed:
            return self.stream.changed.wait_for(lambda: self.stream.done >= self.enqueued, timeout)


@final
class GlooDevice(TorchDevice):
    """A device backed by host memory."""

    libraries = ("torch", "array")

    def __init__(self) -> None:
        _FAST.clear()  # an earlier run may have cached NumPy arrays as host arrays
        self._program = _HostStream()

    @property
    def place(self) -> Any:
        """The CPU."""
        return torch.device("cpu")

    def listed(self) -> int:
        """Return 1."""
        return 1

    def select(self, index: int) -> None:
        """Do nothing."""

    def owns(self, x: Any) -> bool:
        """Return whether ``x`` is a NumPy array or a CPU tensor."""
        return isinstance(x, np.ndarray) or (isinstance(x, torch.Tensor) and x.device.type == "cpu")

    def empty(self, shape: tuple[int, ...], dtype: str, library: str) -> Any:
        """Return an uninitialized tensor or NumPy array."""
        return (
            np.empty(shape, dtype) if library == "array" else super().empty(shape, dtype, library)
        )

    def pinned(self, nbytes: int) -> Bytes:
        """Allocate ordinary, pageable memory."""
        return np.empty(nbytes, np.uint8)

    def view(self, memory: MemoryRegion, dtype: np.dtype[Any], owner: object) -> Any:
        """Return a NumPy view of the memory."""
        return self.tensor(memory).numpy().view(dtype)

    def submit(self, stream: Any, work: Callable[[], Any]) -> None:
        """Enqueue work on a stream."""
        stream.add(work)

    def program(self, library: str) -> Any:
        """Return a stream that never queues."""
        return self._program

    def stream(self) -> Any:
        """Return a new stream."""
        return _HostStream()

    def as_program(self, library: str, stream: Any) -> AbstractContextManager[Any]:
        """Return a no-op context, since the program's work runs synchronously."""
        return nullcontext()

    def record(self, stream: Any) -> Any:
        """Record an event on a stream."""
        return _HostEvent(stream, stream.enqueued)

    def wait(self, stream: Any, event: Any) -> None:
        """Make a stream wait for an event; on the program's stream, this blocks the host."""
        if stream is self._program:
            self.synchronize(event)
        elif not self.is_done(event):
            stream.add(event.wait, blocks=True)

    def synchronize(self, event: Any) -> None:
        """Wait for an event; as on a GPU, no host message is processed meanwhile.

        Raises:
            BackendError: Work before the event has failed.
        """
        while not event.wait(_PAUSE):
            if self.check is not None:
                self.check()
        if (error := event.stream.error) is not None:
            raise BackendError(f"a transfer over Gloo has failed: {error}") from error

    def is_done(self, event: Any) -> bool:
        """Return whether an event has completed."""
        return bool(event.stream.done >= event.enqueued)

    def is_waiting(self, event: Any) -> bool:
        """Return whether an event is still pending."""
        return not self.is_done(event)

    def is_capturing(self, stream: Any) -> bool:
        """Return ``False``."""
        return False

    def identity(self) -> DeviceInfo:
        """Return an identity based on the process ID: each process is a separate device."""
        return DeviceInfo(f"process {os.getpid()}", "CPU with Gloo", 0, 0, by_torch=True)

    def connect(self, ranks: Ranks, members: Sequence[int]) -> DeviceConnection:
        """Create a Gloo process group."""
        return _GlooConnection(self, ranks, members)


@final
class _GlooConnection(GroupConnection):
    """A process group that checks each call across ranks first, since Gloo aborts on a mismatch."""

    _last: _HostEvent | None = None
    _aborted = False

    def _submit(self, stream: Any, work: Any) -> None:
        """Queue a call of the group on a stream's thread, after the group's previous call."""
        if self._last is not None:  # as NCCL does, order the calls on different streams
            self._device.wait(stream, self._last)
        stream.add(partial(self._unless_aborted, work), blocks=True)
        self._last = self._device.record(stream)

    def _unless_aborted(self, work: Callable[[], None]) -> None:
        """Run work, unless the group is closed; errors that closing it causes are dropped."""
        try:
            if not self._aborted:
                work()
        except RuntimeError:
            if not self._aborted:  # the watchdog reports the abort
                raise

    def _transfer(self, transfers: Transfers) -> None:
        """Check the sizes of the transfers with each peer, and then run them."""
        sizes: dict[tuple[bool, int], list[int]] = {}
        for sends, memory, peer in transfers:
            sizes.setdefault((sends, peer), []).append(memory.nbytes)
        self._compare(sizes)
        super()._transfer(transfers)

    def _collective(self, call: DeviceCollective, into: MemoryRegion, source: MemoryRegion) -> None:
        """Check that all ranks make the same call, and then run it."""
        others = set(range(self._group.size())) - {self._group.rank()}
        about = call, source.nbytes
        self._compare({(sends, peer): about for sends in (True, False) for peer in others})
        super()._collective(call, into, source)

    def _compare(self, calls: dict[tuple[bool, int], Any]) -> None:
        """Exchange checksums of the calls, and check that each receive matches its send.

        ``calls`` maps (whether this rank sends, peer) to a description of the call. A mismatch
        raises here, whereas in the real transfer Gloo would abort the process.
        """
        expected = {end: zlib.crc32(repr(about).encode()) for end, about in calls.items()}
        checksums = [(sends, torch.tensor([crc]), peer) for (sends, peer), crc in expected.items()]
        # A receive overwrites its tensor with the peer's checksum.
        for work in _torch_compat.start_transfers(self._group, checksums):
            work.wait()
        for sends, checksum, peer in checksums:
            if checksum.item() != expected[sends, peer]:
                raise BackendError(
                    f"rank {peer} of the group has started another transfer; all ranks must start "
                    "the same operations in the same order, which DECTOOL_DEBUG=1 checks"
                )

    def close(self) -> None:
        """End the call in progress: Gloo has no abort, but a timeout closes all connections."""
        self._aborted = True
        # `_last` is the event after the latest call; a wait of 0 s only tests it.
        if self._last is not None and not self._last.wait(0):
            group = self._group
            # Nobody sends with this tag, so the receive times out.
            for peer in set(range(group.size())) - {group.rank()}:
                with suppress(RuntimeError):
                    group.recv([torch.empty(1)], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))
            self._last.wait()
        del self._group
