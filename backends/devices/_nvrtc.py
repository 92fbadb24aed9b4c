"""Compilation of the CUDA kernels with NVRTC on first use, and caching of the binary.

CuPy's ``RawModule`` is unsuitable: it compiles with ``-ftz=true``, which flushes subnormals to zero
and so changes results, and its cache does not detect changes to headers.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import re
from pathlib import Path
from typing import Any

from dectool import _kernels as kernels
from dectool._io._atomic import written_whole
from dectool.backends._cache import cache_folder
from dectool.errors import BackendError

HEADERS = Path(kernels.__file__).parent
SOURCE = '#include "compression.h"\n'
OPTIONS = ("--fmad=false", "--std=c++17", f"--include-path={HEADERS}")


def compile_kernels(cuda: int, capability: int) -> bytes:
    """Return the code for a GPU, from ``~/.cache/dectool`` if it is cached.

    Args:
        cuda: Major version of the NVRTC that PyTorch or CuPy has loaded.
        capability: Compute capability of the GPU, 80 for 8.0.

    Raises:
        BackendError: NVRTC is missing, or fails.
    """
    nvrtc = _load(cuda)
    minor = ctypes.c_int()
    nvrtc.nvrtcVersion(ctypes.byref(ctypes.c_int()), ctypes.byref(minor))
    # The cache key covers the kernels' source, the options, the GPU and the compiler's version.
    texts = [header.read_bytes() for header in sorted(HEADERS.glob("*.h"))]
    key = texts, OPTIONS, capability, cuda, minor.value
    path = cache_folder() / f"{hashlib.sha256(repr(key).encode()).hexdigest()}.cubin"
    with contextlib.suppress(OSError):
        return path.read_bytes()
    code = _compile(nvrtc, capability)
    with contextlib.suppress(OSError):  # the home directory may be read-only on compute nodes
        path.parent.mkdir(parents=True, exist_ok=True)
        with written_whole(path) as temporary:
            temporary.write_bytes(code)
    return code


def _load(cuda: int) -> Any:
    try:
        nvrtc = ctypes.CDLL(f"libnvrtc.so.{cuda}")
    except OSError as error:
        raise BackendError(f"cannot load NVRTC ({error}); add it to LD_LIBRARY_PATH") from error
    # NVRTC opens its builtins by name, which in a wheel are on no search path.
    with contextlib.suppress(OSError):
        loaded = re.findall(r"/.*/libnvrtc\.so.*", Path("/proc/self/maps").read_text())
        for folder in {Path(library).parent for library in loaded}:
            for builtins in folder.glob(f"libnvrtc-builtins.so.{cuda}*"):
                ctypes.CDLL(str(builtins))
    return nvrtc


def _compile(nvrtc: Any, capability: int) -> bytes:
    """Return a cubin; for a GPU that NVRTC does not know, PTX that the driver translates."""
    count = ctypes.c_int()
    nvrtc.nvrtcGetNumSupportedArchs(ctypes.byref(count))
    supported = (ctypes.c_int * count.value)()
    nvrtc.nvrtcGetSupportedArchs(supported)
    target = max((known for known in supported if known <= capability), default=capability)
    prefix, output = ("sm", "CUBIN") if target == capability else ("compute", "PTX")
    options = [option.encode() for option in (*OPTIONS, f"--gpu-architecture={prefix}_{target}")]
    program = ctypes.c_void_p()
    nvrtc.nvrtcCreateProgram(ctypes.byref(program), SOURCE.encode(), b"dectool.cu", 0, None, None)
    try:
        pointers = (ctypes.c_char_p * len(options))(*options)
        if nvrtc.nvrtcCompileProgram(program, len(options), pointers):
            log = _read(nvrtc, program, "ProgramLog").decode(errors="replace").rstrip("\0\n")
            raise BackendError(f"NVRTC cannot compile dectool's kernels: {log}")
        return _read(nvrtc, program, output)
    finally:
        nvrtc.nvrtcDestroyProgram(ctypes.byref(program))


def _read(nvrtc: Any, program: ctypes.c_void_p, output: str) -> bytes:
    size = ctypes.c_size_t()
    getattr(nvrtc, f"nvrtcGet{output}Size")(program, ctypes.byref(size))
    data = ctypes.create_string_buffer(size.value)
    getattr(nvrtc, f"nvrtcGet{output}")(program, data)
    return data.raw
