"""A device in the memory of the host, which enforces the rules of CUDA.

With ``DECTOOL_DEVICE=checking`` all NumPy arrays and tensors of a run on processes count as arrays
of this device, so that programs and tests run the code that moves arrays of GPUs:

- Work on the program's stream happens at once, as that of NumPy does. Work on another stream
  happens in order, and as late as possible: when something waits for it, or polls it.
- A stream that has not waited for the program's finds :data:`STALE` bytes in all that the program
  has used since, and what it writes there is lost.
- Memory that is used after it was freed is an error.
- ``CUDA_VISIBLE_DEVICES``, if set, lists the devices, and a process reads it once.
- Transfers have no timeout, and an abort leaves their buffers unfilled.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, ClassVar, NamedTuple

import numpy as np

from dectool._utils._types import Bytes
from dectool.backends.devices import _reference_kernels, _visibility
from dectool.backends.devices._device import (
    HANDLE,
    Device,
    DeviceConnection,
    DeviceInfo,
    Kernel,
    MemoryRegion,
    Ranks,
)
from dectool.backends.mpi.memory._shared_memory import MemoryHandle, SharedMemory, attach
from dectool.communicator.arrays._packing import _FAST
from dectool.testing.devices._checked_connection import (
    CheckedConnection,
    Mark,
    PendingWork,
    RuleError,
)

STALE = 0xAB
"""Byte of which memory consists before it has been written to."""

_PLACE = struct.Struct("<3q16s")


class _StreamProgress(NamedTuple):
    """How much work a stream had been given, and how much of the program's it had waited for."""

    stream: PendingWork
    given: int
    seen: int


class _TrackedAllocation:
    """Memory that lives as long as an object; ``used`` is when the program's stream last did."""

    def __init__(self, owner: Any, freed: Callable[[Any], Any]) -> None:
        self.owner = weakref.ref(owner, freed)
        self.used = 0


