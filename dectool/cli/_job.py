"""Run a command's program on MPI, under an external launcher or on processes that it starts."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any

import dectool
from dectool._runtime._pool import TIMEOUT
from dectool._utils._system import require_posix
from dectool.cli._options import split_hosts


def run_on_cluster(
    program: Callable[..., Any],
    args: Sequence[Any] = (),
    *,
    n: int | None = None,
    hosts: str | None = None,
    launcher: str | None = None,
    timeout: float = TIMEOUT,
) -> tuple[dectool.Result, bool]:
    """Run a program on MPI; return its result and whether this process should print it.

    Args:
        program: The program.
        args: Its arguments.
        n: Number of ranks. Default: that of the launcher, the hosts or the Slurm allocation;
            otherwise one per GPU, and at least 2.
        hosts: The value of ``--hosts``.
        launcher: The value of ``--launcher``.
        timeout: See :func:`dectool.run`.
    """
    require_posix("measuring a cluster")
    from dectool.backends.devices._visibility import visible

    names, size = split_hosts(hosts, _get_launcher_size() or max(2, len(visible(os.environ))))
    result = dectool.run(
        program,
        n or size,
        backend="mpi",
        args=args,
        hosts=names,
        launcher=launcher,
        timeout=timeout,
    )
    return result, is_first()


def is_first() -> bool:
    """Return whether this process is rank 0 of a launcher's job, or is outside any job."""
    from dectool.backends.mpi.job._torchrun import under_torchrun
    from dectool.backends.mpi.job._variables import RANK_VARIABLES

    names = ("RANK",) if under_torchrun() else (*RANK_VARIABLES, "SLURM_PROCID")
    return next((os.environ[name] for name in names if name in os.environ), "0") == "0"


def _get_launcher_size() -> int | None:
    """Return the world size set by the launcher or job scheduler, or ``None``."""
    from dectool.backends.mpi.job._torchrun import under_torchrun
    from dectool.backends.mpi.job._variables import inside_job, told_size

    if under_torchrun():
        return int(os.environ["WORLD_SIZE"])
    return told_size() if inside_job() or told_size() > 1 else None
