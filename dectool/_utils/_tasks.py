"""A quick test for a launcher, so that other processes need not import the MPI backend."""

from __future__ import annotations

import os

from dectool._utils._system import IS_WINDOWS

_VARIABLES = (
    "PMI_RANK",
    "PMIX_RANK",
    "OMPI_COMM_WORLD_RANK",
    "SLURM_PROCID",
    "TORCHELASTIC_RUN_ID",
)


def may_be_task() -> bool:
    """Return whether this process has a variable of ``mpiexec``, ``srun`` or torchrun."""
    return not IS_WINDOWS and any(name in os.environ for name in _VARIABLES)


def is_only_task() -> bool:
    """Return whether this process is the only task of a Slurm step, as is usual in a job array."""
    others = ("PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "WORLD_SIZE")  # a step may start a launcher
    is_single = all(os.environ.get(name, "1") == "1" for name in others)
    return is_single and os.environ.get("SLURM_STEP_NUM_TASKS") == "1"