class CheckingDevice(Device):
    """The checking device of this rank.

    Args:
        number: Number of the device on its node; ranks with the same one share it. ``None``: the
            current one of those in ``CUDA_VISIBLE_DEVICES``.

    Attributes:
        tensors: PyTorch's type of device whose tensors live on this one. With another than "cpu",
            which must be in the memory of the host too, NumPy's arrays are those of the host.
        waits: How often the host has waited for the device.
        drains: How often something has been made to wait for the program's stream.
        nccl_calls: Their number by name: "connect", "group", "all_reduce" and so on.
        misaligned: Bytes of transfers that start off a multiple of 16, which NCCL copies slowly.
        allocated: Bytes of the arrays from :meth:`empty` that are alive.
        peak: The maximum of that.
        launched: The start of the latest transfer.
        fault: "stall": transfers never end. "lose": NCCL also reports a lost rank, once the
            program waits for one.
        graph: While it is a list, the work that is given is appended, to be done again.
    """

    tensors = "cpu"
    _list: ClassVar[list[str] | None] = None
    _current: ClassVar[int] = 0

    def __init__(self, number: int | None = 0) -> None:
        _FAST.clear()  # an earlier run may have taken these NumPy arrays for the host's
        self._number = number
        self._program = PendingWork()
        self._streams: weakref.WeakSet[PendingWork] = weakref.WeakSet()
        self._thread = threading.local()
        self._lock = threading.Lock()
        self._allocations: dict[int, _TrackedAllocation] = {}
        self._shared: dict[int, tuple[Any, SharedMemory | None]] = {}
        self.waits = self.drains = self.misaligned = self.allocated = self.peak = 0
        self.nccl_calls: Counter[str] = Counter()
        self.launched: Mark | None = None
        self.fault: str | None = None
        self.graph: list[Callable[[], Any]] | None = None

    @classmethod
    def initialize(cls) -> list[str]:
        """Return the list of devices, and fix it, as ``torch.cuda.is_available()`` does."""
        if CheckingDevice._list is None:
            CheckingDevice._list = _visibility.visible(os.environ)
        return CheckingDevice._list

    @classmethod
    def set_device(cls, index: int) -> None:
        """Make a device the current one, as ``torch.cuda.set_device`` does.

        Raises:
            RuleError: The process does not see that many.
        """
        if index >= len(cls.initialize()):
            raise RuleError(f"invalid device ordinal {index}: the process sees {cls._list}")
        CheckingDevice._current = index

    def listed(self) -> int | None:
        """Return the length of the list of devices, if it has been read."""
        return None if self._list is None else len(self._list)

    def select(self, index: int) -> None:
        """Make a device the current one, unless another than the first is."""
        if self._current == 0:
            self.set_device(index)

    # -- memory ------------------------------------------------------------------------------------

    def owns(self, x: Any) -> bool:
        """Tell whether ``x`` is an array with data."""
        if isinstance(x, np.ndarray):
            return self.tensors == "cpu"
        torch = sys.modules.get("torch")
        return torch is not None and isinstance(x, torch.Tensor) and x.device.type == self.tensors

    def contiguous(self, x: Any) -> Any:
        """Return an array to which the program's stream has just written."""
        if isinstance(x, np.ndarray):
            x = np.ascontiguousarray(x)
        else:
            x = x.detach().resolve_conj().resolve_neg().contiguous()
        self.access(self.memory(x), self._program)
        return x

    def empty(self, shape: tuple[int, ...], dtype: str, library: str) -> Any:
        """Return memory that the program's stream has just used."""
        if library == "torch":
            torch = sys.modules["torch"]
            x = torch.empty(shape, dtype=getattr(torch, dtype), device=self.tensors)
        else:
            x = np.empty(shape, dtype)
        memory = self.memory(x)
        self.access(memory, self._program)().fill(STALE)
        self._count(memory.nbytes)
        weakref.finalize(memory.allocation.owner(), self._count, -memory.nbytes).atexit = False
        return x

    def _count(self, nbytes: int) -> None:
        self.allocated += nbytes
        self.peak = max(self.peak, self.allocated)

    def pinned(self, nbytes: int) -> Bytes:
        """Return memory of the host."""
        return np.full(nbytes, STALE, np.uint8)

    def memory(self, flat: Any) -> MemoryRegion:
        """Return where an array lies, and to which allocation that belongs.

        Raises:
            RuleError: The array has gaps.
        """
        is_tensor = hasattr(flat, "data_ptr")
        if not (flat.is_contiguous() if is_tensor else flat.flags.c_contiguous):
            raise RuleError(
                f"an array of shape {flat.shape} is not contiguous; kernels require contiguous "
                "arrays"
            )
        if is_tensor:
            return MemoryRegion(
                flat.data_ptr(), flat.nbytes, self._allocation(flat.untyped_storage())
            )
        root = flat
        while isinstance(root.base, np.ndarray):
            root = root.base
        allocation = getattr(root.base, "allocation", None) or self._allocation(root)
        return MemoryRegion(flat.ctypes.data, flat.nbytes, allocation)

    def _allocation(self, owner: Any) -> _TrackedAllocation:
        known, key = self._allocations, id(owner)
        if key not in known:
            known[key] = _TrackedAllocation(owner, partial(known.pop, key))
        return known[key]

    def access(self, memory: MemoryRegion, stream: PendingWork) -> Callable[[], Bytes]:
        """Return the function by which work that is given to a stream now gets bytes later."""
        allocation = memory.allocation
        if stream is self._program:
            with self._lock:
                allocation.used = stream.seen = stream.seen + 1
        if allocation.used > stream.seen:
            return partial(self.pinned, memory.nbytes)
        # The memory of a graph stays with it.
        return partial(self._bytes, memory, None if self.graph is None else allocation.owner())

    def _bytes(self, memory: MemoryRegion, kept: Any) -> Bytes:
        if memory.allocation.owner() is None:
            raise RuleError(
                f"{memory.nbytes} bytes of memory were freed before the work that uses them "
                "completed; keep the array alive until an event has completed"
            )
        return self.view(memory, np.dtype(np.uint8), kept)

    # -- order -------------------------------------------------------------------------------------

    def program(self, library: str) -> Any:
        """Return the program's stream, which all libraries share here."""
        return self._program

    def stream(self) -> Any:
        """Return a new stream."""
        self._streams.add(stream := PendingWork())
        return stream

    @contextmanager
    def as_program(self, library: str, stream: Any) -> Iterator[None]:
        """Return a context whose work happens at once, and is no part of the program's."""
        self._thread.apart = True
        try:
            yield
        finally:
            self._thread.apart = False

    def record(self, stream: Any) -> Any:
        """Return an event."""
        self.drains += stream is self._program and not getattr(self._thread, "apart", False)
        return _StreamProgress(stream, stream.given, stream.seen)

    def wait(self, stream: Any, event: Any) -> None:
        """Let later work on a stream begin after an event."""
        if stream is self._program:
            event.stream.run(event.given)
        else:
            stream.seen = max(stream.seen, event.seen)
            stream.add(lambda: None, after=(event.stream, event.given))

    def synchronize(self, event: Any) -> None:
        """Do the work before an event."""
        self.waits += 1
        if not self.is_done(event):
            event.stream.run(event.given)

    def synchronize_all(self) -> None:
        """Do the work of all streams, as ``torch.cuda.synchronize()`` and ``cudaFree`` do."""
        for stream in list(self._streams):
            self.synchronize(self.record(stream))

    def is_waiting(self, event: Any) -> bool:
        """Return whether the work before an event is blocked; the rest is only deferred."""
        return bool(event.stream.running and event.stream.done < event.given)

    def is_done(self, event: Any) -> bool:
        """Tell whether the work before an event is done.

        Raises:
            RuleError: A graph is being captured.
        """
        if self.graph is not None:
            raise RuleError("cannot query an event from the host during graph capture")
        return bool(event.stream.done >= event.given)

    def poll(self, event: Any) -> bool:
        """Do the work before an event that no other rank holds up; tell whether that was all."""
        # The watchdog sees a fault only while the work is blocked in it.
        event.stream.run(event.given, block=self.fault is not None)
        return self.is_done(event)

    def is_capturing(self, stream: Any) -> bool:
        """Tell whether there is a :attr:`graph`."""
        return self.graph is not None

    # -- work --------------------------------------------------------------------------------------

    def copy(self, to: MemoryRegion, source: MemoryRegion, stream: Any) -> None:
        """Copy bytes."""
        self._do(stream, np.copyto, to, source)

    def clear(self, memory: MemoryRegion, stream: Any) -> None:
        """Set bytes to zero."""
        self._do(stream, lambda data: data.fill(0), memory)

    def launch(
        self, kernel: Kernel, out: MemoryRegion, inputs: Sequence[MemoryRegion], stream: Any
    ) -> None:
        """Run the twin of a kernel."""
        self._do(stream, partial(_reference_kernels.run, kernel), out, *inputs)

    def _do(self, stream: PendingWork, function: Callable[..., None], *used: MemoryRegion) -> None:
        accesses = [self.access(memory, stream) for memory in used]

        def work() -> None:
            function(*(access() for access in accesses))

        if self.graph is not None:
            self.graph.append(work)
        if stream is self._program:
            work()
        else:
            stream.add(work)

    # -- other ranks -------------------------------------------------------------------------------

    def identity(self) -> DeviceInfo:
        """Return the number of the device; it has no versions."""
        bus = self.initialize()[self._current] if self._number is None else str(self._number)
        offered = _visibility.count_candidates() if self._number is None else 1
        return DeviceInfo(bus, "checking device", 0, 0, offered=offered)

    def connect(self, ranks: Ranks, members: Sequence[int]) -> DeviceConnection:
        """Send by the processes."""
        self.nccl_calls["connect"] += 1
        return CheckedConnection(self, ranks, members)

    def share(self, nbytes: int) -> tuple[MemoryRegion, bytes]:
        """Return memory that other processes can map."""
        shared = SharedMemory(nbytes)
        ctypes.memset(shared.map, STALE, nbytes)
        return self._mapped(shared.map, shared), _PLACE.pack(*shared.place).ljust(HANDLE)

    def reach(self, handle: bytes) -> MemoryRegion | None:
        """Map the memory of another process."""
        return self._mapped(attach(MemoryHandle(*_PLACE.unpack_from(handle))), None)

    def _mapped(self, buffer: Any, shared: SharedMemory | None) -> MemoryRegion:
        self._shared[ctypes.addressof(buffer)] = buffer, shared
        return MemoryRegion(ctypes.addressof(buffer), len(buffer), self._allocation(buffer))

    def view(
        self, memory: MemoryRegion, dtype: np.dtype[Any], owner: object
    ) -> np.ndarray[Any, Any]:
        """Return memory as an array of NumPy."""
        if not memory.nbytes:
            return np.empty(0, dtype)
        shape, data = (memory.nbytes // dtype.itemsize,), (memory.address, False)
        interface = {"shape": shape, "typestr": dtype.str, "data": data, "version": 3}
        base = SimpleNamespace(
            __array_interface__=interface, allocation=memory.allocation, owner=owner
        )
        return np.asarray(base)

    def release(self, memory: MemoryRegion, *, own: bool) -> None:
        """Unmap memory; others that still read this rank's own find stale bytes."""
        buffer, _ = self._shared.pop(memory.address)
        if own:
            ctypes.memset(buffer, STALE, len(buffer))
