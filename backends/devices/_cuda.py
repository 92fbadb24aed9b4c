"""The CUDA device, implemented with CuPy."""

from __future__ import annotations

import importlib
import logging
import math
import sys
import weakref
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool._utils._optional import require
from dectool._utils._types import Bytes
from dectool.backends.devices import _driver, _nccl, _visibility
from dectool.backends.devices._device import (
    Device,
    DeviceCollective,
    DeviceConnection,
    DeviceInfo,
    Kernel,
    MemoryRegion,
    Ranks,
)
from dectool.communicator.arrays._layout import itemsize
from dectool.errors import ArgumentError, BackendError

if TYPE_CHECKING:
    from dectool.backends.devices._kernel_module import KernelModule
    from dectool.compression import Compressor

# Values of cudaError_t.
_NO_MEMORY = 2
_NOT_READY = 600

_idle_streams: defaultdict[int, deque[Any]] = defaultdict(deque)
"""The streams of each GPU that nothing uses anymore."""


class _ExternalStream(NamedTuple):
    """Wraps a raw stream handle in the ``__cuda_stream__`` protocol."""

    handle: int

    def __cuda_stream__(self) -> tuple[int, int]:
        return 0, self.handle


def extra() -> str:
    """Return the dectool extra for PyTorch's CUDA version; by default, that of the PyPI build."""
    cuda = getattr(getattr(sys.modules.get("torch"), "version", None), "cuda", None) or ""
    return "cuda12" if cuda.startswith("12") else "cuda13"


def check_same_gpu(number: int, current: int) -> None:
    """Raise ``ArgumentError`` if an array is not on this rank's GPU."""
    if number != current:
        raise ArgumentError(
            f"got an array on GPU {number}, but this rank uses GPU {current}; move it there, as in "
            f"x.to('cuda:{current}')"
        )


@contextmanager
def use_torch_stream(stream: Any) -> Iterator[None]:
    """Make a stream of PyTorch the current one, without opening another GPU.

    On exit, ``torch.cuda.stream`` creates a context on the GPU that was current before. That is
    GPU 0 in every new thread, and in a script that never calls ``set_device``.
    """
    cuda = sys.modules["torch"].cuda
    # PyTorch resolves an index several times faster than a device, and this runs for each kernel.
    with cuda.device(stream.device_index):
        previous = cuda.current_stream(stream.device_index)
        cuda.set_stream(stream)
        try:
            yield
        finally:
            cuda.set_stream(previous)


