"""Which GPUs a process can see, read without importing a GPU library."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from functools import cache
from itertools import takewhile
from pathlib import Path

NODES = Path("/dev")
"""Directory with a device file for each NVIDIA GPU; in a container, for each GPU assigned to it."""
AMD_TOPOLOGY = Path("/sys/class/kfd/kfd/topology/nodes")
"""Directory with an entry for each processor known to ROCm; CPUs have ``gpu_id`` 0."""
NVML = "libnvidia-ml.so.1"
"""NVIDIA's management library, which counts GPUs without initializing CUDA."""
_offered = 1


def has_device() -> bool:
    """Return whether this process may have a device, without importing a GPU library."""
    return os.environ.get("DECTOOL_DEVICE", "cuda") != "cuda" or bool(visible(os.environ))


def count_amd() -> int:
    """Return the number of AMD GPUs; 0 if the machine has an NVIDIA GPU."""
    if not (NODES / "kfd").exists() or any(NODES.glob("nvidia[0-9]*")):
        return 0
    return sum(path.read_text().strip() != "0" for path in AMD_TOPOLOGY.glob("*/gpu_id"))


@cache
def _count_under_wsl(nodes: Path) -> int:
    """Return the number of NVIDIA GPUs under WSL, where one device file serves GPUs of any make."""
    count = ctypes.c_uint()
    with suppress(OSError):  # without NVIDIA's driver
        if (nodes / "dxg").exists() and (nvml := ctypes.CDLL(NVML)).nvmlInit_v2() == 0:
            nvml.nvmlDeviceGetCount_v2(ctypes.byref(count))
            nvml.nvmlShutdown()
    return count.value


def visible(environment: Mapping[str, str], nodes: Path = NODES) -> list[str]:
    """Return the GPUs that a process may use, as ``CUDA_VISIBLE_DEVICES`` would list them.

    Without such a variable, the GPUs are counted by their device files in ``nodes``, or under
    WSL by the driver. As in CUDA, a negative entry ends the list, so "-1" hides all GPUs.
    """
    listed = environment.get(_list_variable(environment))
    if listed is None:
        count = len(list(nodes.glob("nvidia[0-9]*"))) or count_amd() or _count_under_wsl(nodes)
        # Slurm sets this variable, and HIP's device numbers index into its list.
        if rocr_list := environment.get("ROCR_VISIBLE_DEVICES"):
            count = min(count, len(rocr_list.split(",")))
        return [str(number) for number in range(count)]
    names = (name.strip() for name in listed.split(","))
    return [name for name in takewhile(lambda name: not name.startswith("-"), names) if name]


def _list_variable(environment: Mapping[str, str]) -> str:
    """Return the variable that lists the GPUs; ROCm reads CUDA's unless its own is set."""
    is_hip = "HIP_VISIBLE_DEVICES" in environment and count_amd()
    return "HIP_VISIBLE_DEVICES" if is_hip else "CUDA_VISIBLE_DEVICES"


def mig() -> str:
    """Return the name of this process's MIG instance, if it has one; it can use only the first."""
    return "".join(name for name in visible(os.environ)[:1] if name.startswith("MIG-"))


def record_candidates() -> None:
    """Remember how many GPUs are visible, before :func:`claim_gpu` hides all but one."""
    global _offered
    _offered = max(_offered, len(visible(os.environ)))


def count_candidates() -> int:
    """Return the number of GPUs among which this rank's was chosen."""
    return _offered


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
