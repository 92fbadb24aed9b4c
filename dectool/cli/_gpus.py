"""GPU checks of ``dectool doctor``: the CUDA packages, and a test average over each transport."""

from __future__ import annotations

import os
import re
from importlib import metadata
from importlib.util import find_spec

import numpy as np

import dectool
from dectool._utils._system import IS_WINDOWS, NEEDS_POSIX
from dectool.backends.devices import _selection, _visibility
from dectool.cli._errors import describe
from dectool.communicator import Communicator
from dectool.communicator.arrays._devices import ON_DEVICE, on_device


def diagnose_installation() -> list[str]:
    """Return the problems with the installed CUDA packages, each with its fix."""
    names = {re.sub(r"[-_.]+", "-", one.name or "").lower() for one in metadata.distributions()}
    nccl, cupy = (
        {major for major in (12, 13) if pattern.format(major) in names}
        for pattern in ("nvidia-nccl-cu{}", "cupy-cuda{}x")
    )
    torch = " ".join(metadata.requires("torch") or ()) if "torch" in names else ""
    # PyTorch requires the NCCL wheel of its CUDA; its default build is for CUDA 13.
    major = 12 if "nvidia-nccl-cu12" in torch or ("nccl" not in torch and cupy == {12}) else 13
    install, other = f"pip install '.[cuda{major}]' in the dectool checkout", 25 - major
    faults = []
    if len(nccl) > 1:
        faults.append(
            "the NCCL wheels for CUDA 12 and 13 are both installed, and overwrite each other; run "
            f"pip uninstall nvidia-nccl-cu12 nvidia-nccl-cu13, then {install}"
        )
    if other in cupy:
        faults.append(
            f"CuPy is built for CUDA {other}, but PyTorch or another CuPy for CUDA {major}; run "
            f"pip uninstall cupy-cuda{other}x, then {install}"
        )
    on_cuda = os.environ.get("DECTOOL_DEVICE", "cuda") == "cuda"
    if on_cuda and _visibility.visible(os.environ) and not find_usable_libraries():
        faults.append(f"neither CuPy nor a PyTorch with GPU support is installed; run {install}")
    return faults


def find_usable_libraries() -> list[str]:
    """Return the libraries whose GPU arrays this process can send: "array" (CuPy) and "torch"."""
    if not _visibility.has_device():
        return []
    is_gpu = os.environ.get("DECTOOL_DEVICE", "cuda") == "cuda"
    usable = {"array": not is_gpu or find_spec("cupy") is not None, "torch": False}
    if find_spec("torch") is not None:
        import torch  # the device looks for PyTorch in sys.modules

        usable["torch"] = not is_gpu or bool(torch.version.cuda or torch.version.hip)
    return [
        name
        for name, works in usable.items()
        if works and name in _selection.own_device().libraries
    ]


def describe_libfabric() -> str | None:
    """Return a warning if the MPICH wheel is used on a cluster with its own libfabric."""
    if IS_WINDOWS:
        return None
    from dectool.backends.mpi.job import _libfabric

    own = _libfabric.find_site_library()
    if own is None or _libfabric.find_wheel() is None:
        return None
    return (
        f"the mpich wheel has its own libfabric, which dectool keeps apart from {own}. NCCL uses "
        "the latter, but CPU arrays may travel by TCP, and importing mpi4py.MPI before dectool "
        f"starts may fail or slow NCCL down. To avoid both, {_libfabric.USE_SITE_MPI}"
    )


def describe_gpus() -> str:
    """Describe the GPUs and the transport between each pair of ranks, or what is missing."""
    if IS_WINDOWS:
        return f"communication between GPUs {NEEDS_POSIX}"
    count, faults = len(_visibility.visible(os.environ)), diagnose_installation()
    if faults:
        return f"{count}, but {'; also, '.join(faults)}"
    if not _visibility.has_device():
        return "no NVIDIA GPU found"
    ranks = max(2, count)
    try:
        graph = dectool.topology.complete(ranks)
        result = dectool.run(_average, backend="mpi", topology=graph, timeout=60.0)
    except Exception as error:
        return f"broken: {describe(error)}"
    right = np.allclose([mean for mean, _ in result.values], (ranks - 1) / 2)
    lines = [f"{ranks} ranks average {'correctly' if right else 'incorrectly'}"]
    for rank, (_, device) in enumerate(result.values):
        ways = (f"to {j} {how}" for (i, j), how in result.transports.items() if i == rank)
        lines.append(f"  rank {rank}: {device}; {', '.join(ways)}")
    return "\n".join(lines)


def _average(comm: Communicator) -> tuple[float, str]:
    x = on_device(
        np.array([float(comm.rank)]), "float64", find_usable_libraries()[0] + ON_DEVICE
    ).flat
    return float(comm.neighbor_allreduce(x)[0]), str(_selection.own_device().identity())
