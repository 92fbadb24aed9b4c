"""Selection of the device that a rank uses."""

from __future__ import annotations

import importlib.util
import logging
import os
import re
import sys
from collections.abc import Callable, Mapping, MutableMapping
from functools import cache
from pathlib import Path

from dectool.backends.devices import _nccl_settings
from dectool.backends.devices._device import Device
from dectool.errors import ArgumentError

NODES = Path("/dev")
"""Directory with a device file for each NVIDIA GPU; in a container, for each GPU assigned to it."""

AMD_TOPOLOGY = Path("/sys/class/kfd/kfd/topology/nodes")
"""Directory with an entry for each processor known to ROCm; CPUs have ``gpu_id`` 0."""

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

_offered = 1


def has_device() -> bool:
    """Return whether this process may have a device, without importing a GPU library."""
    return os.environ.get("DECTOOL_DEVICE", "cuda") != "cuda" or bool(visible(os.environ))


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
    return not _is_installed("cupy") or _count_amd() > 0 or not _check_cupy()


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


def _count_amd() -> int:
    """Return the number of AMD GPUs; 0 if the machine has an NVIDIA GPU."""
    if not (NODES / "kfd").exists() or any(NODES.glob("nvidia[0-9]*")):
        return 0
    return sum(path.read_text().strip() != "0" for path in AMD_TOPOLOGY.glob("*/gpu_id"))


def is_set(variable: str) -> bool:
    """Return whether a switch such as ``DECTOOL_DEBUG`` is on.

    Raises:
        ArgumentError: Its value is neither 0 nor 1.
    """
    value = os.environ.get(variable) or "0"
    if value not in ("0", "1"):
        raise ArgumentError(f"{variable}={value!r} must be 0 or 1")
    return value == "1"


def visible(environment: Mapping[str, str], nodes: Path = NODES) -> list[str]:
    """Return the GPUs that a process may use, as ``CUDA_VISIBLE_DEVICES`` would list them."""
    given = environment.get(_list_variable(environment))
    if given is None:
        count = len(list(nodes.glob("nvidia[0-9]*"))) or _count_amd()
        if lower := environment.get("ROCR_VISIBLE_DEVICES"):  # set by Slurm; HIP indexes into it
            count = min(count, len(lower.split(",")))
        return [str(number) for number in range(count)]
    names = (name.strip() for name in given.split(","))
    return [name for name in names if name and not name.startswith("-")]


def _list_variable(environment: Mapping[str, str]) -> str:
    """Return the variable that lists the GPUs; ROCm reads CUDA's unless its own is set."""
    is_hip = "HIP_VISIBLE_DEVICES" in environment and _count_amd()
    return "HIP_VISIBLE_DEVICES" if is_hip else "CUDA_VISIBLE_DEVICES"


def mig() -> str:
    """Return the name of this process's MIG instance, if it has one; it can use only the first."""
    return "".join(name for name in visible(os.environ)[:1] if name.startswith("MIG-"))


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
    mock: Callable[[int | None], Device] = importlib.import_module(_MOCK).CheckingDevice
    if checking[1]:
        return mock(local_rank % int(checking[1]))
    return mock(None if os.environ.get("CUDA_VISIBLE_DEVICES") else local_rank)


def count_candidates() -> int:
    """Return the number of GPUs among which this rank's was chosen."""
    return _offered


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
    global _offered
    if not has_device():
        return
    _configure_nccl()
    _offered = max(_offered, len(visible(os.environ)))
    if SHOW_ALL.items() <= os.environ.items():
        return
    if own_device(local_rank).listed() is None and "LOCAL_RANK" not in os.environ:
        claim_gpu(local_rank, os.environ)
    else:
        select_gpu(local_rank)


def select_gpu(local_rank: int) -> None:
    """Make the GPU of a local rank the current one, if the process sees several."""
    if has_device():
        _configure_nccl()
        device = own_device(local_rank)
        count = device.listed() or len(visible(os.environ))
        if count > 1:
            device.select(local_rank % count)


def _configure_nccl() -> None:
    # AMD's RCCL reads the same variables, and crashes with an implicit launch order in ROCm 7.2.
    if not _count_amd():
        _nccl_settings.set_defaults()


def claim_gpu(local_rank: int, environment: MutableMapping[str, str], nodes: Path = NODES) -> None:
    """Restrict a process to one GPU of its node, assigned round-robin by local rank.

    The candidates are the GPUs in ``CUDA_VISIBLE_DEVICES`` or, if it is unset, all GPUs of the
    node. With more ranks than GPUs, ranks share them.

    Args:
        local_rank: Index of the rank on its node.
        environment: The environment to modify, before any GPU library reads it.
        nodes: Directory with an entry for each GPU.

    Example:
        >>> environment = {"CUDA_VISIBLE_DEVICES": "4,5"}
        >>> claim_gpu(3, environment)
        >>> environment
        {'CUDA_VISIBLE_DEVICES': '5'}
    """
    seen = visible(environment, nodes)
    if len(seen) > 1:
        environment[_list_variable(environment)] = seen[local_rank % len(seen)]
