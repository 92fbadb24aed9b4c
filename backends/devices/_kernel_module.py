"""Loads and launches dectool's CUDA kernels through the driver, for CuPy and for PyTorch."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from ctypes import byref, c_size_t, c_void_p
from functools import cache
from typing import final

from dectool.backends.devices import _driver
from dectool.backends.devices._device import Kernel, MemoryRegion
from dectool.backends.devices._nvrtc import compile_kernels
from dectool.backends.devices._packed_launches import PackedClear, pack_kernel


@final
class KernelModule:
    """The kernels on one GPU.

    Args:
        gpu: Its number.
        code: The compiled kernels.

    Raises:
        BackendError: The driver cannot load them.
    """

    def __init__(self, gpu: int, code: bytes) -> None:
        self._gpu = gpu
        self._module = c_void_p()
        self._functions: dict[str, c_void_p] = {}
        self._lock = threading.Lock()  # all calls of a sequence share the memory of its arguments
        with _driver.use_gpu(gpu) as driver:
            _driver.check(driver.cuModuleLoadData(byref(self._module), code), gpu)

    def launch(
        self, kernel: Kernel, out: MemoryRegion, inputs: Sequence[MemoryRegion], stream: int
    ) -> None:
        """Enqueue a kernel on the stream with this handle."""
        handle = c_void_p(stream)
        with self._lock, _driver.use_gpu(self._gpu) as driver:
            packed = pack_kernel(kernel, out, inputs)
            pointers = packed.pointers.ctypes.data
            for step in packed.steps:
                if isinstance(step, PackedClear):
                    address = c_void_p(packed.words.item(step.word))
                    status = driver.cuMemsetD8Async(address, 0, c_size_t(step.nbytes), handle)
                else:
                    function = self._functions.get(step.name) or self._find_function(step.name)
                    grid = step.blocks, step.calls, 1, step.threads, 1, 1
                    arguments = c_void_p(pointers + 8 * step.first)
                    status = driver.cuLaunchKernel(function, *grid, 0, handle, arguments, None)
                _driver.check(status, self._gpu)

    def _find_function(self, name: str) -> c_void_p:
        function = c_void_p()
        with _driver.use_gpu(self._gpu) as driver:
            status = driver.cuModuleGetFunction(byref(function), self._module, name.encode())
        _driver.check(status, self._gpu)
        self._functions[name] = function
        return function


@cache
def load_module(gpu: int, cuda: int, capability: int) -> KernelModule:
    """Return the kernels on a GPU; see :func:`compile_kernels` for the other arguments."""
    return KernelModule(gpu, compile_kernels(cuda, capability))
