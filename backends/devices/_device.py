"""The device interface, implemented with CuPy, with PyTorch, and by a mock for tests.

Work on a stream runs asynchronously, in the order in which it was enqueued. Events express
dependencies between streams. The rest of this package is written against these classes, so tests
without a GPU run the same code as a cluster.
"""

from __future__ import annotations

import abc
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, Protocol

import numpy as np

from dectool._utils._types import Bytes
from dectool.communicator.arrays._packing import Scratch

if TYPE_CHECKING:
    from dectool.compression import Compressor


MOST_TERMS = 16
"""Maximum number of terms in one :class:`WeightedSum`; must match `cuda_sums.h`."""

HANDLE = 64
"""Size of a handle of :meth:`Device.share` [byte]."""


class MemoryRegion(NamedTuple):
    """A region of device or host memory.

    Attributes:
        address: Address of its first byte.
        nbytes: Its size [byte].
        allocation: The allocation that contains it, if the device tracks allocations.
    """

    address: int
    nbytes: int
    allocation: Any = None

    def part(self, start: int, nbytes: int) -> MemoryRegion:
        """Return the region of ``nbytes`` bytes at offset ``start``."""
        return MemoryRegion(self.address + start, nbytes, self.allocation)


class DeviceInfo(NamedTuple):
    """Description of a device, which the ranks exchange.

    Attributes:
        bus: PCI address of the GPU.
        model: Model name of the GPU.
        driver: CUDA version of the driver, 12040 for 12.4.
        nccl: Version of NCCL, 22707 for 2.27.7; ``None`` without it.
        mig: Name of the MIG instance, if the device is a partition of a GPU.
        offered: Number of GPUs among which the rank's was chosen.
        by_torch: Whether the transport is ``torch.distributed``, which reports no driver version.
    """

    bus: str
    model: str
    driver: int
    nccl: int | None
    mig: str = ""
    offered: int = 1
    by_torch: bool = False

    def __str__(self) -> str:
        version = self.nccl
        nccl = (
            "no NCCL"
            if version is None
            else f"NCCL {version // 10000}.{version // 100 % 100}.{version % 100}"
        )
        # This transport reports no driver version, and the NCCL version 0 stands for Gloo.
        if self.by_torch:
            return f"{self.model}, torch.distributed" + (f", {nccl}" if version != 0 else "")
        cuda = f"{self.driver // 1000}.{self.driver % 1000 // 10}"
        return f"{self.model}, driver for CUDA {cuda}, {nccl}"


class WeightedSum(NamedTuple):
    """(zero + Σ weight · term) / divisor, rounded as by :func:`dectool._kernels.weighted_sum`."""

    weights: Sequence[float]
    dtype: str
    zero: float = 0.0
    divisor: int = 1


class Convert(NamedTuple):
    """Conversion from float32 to half precision, or back."""

    source: str
    target: str


class Encode(NamedTuple):
    """Compression of a vector of ``size`` elements; the second input is a workspace.

    ``random`` is the state of the NumPy ``PCG64`` that a randomized compressor draws from. Without
    it, a third input has that state, packed by `_generators.py`.
    """

    compressor: Compressor
    size: int
    dtype: str
    random: Any = None


class Decode(NamedTuple):
    """Decompression; with a ``weight`` (min-max only), adds the scaled result to the output.

    Half precision takes no weight; its second input is a workspace of ``size`` float32 elements.
    """

    compressor: Compressor
    size: int
    dtype: str
    weight: float | None = None


class RowSum(NamedTuple):
    """(zero + Σ rows of the input) / divisor, plus ``weight`` times a second input if there is one.

    An output that is longer than a row is padded with zeros. The defaults change no bit.
    """

    dtype: str
    rows: int = 1
    zero: float = -0.0
    divisor: int = 1
    weight: float = 1.0


class KernelCall(NamedTuple):
    """A kernel in a :class:`KernelSequence`, with its output and inputs.

    Each region's ``allocation`` is the index of an operand, and its address an offset into that.
    """

    kernel: Encode | Decode | RowSum
    regions: tuple[MemoryRegion, ...]

    def select(self, operands: Sequence[Any]) -> list[Any]:
        """Return the output and inputs as slices of arrays of bytes."""
        return [operands[index][start : start + nbytes] for start, nbytes, index in self.regions]


@dataclass(frozen=True, eq=False)
class KernelSequence:
    """Kernels that are planned once, on parts of some operands, any of which they may write.

    The calls of a batch are independent and differ only in size, so CUDA launches them together.
    The last operand holds the table of :func:`._packed_launches.pack_sequence`.
    """

    batches: Sequence[Sequence[KernelCall]]

    def __iter__(self) -> Iterator[KernelCall]:
        return chain.from_iterable(self.batches)


Kernel = WeightedSum | Convert | Encode | Decode | RowSum | KernelSequence


