"""Compiles the CUDA kernels for the processor, and calls them."""

from __future__ import annotations

import contextlib
import ctypes
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from dectool import _kernels as kernels
from dectool.backends.devices import _driver, _kernel_module, _launches


def compiled(folder: Path) -> ctypes.CDLL:
    """Return the library with the kernels."""
    compiler = shutil.which("g++")
    if compiler is None:
        pytest.skip("needs a C++ compiler: g++")
    target = folder / "cuda_on_cpu.so"
    headers = Path(kernels.__file__).parent
    source = Path(__file__).with_suffix(".cpp")
    options = ["-std=c++17", "-O1", "-shared", "-fPIC", "-ffp-contract=off", f"-I{headers}"]
    options += ["-fsanitize=alignment", "-fsanitize-undefined-trap-on-error"]  # as a GPU would
    options += ["-U_FORTIFY_SOURCE"]
    subprocess.run([compiler, *options, source, "-o", target], check=True)
    return ctypes.CDLL(str(target))


def install(library: ctypes.CDLL, patch: pytest.MonkeyPatch) -> None:
    """Replace the CUDA driver by one that runs these kernels, and check the sizes of arguments."""
    names = {}

    def find_function(function, module, name):
        function._obj.value = ctypes.addressof(
            names.setdefault(name, ctypes.create_string_buffer(name))
        )

    def launch(name, blocks, calls, depth, threads, *others):
        return library.run(name, others[-2], blocks, calls, threads)

    def clear(address, value, nbytes, stream):
        ctypes.memset(address, value, nbytes)

    def check_arguments(*given, describe=_launches._launch):
        step = describe(*given)
        sizes = [x.nbytes if hasattr(x, "dtype") else 8 for x in (*step.arguments, "batch")]
        assert library.has_kernel(step.name.encode(), (ctypes.c_size_t * (len(sizes) + 1))(*sizes))
        return step

    driver = SimpleNamespace(
        cuModuleLoadData=lambda module, code: 0,
        cuModuleGetFunction=find_function,
        cuLaunchKernel=launch,
        cuMemsetD8Async=clear,
    )
    patch.setattr(_driver, "use_gpu", lambda number: contextlib.nullcontext(driver))
    patch.setattr(
        _kernel_module, "load_module", lambda gpu, *target: _kernel_module.KernelModule(gpu, b"")
    )
    patch.setattr(_launches, "_launch", check_arguments)
