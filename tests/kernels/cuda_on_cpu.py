"""Compiles the CUDA kernels for the processor, and calls them."""

from __future__ import annotations

import ctypes
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dectool import kernels


def compiled(folder: Path) -> Callable[..., None]:
    """Return a function that runs a kernel by its name, with NumPy values for arguments."""
    compiler = shutil.which("g++")
    if compiler is None:
        pytest.skip("needs a C++ compiler: g++")
    target = folder / "cuda_on_cpu.so"
    headers = Path(kernels.__file__).parent
    source = Path(__file__).with_suffix(".cpp")
    options = ["-std=c++17", "-O1", "-shared", "-fPIC", "-ffp-contract=off", f"-I{headers}"]
    options += ["-fsanitize=alignment", "-fsanitize-undefined-trap-on-error"]  # as a GPU would
    subprocess.run([compiler, *options, source, "-o", target], check=True)
    library = ctypes.CDLL(str(target))

    def launched(name: str, *given: Any, blocks: int, threads: int) -> None:
        values = [np.array(one) for one in given]
        pointers = (ctypes.c_void_p * len(values))(*(one.ctypes.data for one in values))
        sizes = (ctypes.c_size_t * (len(values) + 1))(*(one.nbytes for one in values))
        missing = library.run(name.encode(), pointers, sizes, blocks, threads)
        assert not missing, f"there is no {name} with arguments of {list(sizes)[:-1]} bytes"

    return launched