@final
class CudaDevice(Device):
    """This rank's GPU, shared by CuPy and PyTorch; determined by the first array passed.

    The program's current GPU may be another one, so every CUDA call is made in :meth:`_on_gpu`.
    """

    _has_stream_pools = True
    _number: int | None = None

    @cached_property
    def _cupy(self) -> Any:
        return require("cupy", extra=extra(), purpose="sending GPU arrays")

    @property
    def _gpu(self) -> int:
        """The number of this rank's GPU; before the first array, that of the current one."""
        if self._number is None:
            self._number = self._cupy.cuda.runtime.getDevice()
        return self._number

    def _on_gpu(self) -> AbstractContextManager[None]:
        """Return a context in which this rank's GPU is the current one of this thread."""
        gpu = self._gpu
        return nullcontext() if self._cupy.cuda.runtime.getDevice() == gpu else _driver.use_gpu(gpu)

    def listed(self) -> int | None:
        """Return the number of visible GPUs, if CUDA is initialized."""
        return _driver.device_count()

    def select(self, index: int) -> None:
        """Set the current GPU, unless one other than GPU 0 is already selected."""
        # GPU 0 is the default, so any other is a choice that the program has made.
        torch = sys.modules.get("torch")
        if torch is not None and torch.cuda.is_available():
            if torch.cuda.current_device() == 0:
                torch.cuda.set_device(index)
            return
        with suppress(ImportError, RuntimeError):  # the program may use only the CPU
            runtime = self._cupy.cuda.runtime
            if runtime.getDevice() == 0:
                runtime.setDevice(index)

    @cached_property
    def _module(self) -> KernelModule | None:
        """The compiled kernels; ``None`` if NVRTC fails, and PyTorch's operators can stand in."""
        from dectool.backends.devices._kernel_module import (
            load_module,  # lazy: imports the compressors
        )

        cuda = self._cupy.cuda
        try:
            major, _ = cuda.nvrtc.getVersion()  # also loads the library
            return load_module(self._gpu, major, int(cuda.Device(self._gpu).compute_capability))
        except (BackendError, ImportError, OSError, RuntimeError) as error:
            if "torch" not in sys.modules:
                raise
            logging.getLogger("dectool").warning("%s. Compression will be slower", error)
            return None

    @cached_property
    def _operators(self) -> Any:
        return importlib.import_module("dectool.backends.devices._torch_kernels")

    def can_compress(self, compressor: Compressor) -> bool:
        """Return whether the kernels are available, or a compressor has operators."""
        # Before the first array, the GPU is not known. Compression asks again once it has one.
        if self._number is None or self._module is not None:
            return True
        return bool(self._operators.can_compress(compressor))

    # -- memory ------------------------------------------------------------------------------------

    def owns(self, x: Any) -> bool:
        """Return whether ``x`` is a CUDA tensor or another CUDA array.

        The first CUDA tensor also determines which GPU this rank uses from then on.
        """
        torch = sys.modules.get("torch")
        if torch is not None and isinstance(x, torch.Tensor):
            if x.device.type == "cuda" and self._number is None:
                self._number = x.device.index  # a script may use "cuda:1" without set_device
            return bool(x.device.type == "cuda")
        return not isinstance(x, np.ndarray) and hasattr(x, "__cuda_array_interface__")

    def contiguous(self, x: Any) -> Any:
        """Return a contiguous array.

        Other CUDA arrays than tensors are converted to CuPy's. The first array determines which GPU
        this rank uses.

        Raises:
            ArgumentError: ``x`` is on a different GPU than earlier arrays.
        """
        is_tensor = hasattr(x, "data_ptr")
        if not is_tensor and not isinstance(x, self._cupy.ndarray):
            x = self._cupy.asarray(x)
        number = x.device.index if is_tensor else x.device.id
        if self._number is None:
            self._number = number
        check_same_gpu(number, self._number)
        if is_tensor:
            # Lazy conjugation and negation must be applied, since the raw memory is sent.
            return x.detach().resolve_conj().resolve_neg().contiguous()
        with self._on_gpu():
            return self._cupy.ascontiguousarray(x)

    def empty(self, shape: tuple[int, ...], dtype: str, library: str) -> Any:
        """Return an uninitialized array.

        Raises:
            BackendError: There is not enough memory.
        """
        try:
            if library == "torch":
                torch = sys.modules["torch"]
                return torch.empty(shape, dtype=getattr(torch, dtype), device=self._gpu)
            with self._on_gpu():
                return self._cupy.empty(shape, dtype)
        except Exception as error:
            # PyTorch and CuPy each have their own class for this error.
            if "OutOfMemory" not in type(error).__name__:
                raise
            nbytes = math.prod(shape) * itemsize(dtype)
            raise self._out_of_memory_error(f"an array of {dtype}{list(shape)}", nbytes) from error

    def _out_of_memory_error(self, what: str, nbytes: int) -> BackendError:
        """Return the error for a failed allocation, with the GPU's free memory."""
        with self._on_gpu():
            free, total = self._cupy.cuda.runtime.memGetInfo()
        return BackendError(
            f"GPU out of memory: tried to allocate {nbytes} bytes for {what}, but only {free} of "
            f"{total} bytes are free; use smaller buckets or fewer neighbors"
        )

    def memory(self, flat: Any) -> MemoryRegion:
        """Return the memory region of a contiguous array."""
        if isinstance(flat, np.ndarray):
            return MemoryRegion(flat.ctypes.data, flat.nbytes)
        if hasattr(flat, "data_ptr"):
            return MemoryRegion(flat.data_ptr(), flat.nbytes)
        return MemoryRegion(flat.data.ptr, flat.nbytes)

    def pinned(self, nbytes: int) -> Bytes:
        """Allocate pinned memory from CuPy's pool."""
        if not nbytes:
            return np.empty(0, np.uint8)
        with self._on_gpu():
            return np.frombuffer(self._cupy.cuda.alloc_pinned_memory(nbytes), np.uint8, nbytes)

    # -- streams and events ------------------------------------------------------------------------

    def program(self, library: str) -> Any:
        """Return the stream on which the user's program currently enqueues work, as a CuPy stream.

        ``library`` is "torch" for PyTorch's current stream, and otherwise CuPy's is returned.
        """
        cuda = self._cupy.cuda
        with self._on_gpu():
            if library != "torch":
                return cuda.get_current_stream()
            current = sys.modules["torch"].cuda.current_stream(self._gpu)
            return cuda.Stream.from_external(_ExternalStream(current.cuda_stream))

    @contextmanager
    def as_program(self, library: str, stream: Any) -> Iterator[None]:
        """Return a context in which a stream is the current one of PyTorch or CuPy."""
        if library == "torch":
            with use_torch_stream(sys.modules["torch"].cuda.ExternalStream(stream.ptr, self._gpu)):
                yield
        else:
            with self._on_gpu(), stream:
                yield

    def stream(self) -> Any:
        """Return a high-priority stream, which is reused after its last use, and never destroyed.

        PyTorch keeps the handle of the stream on which it has allocated memory, and may synchronize
        with it whenever it frees that memory.
        """
        streams = self._cupy.cuda.Stream
        idle = _idle_streams[self._gpu]
        with self._on_gpu():
            try:
                owner = idle.pop()
            except IndexError:
                owner = streams(non_blocking=True, priority=-1)
            stream = streams.from_external(_ExternalStream(owner.ptr))
        weakref.finalize(stream, idle.append, owner)
        return stream

    def record(self, stream: Any) -> Any:
        """Record an event on a stream."""
        with self._on_gpu():
            event = self._cupy.cuda.Event(disable_timing=True)
            event.record(stream)
        return event

    def wait(self, stream: Any, event: Any) -> None:
        """Make future work on a stream wait for an event."""
        with self._on_gpu():
            stream.wait_event(event)

    def synchronize(self, event: Any) -> None:
        """Block the host until an event has completed."""
        self._poll_until_done(event)
        with self._on_gpu():
            event.synchronize()

    def is_done(self, event: Any) -> bool:
        """Return whether an event has completed.

        Raises:
            BackendError: CUDA reports an error, which ``event.done`` would take for "not yet".
        """
        runtime = self._cupy.cuda.runtime
        with self._on_gpu():
            status: int = runtime.eventQuery(event.ptr)
        if status not in (0, _NOT_READY):
            raise BackendError(
                f"GPU {self._gpu} has failed: {runtime.CUDARuntimeError(status)}; any earlier "
                "kernel may be the cause, which CUDA_LAUNCH_BLOCKING=1 helps to find"
            )
        return status == 0

    def is_waiting(self, event: Any) -> bool:
        """Return whether an event is still pending."""
        _driver.ignore_captures()
        return not self.is_done(event)

    def is_capturing(self, stream: Any) -> bool:
        """Return whether a stream is capturing a CUDA graph; the default stream never is."""
        if not stream.ptr:
            return False
        with self._on_gpu():
            return bool(stream.is_capturing())

    # -- work --------------------------------------------------------------------------------------

    def copy(self, to: MemoryRegion, source: MemoryRegion, stream: Any) -> None:
        """Copy bytes; CUDA infers the direction from the addresses."""
        runtime = self._cupy.cuda.runtime
        if to.nbytes:
            with self._on_gpu():
                runtime.memcpyAsync(
                    to.address, source.address, to.nbytes, runtime.memcpyDefault, stream.ptr
                )

    def clear(self, memory: MemoryRegion, stream: Any) -> None:
        """Set bytes to zero."""
        if memory.nbytes:
            with self._on_gpu():
                self._cupy.cuda.runtime.memsetAsync(memory.address, 0, memory.nbytes, stream.ptr)

    def launch(
        self, kernel: Kernel, out: MemoryRegion, inputs: Sequence[MemoryRegion], stream: Any
    ) -> None:
        """Enqueue a kernel on a stream."""
        if self._module is not None:
            self._module.launch(kernel, out, inputs, stream.ptr)
            return
        torch = sys.modules["torch"]
        with use_torch_stream(torch.cuda.ExternalStream(stream.ptr, self._gpu)):
            views = (self.view(memory, np.dtype(np.uint8), memory) for memory in (out, *inputs))
            tensors = (torch.as_tensor(view, device=f"cuda:{self._gpu}") for view in views)
            self._operators.run(kernel, *tensors)

    # -- other ranks -------------------------------------------------------------------------------

    def identity(self) -> DeviceInfo:
        """Return the GPU's PCI address and model, and the driver and NCCL versions."""
        runtime = self._cupy.cuda.runtime
        model = runtime.getDeviceProperties(self._gpu)["name"].decode()
        bus = str(runtime.deviceGetPCIBusId(self._gpu))
        driver = runtime.driverGetVersion()
        return DeviceInfo(
            bus, model, driver, _nccl.version(), _visibility.mig(), _visibility.count_candidates()
        )

    def connect(self, ranks: Ranks, members: Sequence[int]) -> DeviceConnection:
        """Create an NCCL communicator, and connect the algorithms for small collectives.

        NCCL connects each algorithm at its first use, which blocks until all ranks make that call.
        One element connects the ring, which a broadcast always uses, and the all-reduce for that
        size. Others, such as NVLS, connect in the first call that selects them.
        """
        stream = self.stream()
        dummy = self.empty((1,), "float32", "array")
        connection = _nccl.NcclConnection(ranks, members, self._on_gpu)
        memory = self.memory(dummy)
        self.wait(stream, self.record(self.program("array")))  # the pool is ordered by that stream
        for call in (
            DeviceCollective("all_reduce", "float32"),
            DeviceCollective("broadcast", root=members[0]),
        ):
            connection.collective(call, memory, memory, stream)
        self.synchronize(self.record(stream))
        return connection

    def share(self, nbytes: int) -> tuple[MemoryRegion, bytes]:
        """Allocate with ``cudaMalloc``; an IPC handle to pooled memory exposes the whole block.

        Raises:
            BackendError: There is not enough memory.
        """
        runtime = self._cupy.cuda.runtime
        with self._on_gpu():
            try:
                address = runtime.malloc(nbytes)
            except runtime.CUDARuntimeError as error:
                if error.status != _NO_MEMORY:
                    raise
                raise self._out_of_memory_error("shared memory", nbytes) from error
            return MemoryRegion(address, nbytes), runtime.ipcGetMemHandle(address)

    def reach(self, handle: bytes) -> MemoryRegion | None:
        """Map the memory of another process; ``None`` without peer access to its GPU.

        ``handle`` is a CUDA IPC handle from :meth:`share`. It does not tell the size, so the region
        has size 0, and callers take parts of it.
        """
        runtime = self._cupy.cuda.runtime
        with self._on_gpu(), suppress(runtime.CUDARuntimeError):
            return MemoryRegion(runtime.ipcOpenMemHandle(handle), 0)
        self.is_done(self.record(self.program("array")))  # raises if the GPU itself has failed
        return None

    def view(self, memory: MemoryRegion, dtype: np.dtype[Any], owner: object) -> Any:
        """Return a CuPy view of shared memory."""
        cuda = self._cupy.cuda
        shape = (memory.nbytes // dtype.itemsize,)
        with self._on_gpu():
            lent = cuda.UnownedMemory(memory.address, memory.nbytes, owner, self._gpu)
            return self._cupy.ndarray(shape, dtype, cuda.MemoryPointer(lent, 0))

    def release(self, memory: MemoryRegion, *, own: bool) -> None:
        """Free this rank's shared memory, or unmap that of another rank."""
        runtime = self._cupy.cuda.runtime
        with self._on_gpu():
            (runtime.free if own else runtime.ipcCloseMemHandle)(memory.address)
