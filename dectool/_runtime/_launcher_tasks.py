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


def count_tasks() -> int:
    """Return the number of tasks that this process's launcher has started; 0 if none says so."""
    # The only task of a Slurm step may start a further launcher.
    names = ("SLURM_STEP_NUM_TASKS", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "WORLD_SIZE")
    sizes = [os.environ.get(name, "") for name in names]
    return max((int(size) for size in sizes if size.isdecimal()), default=0)
