"""Runs a GPU program without any work on the GPU, so that models of any size cost the same.

A process imports this instead of `kernels.py`. PyTorch's own CUDA operators then run up to their
launches, which the stub counts. Values that the host reads are zero.
"""

from __future__ import annotations

import ctypes
import time
import warnings

import numpy as np
import torch

_stub = ctypes.CDLL("libcuda.so.1")
_stub.stub_count.restype = ctypes.c_long
_stub.stub_add.argtypes = [ctypes.c_char_p, ctypes.c_long]

is_dry = ctypes.c_bool.in_dll(_stub, "stub_is_dry")
"""Clear its ``value`` where copies and NCCL must really move data."""


def read_costs() -> np.ndarray:
    """Return the launches, waits and NCCL calls so far, and this thread's CPU time [ms]."""
    count = _stub.stub_count
    launches = count(b"launches") + count(b"skipped kernels")
    return np.array([launches, count(b"waits"), count(b"nccl calls"), 1e3 * time.thread_time()])


def _product(a, b, *, out=None):
    return a.new_empty(a.shape[:-1] + b.shape[-1:]) if out is None else out


def _topk(x, k, *options):
    return tuple(x.new_empty(*x.shape[:-1], k, dtype=dtype) for dtype in (x.dtype, torch.int64))


def _count_one_launch(allocate):
    def operator(*args, **named):
        _stub.stub_add(b"launches", 1)
        return allocate(*args, **named)

    return operator


# These operators use cuBLAS or CUB, which do not run on the stub.
_RESULTS = {
    **dict.fromkeys(["mm", "mm.out", "bmm"], _product),
    "topk": _topk,
    "sort.stable": lambda x, **options: _topk(x, x.shape[-1]),
    "cumsum": lambda x, dim, **options: torch.empty_like(x),
}
_library = torch.library.Library("aten", "IMPL")
with warnings.catch_warnings(action="ignore"):  # about overriding kernels
    for _name, _allocate in _RESULTS.items():
        _library.impl(_name, _count_one_launch(_allocate), "CUDA")
is_dry.value = True
