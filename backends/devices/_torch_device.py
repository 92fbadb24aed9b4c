"""Devices that require only PyTorch, and communicate through ``torch.distributed``.

:class:`TorchDevice` contains the device-independent code. :class:`TorchGpu` adds CUDA or ROCm
streams, and `_gloo.py` runs the same code on CPUs. PyTorch is imported lazily, with the first
array, because every run creates a device.
"""

from __future__ import annotations

import abc
import ctypes
import importlib
import logging
import math
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, final

import numpy as np

from dectool._utils._optional import require
from dectool._utils._types import Bytes
from dectool.backends.devices import _cuda, _driver, _visibility
from dectool.backends.devices._device import (
    HANDLE,
    Device,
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


class TorchDevice(Device):
    """A device implemented with PyTorch operators; it does not support shared memory."""

    libraries: ClassVar[tuple[str, ...]] = ("torch",)

    @cached_property
    def torch(self) -> Any:
        """PyTorch."""
        return require("torch", extra="torch", purpose="the torch.distributed transport")

    @property
    @abc.abstractmethod
    def place(self) -> Any:
        """The ``torch.device``."""

    @abc.abstractmethod
    def submit(self, stream: Any, work: Callable[[], Any]) -> None:
        """Enqueue the operators that ``work`` calls on a stream."""

    @cached_property
    def _kernels(self) -> Any:
        return importlib.import_module("dectool.backends.devices._torch_kernels")

    # -- memory ------------------------------------------------------------------------------------

    def contiguous(self, x: Any) -> Any:
        """Return a contiguous array."""
        if isinstance(x, np.ndarray):
            return np.ascontiguousarray(x)
        return x.detach().resolve_conj().resolve_neg().contiguous()

    def empty(self, shape: tuple[int, ...], dtype: str, library: str) -> Any:
        """Return an uninitialized tensor.

        Raises:
            BackendError: There is not enough memory.
        """
        torch = self.torch
        try:
            return torch.empty(shape, dtype=getattr(torch, dtype), device=self.place)
        except torch.cuda.OutOfMemoryError as error:
            raise BackendError(
                f"GPU out of memory: tried to allocate {math.prod(shape) * itemsize(dtype)} bytes "
                f"for an array of {dtype}{list(shape)}; use smaller buckets or fewer neighbors"
            ) from error

    def memory(self, flat: Any) -> MemoryRegion:
        """Return the region of a contiguous array; its allocation is the array or its storage."""
        if isinstance(flat, np.ndarray):
            return MemoryRegion(flat.ctypes.data, flat.nbytes, flat)
        return MemoryRegion(flat.data_ptr(), flat.nbytes, flat.untyped_storage())

    def tensor(self, memory: MemoryRegion) -> Any:
        """Return a flat uint8 tensor over ``memory``, valid as long as ``memory`` is alive."""
        torch = self.torch
        storage = memory.allocation
        if not memory.nbytes:
            return torch.empty(0, dtype=torch.uint8, device=self.place)
        if isinstance(storage, np.ndarray):  # may be read-only, which tensors do not support
            data = (ctypes.c_char * memory.nbytes).from_address(memory.address)
            return torch.frombuffer(data, dtype=torch.uint8)
        empty = torch.empty(0, dtype=torch.uint8, device=storage.device)
        return empty.set_(storage, memory.address - storage.data_ptr(), (memory.nbytes,))

    # -- work --------------------------------------------------------------------------------------

    def copy(self, to: MemoryRegion, source: MemoryRegion, stream: Any) -> None:
        """Copy bytes."""
        self.submit(stream, lambda: self.tensor(to).copy_(self.tensor(source), non_blocking=True))

    def clear(self, memory: MemoryRegion, stream: Any) -> None:
        """Set bytes to zero."""
        self.submit(stream, lambda: self.tensor(memory).zero_())

    def can_compress(self, compressor: Compressor) -> bool:
        """Return whether the compressor is ``Cast`` or ``MinMax8``."""
        return bool(self._kernels.can_compress(compressor))

    def launch(
        self, kernel: Kernel, out: MemoryRegion, inputs: Sequence[MemoryRegion], stream: Any
    ) -> None:
        """Run the operators of a kernel."""
        self.submit(stream, lambda: self._kernels.run(kernel, *map(self.tensor, (out, *inputs))))

    # -- other ranks -------------------------------------------------------------------------------

    def share(self, nbytes: int) -> tuple[MemoryRegion, bytes]:
        """Allocate memory that other ranks cannot map, so windows fall back to messages."""
        return self.memory(self.empty((nbytes,), "uint8", "torch")), os.urandom(HANDLE)

    def reach(self, handle: bytes) -> None:
        """Return ``None``: the memory of other ranks cannot be mapped."""

    def view(self, memory: MemoryRegion, dtype: np.dtype[Any], owner: object) -> Any:
        """Return memory as a flat tensor."""
        return self.tensor(memory).view(getattr(self.torch, dtype.name))

    def release(self, memory: MemoryRegion, *, own: bool) -> None:
        """Do nothing: PyTorch frees the memory with its last tensor."""


@final
class TorchGpu(TorchDevice):
    """This rank's NVIDIA or AMD GPU, determined by the first tensor passed."""

    _has_stream_pools = True
    _number: int | None = None

    @property
    def place(self) -> Any:
        """The GPU; every new thread starts with GPU 0 as its current one."""
        if self._number is None:
            self._number = self.torch.cuda.current_device()
        return self.torch.device("cuda", self._number)

    def listed(self) -> int | None:
        """Return the number of visible GPUs; ``None`` if the list can still be changed."""
        torch = sys.modules.get("torch")
        if torch is not None and torch.version.hip:  # HIP cannot be queried uninitialized
            return int(torch.cuda.device_count())
        return _driver.device_count()

    def select(self, index: int) -> None:
        """Set the current GPU, unless one other than GPU 0 is already selected."""
        cuda = self.torch.cuda
        if cuda.is_available() and cuda.current_device() == 0:
            cuda.set_device(index)

    def owns(self, x: Any) -> bool:
        """Return whether ``x`` is a tensor on a GPU.

        The first CUDA tensor also determines which GPU this rank uses from then on.

        Raises:
            MissingDependencyError: It is another array on a GPU, and CuPy is not installed.
            ArgumentError: It is such an array, and this transport was requested.
        """
        torch = sys.modules.get("torch")
        if torch is not None and isinstance(x, torch.Tensor):
            if x.device.type == "cuda" and self._number is None:
                self._number = x.device.index
            return bool(x.device.type == "cuda")
        if isinstance(x, np.ndarray) or not hasattr(x, "__cuda_array_interface__"):
            return False
        require("cupy", extra=_cuda.extra(), purpose="sending GPU arrays other than tensors")
        raise ArgumentError(
            f"DECTOOL_TRANSPORT=torch sends only tensors, but got {type(x).__name__}; unset the "
            "variable, or pass torch.as_tensor(x)"
        )

    def contiguous(self, x: Any) -> Any:
        """Return a contiguous tensor.

        Raises:
            ArgumentError: ``x`` is on a different GPU than earlier tensors.
        """
        _cuda.check_same_gpu(x.device.index, self.place.index)
        return super().contiguous(x)

    def pinned(self, nbytes: int) -> Bytes:
        """Allocate pinned memory from PyTorch's pool."""
        with self.torch.cuda.device(self.place):
            host = self.torch.empty(nbytes, dtype=self.torch.uint8, device="cpu", pin_memory=True)
        return host.numpy()  # type: ignore[no-any-return]

    def submit(self, stream: Any, work: Callable[[], Any]) -> None:
        """Call a function with a stream as the current one."""
        with self.as_program("torch", stream):
            work()

    @cached_property
    def _module(self) -> KernelModule | None:
        """The compiled kernels; ``None`` where PyTorch's operators must stand in, as on ROCm."""
        from dectool.backends.devices._kernel_module import (
            load_module,  # lazy: imports the compressors
        )

        if not (cuda := self.torch.version.cuda):
            return None
        major, minor = self.torch.cuda.get_device_capability(self.place)
        try:
            return load_module(self.place.index, int(cuda.partition(".")[0]), 10 * major + minor)
        except BackendError as error:
            logging.getLogger("dectool").warning("%s. Compression will be slower", error)
            return None

    def can_compress(self, compressor: Compressor) -> bool:
        """Return whether a compressor has operators, or the kernels are available."""
        # Before the first tensor, the GPU is not known. Compression asks again once it has one.
        if self._number is None:
            return True
        return self._module is not None or super().can_compress(compressor)

    def launch(
        self, kernel: Kernel, out: MemoryRegion, inputs: Sequence[MemoryRegion], stream: Any
    ) -> None:
        """Enqueue a kernel on a stream."""
        if self._module is None:
            super().launch(kernel, out, inputs, stream)
        else:
            self._module.launch(kernel, out, inputs, stream.cuda_stream)

    def program(self, library: str) -> Any:
        """Return PyTorch's current stream."""
        return self.torch.cuda.current_stream(self.place.index)

    def stream(self) -> Any:
        """Create a high-priority stream."""
        return self.torch.cuda.Stream(self.place, priority=-1)

    def as_program(self, library: str, stream: Any) -> AbstractContextManager[Any]:
        """Return a context in which a stream is the current one."""
        return _cuda.use_torch_stream(stream)

    def record(self, stream: Any) -> Any:
        """Record an event on a stream."""
        return stream.record_event()

    def wait(self, stream: Any, event: Any) -> None:
        """Make future work on a stream wait for an event."""
        stream.wait_event(event)

    def synchronize(self, event: Any) -> None:
        """Block the host until an event has completed."""
        self._poll_until_done(event)
        event.synchronize()

    def is_done(self, event: Any) -> bool:
        """Return whether an event has completed."""
        return bool(event.query())

    def is_waiting(self, event: Any) -> bool:
        """Return whether an event is still pending."""
        _driver.ignore_captures()
        with self.torch.cuda.device(self.place):
            return not event.query()

    def is_capturing(self, stream: Any) -> bool:
        """Return whether a stream is capturing a CUDA graph."""
        if not stream.cuda_stream:  # the default stream never is
            return False
        with self.as_program("torch", stream):
            return bool(self.torch.cuda.is_current_stream_capturing())

    def identity(self) -> DeviceInfo:
        """Return the GPU's PCI address and model, and the NCCL version."""
        torch = self.torch
        gpu = torch.cuda.get_device_properties(self.place)
        bus = str(gpu.uuid)
        if hasattr(gpu, "pci_bus_id"):  # MIG instances share it, unlike the UUID
            bus = f"{gpu.pci_domain_id:04X}:{gpu.pci_bus_id:02X}:{gpu.pci_device_id:02X}.0"
        nccl = None
        if torch.distributed.is_available() and torch.distributed.is_nccl_available():
            major, minor, patch = torch.cuda.nccl.version()[:3]
            nccl = 10000 * major + 100 * minor + patch
        # PyTorch does not report the driver's version, for which 0 stands.
        return DeviceInfo(
            bus, gpu.name, 0, nccl, _visibility.mig(), _visibility.count_candidates(), by_torch=True
        )

    def connect(self, ranks: Ranks, members: Sequence[int]) -> DeviceConnection:
        """Create a process group on NCCL (RCCL on ROCm)."""
        from dectool.backends.devices._torch_connection import GroupConnection

        with self.torch.cuda.device(self.place):
            return GroupConnection(self, ranks, members)
