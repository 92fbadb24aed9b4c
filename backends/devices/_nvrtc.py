"""Compilation of the CUDA kernels with NVRTC on first use, and caching of the binary.

CuPy's ``RawModule`` is unsuitable: it compiles with ``-ftz=true``, which flushes subnormals to zero
and so changes results, and its cache does not detect changes to headers.
"""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path
from typing import Any

from dectool import kernels
from dectool._io._atomic import written_whole
from dectool.backends._cache import cache_folder

HEADERS = Path(kernels.__file__).parent
SOURCE = '#include "compression.h"\n'
OPTIONS = ("--fmad=false", "--std=c++17", f"--include-path={HEADERS}")


def compile_cubin(cupy: Any) -> bytes:
    """Return the cubin for the current GPU, from ``~/.cache/dectool`` if it is cached."""
    # The cache key covers the kernels' source, the options, the GPU and the compiler's version.
    texts = [header.read_bytes() for header in sorted(HEADERS.glob("*.h"))]
    target = cupy.cuda.Device().compute_capability, cupy.cuda.nvrtc.getVersion()
    name = hashlib.sha256(repr((texts, OPTIONS, target)).encode()).hexdigest()
    folder = cache_folder()
    path = folder / f"{name}.cubin"
    with contextlib.suppress(OSError):
        return path.read_bytes()
    code: bytes = cupy.cuda.compiler.compile_using_nvrtc(SOURCE, OPTIONS)[0]
    with contextlib.suppress(OSError):  # the home directory may be read-only on compute nodes
        folder.mkdir(parents=True, exist_ok=True)
        with written_whole(path) as temporary:
            temporary.write_bytes(code)
    return code
