"""Runs CuPy on the stub; a process imports this before CuPy's first CUDA call, on x86-64 Linux.

CuPy calls CUDA through ``cuda.bindings``, which links the runtime statically, where ``LD_PRELOAD``
cannot replace it. So each function that it exports to Cython is overwritten, in memory, with a jump
to the stub's.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import struct
import sys

from cuda.bindings import cydriver, cyruntime

_stub, _libc = ctypes.CDLL("libcuda.so.1"), ctypes.CDLL(None, use_errno=True)
_libc.mprotect.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]

_get_name = ctypes.PYFUNCTYPE(ctypes.c_char_p, ctypes.py_object)(
    ("PyCapsule_GetName", ctypes.pythonapi)
)
_get_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)

_AS_THEY_ARE = {"cudaGetErrorName", "cudaGetErrorString"}
"""Functions that only look up a text."""

_callbacks = []


def _address(function) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value


def _find_replacement(name: str):
    """Return the stub's function of that name, or one that ends the process and names it."""

    def fail() -> None:
        print(f"CUDA stub: CuPy calls {name}, which is missing", file=sys.stderr, flush=True)
        os.abort()

    if hasattr(_stub, name):
        return getattr(_stub, name)
    _callbacks.append(ctypes.CFUNCTYPE(None)(fail))
    return _callbacks[-1]


def _overwrite(address: int, code: bytes) -> None:
    page = address - address % mmap.PAGESIZE
    access = mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC
    if _libc.mprotect(page, address + len(code) - page, access):
        raise OSError(ctypes.get_errno(), "cannot make the code of cuda.bindings writable")
    ctypes.memmove(address, code, len(code))


def _redirect_calls() -> None:
    for name, capsule in (cydriver.__pyx_capi__ | cyruntime.__pyx_capi__).items():
        if name not in _AS_THEY_ARE:
            target = struct.pack("<Q", _address(_find_replacement(name)))
            jump = b"\x48\xb8" + target + b"\xff\xe0"  # mov rax, target; jmp rax
            _overwrite(_get_pointer(capsule, _get_name(capsule)), jump)


_redirect_calls()
