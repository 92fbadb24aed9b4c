"""Runs PyTorch's CUDA operators with its CPU kernels, and reports their accesses to the stub.

A process imports this before its first CUDA operator, and only with the stub preloaded.
"""

from __future__ import annotations

import ctypes
import time
import warnings
from typing import NamedTuple

import torch

from dectool.backends.devices._device import KernelSequence
from dectool.backends.devices._kernel_module import KernelModule

_stub = ctypes.CDLL("libcuda.so.1")
_stub.stub_count.restype = ctypes.c_long
_stub.stub_add.argtypes = [ctypes.c_char_p, ctypes.c_long]
_stub.stub_wait.argtypes = [ctypes.c_void_p]
_stub.stub_access.argtypes = [
    *(ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_char_p)
]
_stub.stub_kernel_access.argtypes = _stub.stub_access.argtypes[1:]
_CPU = torch.device("cpu")

_NATIVE = {
    *("empty", "empty_strided", "resize_", "set_", "is_set_to", "record_stream"),
    "_local_scalar_dense",
}
"""Operators whose CUDA implementation launches no kernel, and so runs as it is."""

_SYNCHRONIZING = {"equal", "nonzero", "masked_select", "_linalg_svd", "_linalg_eigh"}
"""Operators for whose result the host waits."""


class Counters(NamedTuple):
    """What has happened in this process.

    Attributes:
        races: Pairs of conflicting accesses to GPU memory that nothing orders.
        waits: Times that the host has waited for a GPU.
        nccl_calls: Collectives, sends and receives.
        skipped_kernels: Launches of CUDA kernels that this module has not replaced.
        launches: Operators, kernels and copies on a GPU, without those of NCCL.
        host_bytes: Bytes copied between the host and a GPU, in either direction.
        contexts: The visible GPUs on which the process has a context.
    """

    races: int
    waits: int
    nccl_calls: int
    skipped_kernels: int
    launches: int
    host_bytes: int
    contexts: list[int]


def read_counters() -> Counters:
    """Return the counters of the stub."""
    *counts, contexts = (
        _stub.stub_count(name.replace("_", " ").encode()) for name in Counters._fields
    )
    return Counters(*counts, [k for k in range(contexts.bit_length()) if contexts >> k & 1])


def _get_device(x: torch.Tensor) -> torch.device:
    """Return where a tensor is; under ``--device cuda``, ``x.device`` names a simulated GPU."""
    return torch.device("cuda", torch._C.TensorBase.get_device(x)) if x.is_cuda else x.device


def _get_stream(device: torch.device) -> int:
    return torch._C._cuda_getCurrentRawStream(device.index) or device.index


def _access(x: torch.Tensor, what: str, *, writes: bool) -> torch.Tensor:
    """Report an access on the current stream, and return a CPU tensor over the same memory."""
    if not x.is_cuda:
        return x
    if not x.numel():
        return torch.empty(x.shape, dtype=x.dtype, device=_CPU)
    storage = x.untyped_storage()
    if not storage.nbytes():  # as FSDP leaves it
        raise RuntimeError(f"{what}: illegal access to a tensor whose storage was freed")
    span = 1 + sum((n - 1) * step for n, step in zip(x.shape, x.stride(), strict=True))
    nbytes = span * x.element_size()
    _stub.stub_access(_get_stream(_get_device(x)), x.data_ptr(), nbytes, writes, what.encode())
    host = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), _CPU, storage.nbytes())
    empty = torch.empty(0, dtype=x.dtype, device=_CPU)
    return empty.set_(host, x.storage_offset(), x.shape, x.stride())


