"""Runs CuPy on the stub; a process imports this before CuPy's first CUDA call, on x86-64 Linux.

CuPy links the CUDA runtime statically, where ``LD_PRELOAD`` cannot replace it. Its symbols are not
stripped, so each function of that copy is overwritten, in memory, with a jump to the stub's.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import re
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from cupy_backends.cuda.api import runtime

_stub, _libc = ctypes.CDLL("libcuda.so.1"), ctypes.CDLL(None, use_errno=True)
_libc.mprotect.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]

_SYMBOL_TABLE, _FUNCTION = 2, 2  # SHT_SYMTAB and STT_FUNC of ELF

_AS_THEY_ARE = {"cudaGetErrorName", "cudaGetErrorString"}
"""Functions that only look up a text."""

_callbacks = []


class _Section(NamedTuple):
    """The fields of an ``Elf64_Shdr`` that are needed here."""

    kind: int
    offset: int
    size: int
    link: int


def _list_functions(path: str) -> Iterator[tuple[str, int, int]]:
    """Yield the name, offset and size of each function in an ELF file, local ones included."""
    data = Path(path).read_bytes()
    start, step, count = struct.unpack_from("<Q10xHH", data, 0x28)  # e_shoff, e_shentsize, e_shnum
    sections = [
        _Section(*struct.unpack_from("<4xI16xQQI", data, start + k * step)) for k in range(count)
    ]
    table = next(one for one in sections if one.kind == _SYMBOL_TABLE)
    symbols = data[table.offset : table.offset + table.size]
    for name, kind, offset, size in struct.iter_unpack("<IB3xQQ", symbols):
        if kind & 0xF == _FUNCTION and offset:
            first = sections[table.link].offset + name
            yield data[first : data.index(b"\0", first)].decode(), offset, size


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
        raise OSError(ctypes.get_errno(), "cannot make CuPy's code writable")
    ctypes.memmove(address, code, len(code))


def _redirect_runtime() -> None:
    functions = {name: place for name, *place in _list_functions(runtime.__file__)}
    base = _address(ctypes.CDLL(runtime.__file__).PyInit_runtime) - functions["PyInit_runtime"][0]
    for name, (offset, size) in functions.items():
        if re.fullmatch(r"cuda[A-Z]\w*", name) and name not in _AS_THEY_ARE:
            target = struct.pack("<Q", _address(_find_replacement(name)))
            jump = b"\x48\xb8" + target + b"\xff\xe0"  # mov rax, target; jmp rax
            if size >= len(jump):  # a shorter function only calls another one
                _overwrite(base + offset, jump)


_redirect_runtime()
