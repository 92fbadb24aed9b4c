"""A stub of CUDA and NCCL, on which the CUDA 13 builds of PyTorch and CuPy run without a GPU.

Above the stub, everything is their own: the allocators, streams, events, autograd's threads,
DLPack, ``ProcessGroupNCCL``, FSDP2, and CuPy's wrappers of NVRTC and NCCL.

===============  ==========================================================
runtime.cpp      devices, memory, IPC, streams and events, on the host
races.h          reports accesses to GPU memory that nothing orders
driver.cpp       runs the kernels that dectool launches
nccl.cpp         collectives, sends and receives, through files
launches.py      checks that all ranks launch them in one order
kernels.py       runs CUDA operators with CPU kernels, and reads the counters
graphs.py        a stand-in for CUDA graphs, which a test can switch on
dry_run.py       instead, runs PyTorch's own operators up to their launch
cupy_runtime.py  redirects CuPy's calls of CUDA
===============  ==========================================================
"""

from __future__ import annotations

import ctypes
import importlib.util
import subprocess
from pathlib import Path

from dectool.backends.devices._nvrtc import compile_kernels

ROOT = Path(__file__).parents[3]


def build(folder: Path) -> dict[str, str]:
    """Compile the stub; return the environment in which a process has four GPUs on it."""
    (wheels,) = importlib.util.find_spec("nvidia").submodule_search_locations
    headers = [f"-isystem{Path(wheels, name, 'include')}" for name in ("cu13", "nccl")]
    headers += [f"-isystem{ROOT / name}" for name in ("dectool/_kernels", "tests/kernels")]
    sources = sorted(Path(__file__).parent.glob("*.cpp"))
    library, messages = folder / "libcuda-stub.so", folder / "messages"
    # Under this name, it also answers those who load the driver.
    link = ["-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", library]
    flags = ["-std=c++17", "-O1", "-ffp-contract=off", "-Wall", "-Wextra", "-Werror"]
    flags += ["-U_FORTIFY_SOURCE"]  # for cuda_on_cpu.cpp
    messages.mkdir(parents=True)
    subprocess.run(["c++", *flags, *headers, *sources, *link], check=True)
    # Otherwise all ranks would compile the kernels at once, within the timeout of their first test.
    ctypes.CDLL(str(Path(wheels, "cu13", "lib", "libnvrtc.so.13")))
    compile_kernels(13, 90)
    return {
        "LD_PRELOAD": str(library),
        "CUDA_VISIBLE_DEVICES": "0,1,2,3",
        "CUDA_STUB_MESSAGES": str(messages),
    }