class DeviceCollective(NamedTuple):
    """An NCCL collective; those that do not reduce operate on raw bytes.

    There is no mean, because NCCL never offloads it to the reduction units of an NVSwitch (NVLS).
    """

    name: Literal["all_reduce", "reduce_scatter", "all_gather", "all_to_all", "broadcast"]
    dtype: str = "uint8"
    root: int = 0

    def allocate(self, buffers: Sequence[Any], n: int) -> list[Any]:
        """Return buffers for the results among n ranks; scratch buffers are used in place."""
        if self.name == "all_gather":
            return [x.empty((n, *x.shape)) for x in buffers]
        if self.name == "reduce_scatter":
            return [x.empty(x.shape[1:]) for x in buffers]
        if self.name == "all_to_all":
            return [x.empty() for x in buffers]
        # `Scratch` marks buffers that the caller has given up, and that may be overwritten.
        return [x if type(buffers) is Scratch else x.empty() for x in buffers]

    def count_traffic(self, nbytes: int, rank: int, n: int) -> tuple[int, int]:
        """Return the messages and bytes that a rank sends in a ring; NCCL does not tell its own.

        ``nbytes`` is the size of this rank's input, and ``n`` the number of ranks. In a broadcast,
        the last rank of the ring, just before the root, sends nothing.
        """
        return {
            "all_reduce": (2 * (n - 1), 2 * (n - 1) * nbytes // n),
            "reduce_scatter": (n - 1, (n - 1) * nbytes // n),
            "all_gather": (n - 1, (n - 1) * nbytes),
            "all_to_all": (n - 1, (n - 1) * nbytes // n),
            "broadcast": (0, 0) if (rank + 1) % n == self.root else (1, nbytes),
        }[self.name]


TRANSFER = "a transfer between devices"
"""The only topic that all communicators share."""


class Ranks(Protocol):
    """Host-side object messaging between the processes of a communicator, as devices need it.

    Attributes:
        node: Identifier of this rank's node.
        members: World ranks of the processes.
        is_world: Whether they include all ranks of the run.
    """

    rank: int
    size: int
    node: int
    members: tuple[int, ...]
    is_world: bool

    def tell(self, content: Any, dest: int, topic: Hashable) -> None:
        """Send an object without blocking."""

    def listen(self, source: int, topic: Hashable) -> Any:
        """Post a receive for the next object; the receipt is ``complete`` once it arrives."""

    def hear(self, receipts: Sequence[Any]) -> list[Any]:
        """Wait for receipts and return their objects."""

    def settled(self, receipts: Sequence[Any]) -> bool:
        """Return whether each object has arrived or can no longer arrive."""

    def idle(self, until: Callable[[], bool]) -> None:
        """Wait for a condition as for a GPU: with no timeout, and no background operations."""

    def look(self) -> None:
        """Process incoming messages without blocking."""

    def meanwhile(self, go_on: Callable[[], Sequence[Any]]) -> None:
        """Register a callback to run while the rank waits; it returns its pending receipts."""


class DeviceConnection(abc.ABC):
    """Asynchronous device-to-device communication with NCCL semantics.

    The first send to a rank, and the first receive from one, may block the host until that rank
    makes the matching call. All ranks must issue calls in the same order, across all connections.
    """

    @abc.abstractmethod
    def group(self) -> AbstractContextManager[Any]:
        """Return a context that batches sends and receives, and launches them on exit."""

    @abc.abstractmethod
    def send(self, memory: MemoryRegion, rank: int, stream: Any) -> None:
        """Send to a rank, which must receive the same size; may block outside a group."""

    @abc.abstractmethod
    def receive(self, memory: MemoryRegion, rank: int, stream: Any) -> None:
        """Receive the next message from a rank."""

    @abc.abstractmethod
    def collective(
        self, call: DeviceCollective, out: MemoryRegion, x: MemoryRegion, stream: Any
    ) -> None:
        """Enqueue a collective; ``out`` may alias ``x``, except in an all-to-all."""

    @abc.abstractmethod
    def failure(self) -> str | None:
        """Return the asynchronous error, such as the loss of another rank, if there is one."""

    @abc.abstractmethod
    def close(self) -> None:
        """Abort; transfers end without filling their buffers. Blocks while CUDA graphs use it."""


class Device(abc.ABC):
    """The device of this rank.

    Attributes:
        libraries: The supported array libraries: "torch", and "array" for CuPy.
        check: Raises if a transfer has failed; ``None`` while the device has no connection.
        _has_stream_pools: Whether memory that is allocated within :meth:`as_program` is reused only
            by later work on that stream.
    """

    libraries: ClassVar[tuple[str, ...]] = ("torch", "array")
    check: Callable[[], None] | None = None
    _has_stream_pools: ClassVar[bool] = False

    @abc.abstractmethod
    def listed(self) -> int | None:
        """Return the number of visible GPUs; ``None`` if CUDA is not initialized yet.

        CUDA reads ``CUDA_VISIBLE_DEVICES`` once, at its first use in a process.
        """

    @abc.abstractmethod
    def select(self, index: int) -> None:
        """Make a GPU the current one, unless the program has chosen one."""

    # -- memory ------------------------------------------------------------------------------------

    @abc.abstractmethod
    def owns(self, x: Any) -> bool:
        """Return whether an array is on this type of device."""

    @abc.abstractmethod
    def contiguous(self, x: Any) -> Any:
        """Return the array if it is contiguous, otherwise a contiguous copy."""

    @abc.abstractmethod
    def empty(self, shape: tuple[int, ...], dtype: str, library: str) -> Any:
        """Allocate an uninitialized array from the pool of a library, "torch" or "array".

        Work already enqueued on the program's stream may still use the memory, and later work on
        that stream may reuse it as soon as the array is released.

        Raises:
            BackendError: Out of memory; the message includes the requested size.
        """

    @abc.abstractmethod
    def memory(self, flat: Any) -> MemoryRegion:
        """Return the memory region of a contiguous device or host array."""

    @abc.abstractmethod
    def pinned(self, nbytes: int) -> Bytes:
        """Allocate pinned host memory, for asynchronous copies.

        The memory is freed with the last reference to the array, so the caller must keep one until
        the work that uses it has completed.
        """

    # -- streams and events ------------------------------------------------------------------------

    @abc.abstractmethod
    def program(self, library: str) -> Any:
        """Return the program's current stream in an array library."""

    @abc.abstractmethod
    def stream(self) -> Any:
        """Create a stream with higher priority than the program's streams."""

    @abc.abstractmethod
    def as_program(self, library: str, stream: Any) -> AbstractContextManager[Any]:
        """Return a context in which a stream is the current one of this thread."""

    @abc.abstractmethod
    def record(self, stream: Any) -> Any:
        """Record an event that completes with all work enqueued on a stream so far."""

    @abc.abstractmethod
    def wait(self, stream: Any, event: Any) -> None:
        """Make future work on a stream wait for an event."""

    @abc.abstractmethod
    def synchronize(self, event: Any) -> None:
        """Block the host until an event has completed, or until :attr:`check` raises."""

    def _poll_until_done(self, event: Any) -> None:
        """Wait for an event that may follow a failed transfer, and so never complete."""
        began = time.monotonic()
        while self.check is not None and not self.is_done(event):
            self.check()
            time.sleep(min(0.01 * (time.monotonic() - began), 0.01))

    @abc.abstractmethod
    def is_done(self, event: Any) -> bool:
        """Return whether an event has completed; raise if the device has failed."""

    def poll(self, event: Any) -> bool:
        """Like :meth:`is_done`, for a caller that repeats the call until it is true."""
        return self.is_done(event)

    @abc.abstractmethod
    def is_waiting(self, event: Any) -> bool:
        """Return whether an event is pending; safe on another thread during graph capture."""

    @abc.abstractmethod
    def is_capturing(self, stream: Any) -> bool:
        """Return whether a stream is capturing a CUDA graph, which forbids waiting for it."""

    # -- work --------------------------------------------------------------------------------------

    @abc.abstractmethod
    def copy(self, to: MemoryRegion, source: MemoryRegion, stream: Any) -> None:
        """Copy bytes, in any direction."""

    @abc.abstractmethod
    def clear(self, memory: MemoryRegion, stream: Any) -> None:
        """Set bytes to zero."""

    def can_compress(self, compressor: Compressor) -> bool:
        """Return whether there are kernels for the ``device_dtypes`` of a compressor."""
        return True

    @abc.abstractmethod
    def launch(
        self, kernel: Kernel, out: MemoryRegion, inputs: Sequence[MemoryRegion], stream: Any
    ) -> None:
        """Launch a kernel, bitwise identical to the CPU kernel; ``out`` is not empty."""

    # -- other ranks -------------------------------------------------------------------------------

    @abc.abstractmethod
    def identity(self) -> DeviceInfo:
        """Return the PCI address, model, and driver and NCCL versions."""

    @abc.abstractmethod
    def connect(self, ranks: Ranks, members: Sequence[int]) -> DeviceConnection:
        """Connect ranks that have distinct devices; collective over ``members``."""

    @abc.abstractmethod
    def share(self, nbytes: int) -> tuple[MemoryRegion, bytes]:
        """Allocate memory that other ranks of the node can map; return it and its handle."""

    @abc.abstractmethod
    def reach(self, handle: bytes) -> MemoryRegion | None:
        """Map the memory of another rank and return its start; ``None`` if inaccessible."""

    @abc.abstractmethod
    def view(self, memory: MemoryRegion, dtype: np.dtype[Any], owner: object) -> Any:
        """Return a flat array over shared memory; it and its views keep ``owner`` alive."""

    @abc.abstractmethod
    def release(self, memory: MemoryRegion, *, own: bool) -> None:
        """Release shared memory; the owner may do so only after all other ranks have."""