def _copy(to: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> torch.Tensor:
    _access(to, "copy_", writes=True).copy_(_access(source, "copy_", writes=False))
    _stub.stub_add(b"launches", 1)
    if to.is_cuda != source.is_cuda:
        _stub.stub_add(b"host bytes", to.nbytes)
    if to.is_cuda != source.is_cuda and not non_blocking:
        _stub.stub_wait(_get_stream(_get_device(to if to.is_cuda else source)))
    return to


class _Call:
    """One call of a CUDA operator: moves its arguments to the CPU, and its results back."""

    def __init__(self, op: torch._ops.OpOverload) -> None:
        self._op, self._what = op, op.name()
        self._devices: set[torch.device] = set()
        self._originals: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

    def run(self, args: tuple, named: dict):
        op, schema = self._op, self._op._schema.arguments
        written = {one.name for one in schema if one.alias_info and one.alias_info.is_write}
        given = list(zip(args, schema, strict=False))
        args = [self._to_cpu(x, one.name in written) for x, one in given]
        named = {name: self._to_cpu(x, name in written) for name, x in named.items()}
        if len(self._devices) > 1 and "_foreach_copy" not in self._what:
            raise RuntimeError(f"{self._what}: expected one device, but got {self._devices}")
        device = next(one for one in self._devices if one.type == "cuda")
        _stub.stub_add(b"launches", 1)
        if op.overloadpacket.__name__ in _SYNCHRONIZING:
            _stub.stub_wait(_get_stream(device))
        # The dispatcher unwraps a number that stands for a tensor, which needs another overload.
        if any(str(one.type) == "Tensor" and isinstance(x, (int, float)) for x, one in given):
            op = op.overloadpacket
        return self._to_gpu(op(*args, **named), device)

    def _to_cpu(self, x, writes: bool):
        if isinstance(x, (list, tuple)):
            return [self._to_cpu(one, writes) for one in x]
        if isinstance(x, torch.Tensor):
            if x.is_cuda or (x.dim() and "index" not in self._what):  # scalars and indices may mix
                self._devices.add(_get_device(x))
            twin = _access(x, self._what, writes=writes)
            self._originals[id(twin)] = twin, x  # the reference keeps the id unique
            return twin
        if isinstance(x, torch.device):
            self._devices.add(torch.device("cuda", torch.cuda._utils._get_device_index(x, True)))
            return _CPU
        return None if isinstance(x, torch.Generator) else x

    def _to_gpu(self, y, device: torch.device):
        if isinstance(y, (list, tuple)):
            return type(y)([self._to_gpu(one, device) for one in y])
        if not isinstance(y, torch.Tensor):
            return y
        _, x = self._originals.get(id(y), (None, None))
        if x is None:
            x = torch.empty_strided(y.shape, y.stride(), dtype=y.dtype, device=device)
        elif x.shape == y.shape:  # in place
            return x
        else:  # an empty `out=`
            x.resize_(y.shape)
        _access(x, self._what, writes=True).copy_(y)
        return x


_operator_seconds = 0.0


def read_emulation_time() -> float:
    """Return the CPU time of operators and kernels so far [s], which a GPU would not need."""
    return _operator_seconds + 1e-9 * _stub.stub_count(b"kernel ns")


def _timed(kernel):
    def call(*args, **named):
        global _operator_seconds
        start = time.thread_time()
        result = kernel(*args, **named)
        _operator_seconds += time.thread_time() - start
        return result

    return call


def _replace_kernels(library: torch.library.Library) -> None:
    library.impl("copy_", _timed(_copy), "CUDA")
    for name in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
        packet, _, overload = name.removeprefix("aten::").partition(".")
        if name.startswith("aten::") and packet not in {*_NATIVE, "copy_"}:
            op = getattr(getattr(torch.ops.aten, packet), overload or "default")
            if not op.is_view:
                kernel = _timed(lambda *args, _op=op, **named: _Call(_op).run(args, named))
                library.impl(op, kernel, "CUDA")


@_timed
def _report_accesses(kernel, operands) -> None:
    """Report a kernel's memory to the race detector; the driver sees only untyped arguments."""
    calls = [operands]
    if isinstance(kernel, KernelSequence):
        calls = [[operands[k].part(*span) for *span, k in call.regions] for call in kernel]
    what = type(kernel).__name__.encode()
    for out, *inputs in calls:
        for memory in inputs:
            _stub.stub_kernel_access(memory.address, memory.nbytes, False, what)
        _stub.stub_kernel_access(out.address, out.nbytes, True, what)


def _launch_and_report(self, kernel, out, inputs, stream, launch=KernelModule.launch) -> None:
    launch(self, kernel, out, inputs, stream)
    _report_accesses(kernel, (out, *inputs))


KernelModule.launch = _launch_and_report
_library = torch.library.Library("aten", "IMPL")
with warnings.catch_warnings(action="ignore"):  # about overriding kernels
    _replace_kernels(_library)
# The operators of cuDNN and of fused attention have no CPU kernels.
torch.backends.cudnn.enabled = False
torch.backends.cuda.enable_cudnn_sdp(False)
torch.backends.cuda.enable_flash_sdp(False)
torch.backends.cuda.enable_mem_efficient_sdp(False)
