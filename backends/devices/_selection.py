"""Selection of the device that a rank uses."""

from __future__ import annotations

import importlib.util
import logging
import os
import re
import sys
from collections.abc import Callable
from functools import cache

from dectool.backends.devices import _nccl_settings
from dectool.backends.devices._device import Device
from dectool.backends.devices._visibility import (
    claim_gpu,
    count_amd,
    has_device,
    record_candidates,
    visible,
)
from dectool.errors import ArgumentError

SHOW_ALL = {"DECTOOL_GPUS": "all"}
"""Environment in which ranks keep seeing all GPUs, so that ``set_device(LOCAL_RANK)`` works."""

_LOCAL_RANKS = (
    "MPI_LOCALRANKID",
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "MV2_COMM_WORLD_LOCAL_RANK",
    "PALS_LOCAL_RANKID",
    "SLURM_LOCALID",
)

_MOCK = "dectool.testing.devices._checking"
"""Module of the mock device, which is loaded by name like a plugin."""

_OLDEST_CUPY = 14
"""The first major version with ``Stream.from_external``."""


def transport() -> str:
    """Return the value of ``DECTOOL_TRANSPORT``: "auto", "torch" or "staged".

    Raises:
        ArgumentError: Its value is unknown.
    """
    name = os.environ.get("DECTOOL_TRANSPORT") or "auto"
    if name not in ("auto", "torch", "staged"):
        raise ArgumentError(f"DECTOOL_TRANSPORT={name!r} must be 'auto', 'torch' or 'staged'")
    return name


def uses_torch() -> bool:
    """Return whether to access GPUs through PyTorch: if requested, or if CuPy is not usable."""
    if os.environ.get("DECTOOL_TRANSPORT") == "torch":
        return True
    if not _is_installed("torch"):
        return False
    # AMD GPUs always use PyTorch.
    return not _is_installed("cupy") or count_amd() > 0 or not _check_cupy()


@cache
def _check_cupy() -> bool:
    """Return whether the installed CuPy imports and is new enough; if not, log why, once."""
    try:
        version = importlib.import_module("cupy").__version__
    except Exception as error:  # a missing CUDA library raises one of several types
        fault = f"does not import ({type(error).__name__}: {' '.join(str(error).split())[:200]})"
    else:
        if int(version.partition(".")[0]) >= _OLDEST_CUPY:
            return True
        fault = f"has version {version}, and dectool needs {_OLDEST_CUPY} or later"
    logging.getLogger("dectool").warning(
        "CuPy %s, so tensors travel by torch.distributed; install the extra cuda12 or cuda13 to "
        "use CuPy, or set DECTOOL_TRANSPORT=torch to hide this note",
        fault,
    )
    return False


def _is_installed(module: str) -> bool:
    return sys.modules.get(module) is not None or importlib.util.find_spec(module) is not None


def is_set(variable: str) -> bool:
    """Return whether a switch such as ``DECTOOL_DEBUG`` is on.

    Raises:
        ArgumentError: Its value is neither 0 nor 1.
    """
    value = os.environ.get(variable) or "0"
    if value not in ("0", "1"):
        raise ArgumentError(f"{variable}={value!r} must be 0 or 1")
    return value == "1"


def own_device(local_rank: int = 0) -> Device:
    """Return the GPU of this rank, or the device that ``DECTOOL_DEVICE`` names.

    With "checking", each rank has its own mock device; with "checking:2", the ranks of a node share
    two. With "gloo", the CPU replaces the GPU in the ``torch.distributed`` transport.

    Raises:
        ArgumentError: The device name is unknown.
    """
    name = os.environ.get("DECTOOL_DEVICE", "cuda")
    if name == "gloo":
        from dectool.backends.devices._gloo import GlooDevice

        return GlooDevice()
    if name == "cuda" and uses_torch():
        from dectool.backends.devices._torch_device import TorchGpu

        return TorchGpu()
    if name == "cuda":
        from dectool.backends.devices._cuda import CudaDevice

        return CudaDevice()
    checking = re.fullmatch(r"checking(?::([1-9]\d*))?", name)
    if checking is None:
        raise ArgumentError(
            f"DECTOOL_DEVICE={name!r} must be 'cuda', 'gloo', 'checking', or a value such as "
            "'checking:2' for two devices that the ranks of a node share"
        )
    # The mock's argument is the index of its device; `checking[1]` is the count after the colon.
    mock: Callable[[int | None], Device] = importlib.import_module(_MOCK).CheckingDevice
    if checking[1]:
        return mock(local_rank % int(checking[1]))
    # With None, the mock takes its device from CUDA_VISIBLE_DEVICES, as CUDA would.
    return mock(None if os.environ.get("CUDA_VISIBLE_DEVICES") else local_rank)


def read_local_rank() -> int | None:
    """Return the local rank that ``mpiexec`` or ``srun`` has given this process, if any."""
    return next((int(os.environ[name]) for name in _LOCAL_RANKS if name in os.environ), None)


def assign_before_mpi() -> None:
    """Assign a GPU by the launcher's local rank, since starting MPI may initialize CUDA."""
    if (local_rank := read_local_rank()) is not None:
        assign_gpu(local_rank)


def assign_gpu(local_rank: int) -> None:
    """Make "cuda" mean this rank's GPU: hide the others if possible, else make it the current one.

    Scripts select their GPU themselves; see :data:`SHOW_ALL`.
    """
    if not has_device():
        return
    _configure_nccl()
    # Remember how many GPUs are visible, before all but one are hidden.
    record_candidates()
    # DECTOOL_GPUS=all is set, so the program selects its GPU itself.
    if SHOW_ALL.items() <= os.environ.items():
        return
    # The others can be hidden only before CUDA is initialized. With LOCAL_RANK set, the program may
    # use it as an index into all GPUs.
    if own_device(local_rank).listed() is None and "LOCAL_RANK" not in os.environ:
        claim_gpu(local_rank, os.environ)
    else:
        select_gpu(local_rank)


def select_gpu(local_rank: int) -> None:
    """Make the GPU of a local rank the current one, if the process sees several."""
    if has_device():
        _configure_nccl()
        device = own_device(local_rank)
        # Before CUDA is initialized, the count comes from the environment and the device files.
        count = device.listed() or len(visible(os.environ))
        if count > 1:
            device.select(local_rank % count)


def _configure_nccl() -> None:
    # AMD's RCCL reads the same variables, and crashes with an implicit launch order in ROCm 7.2.
    if not count_amd():
        _nccl_settings.set_defaults()
