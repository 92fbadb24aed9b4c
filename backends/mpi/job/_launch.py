"""Entry point of the MPI backend: joins the job that this process is in, or starts one."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

from dectool._utils._optional import require
from dectool.backends._jobs._mpi_runs import report_run
from dectool.backends.devices._selection import SHOW_ALL, assign_before_mpi
from dectool.backends.mpi.job import _srun, _torchrun
from dectool.backends.mpi.job._execute import check_outermost
from dectool.backends.mpi.job._join import abort_job, join
from dectool.backends.mpi.job._libfabric import load_mpi
from dectool.backends.mpi.job._pmi import is_initialized
from dectool.backends.mpi.job._processes import Processes
from dectool.backends.mpi.job._tasks import announce_start, call_roll
from dectool.backends.mpi.job._variables import check_slurm_step, inside_job, launcher_ends_job
from dectool.communicator import Outcome, Settings
from dectool.errors import ArgumentError, BackendError


def run_mpi(program: Callable[..., Any], args: Sequence[Any], settings: Settings) -> Outcome:
    """Run a program on the processes of the enclosing MPI job, or launch new ones.

    Args:
        program: Called as ``program(comm, *args)`` on each rank.
        args: Its arguments after the communicator.
        settings: Number of ranks, seed, topology, timeouts and other options.

    Raises:
        MissingDependencyError: mpi4py or cloudpickle is not installed.
        ArgumentError: The launcher is missing, or hosts are named inside a job.
        BackendError: A process died, or ``mpiexec`` could not start.
        Exception: The program's exception on the lowest rank that failed.
    """
    hosts = settings.hosts
    require("mpi4py", extra="mpi", purpose="backend 'mpi'")
    require("cloudpickle", extra="mpi", purpose="backend 'mpi'")
    check_outermost()
    if not hosts:
        report_run(settings)
    # These calls may make a worker of torchrun or a task of srun a rank, so they precede the check.
    _torchrun.bootstrap(settings.timeout)
    if not hosts:
        _srun.bootstrap(settings.timeout, settings.size)
    if inside_job():
        if hosts:
            raise ArgumentError(
                f"hosts={[str(host) for host in hosts]} cannot be applied: mpiexec has already "
                "started this job; pass the hosts to mpiexec, or run the script without mpiexec"
            )
        if _start_mpi(settings.env) == settings.size:  # or else the run raises at once
            call_roll()
        return join(program, args, settings)
    if not hosts:
        # Under srun without PMI, every task would launch its own copy of the job.
        check_slurm_step(settings.size)
    processes = Processes(settings.size, settings.env, hosts, settings.launcher)
    try:
        outcome = processes.run(program, args, settings)
    except BaseException:
        processes.close(failed=True)
        raise
    processes.close()
    return outcome


def would_join(size: int | None = None) -> bool:
    """Return whether a run of a size, or of any, would use the tasks of a launcher."""
    try:
        check_outermost()
    except BackendError:
        return False
    return _torchrun.under_torchrun() or inside_job() or _srun.would_bootstrap(size)


def enter_job(timeout: float, env: Mapping[str, str]) -> None:
    """Start MPI in the tasks of a launcher, as their first run would; collective."""
    require("mpi4py", extra="mpi", purpose="backend 'mpi'")
    _torchrun.bootstrap(timeout)
    _srun.bootstrap(timeout)
    _start_mpi(env)


def _start_mpi(env: Mapping[str, str]) -> int:
    """Initialize MPI in a task of a launcher, and return the world size."""
    # MPI reads the environment and may initialize CUDA when it loads, so the variables and this
    # rank's GPU are set first.
    os.environ.update(env)
    assign_before_mpi()
    announce_start()
    load_mpi()
    from mpi4py import MPI

    return MPI.COMM_WORLD.size


def join_world(program: Callable[..., Any], settings: Settings) -> Outcome:
    """Run a program on all processes of the enclosing job, or only on this one if there is none.

    The program is the rest of a script, so the global RNGs are not reseeded.
    """
    check_outermost()
    _torchrun.bootstrap(settings.timeout)
    _srun.bootstrap(settings.timeout)
    check_slurm_step()
    # A script chooses its GPU itself, so all GPUs stay visible.
    os.environ.update(SHOW_ALL)
    announce_start()
    load_mpi(script=True)
    from mpi4py import MPI

    return join(program, (), settings._replace(size=MPI.COMM_WORLD.size), seeds=False)


def end_job() -> NoReturn:
    """Terminate this process and all other ranks, after an error has been printed."""
    sys.stdout.flush()
    sys.stderr.flush()
    # mpiexec and torchrun end the other ranks when this one exits; srun needs an abort.
    if is_initialized() and not launcher_ends_job():
        from mpi4py import MPI

        if MPI.COMM_WORLD.size > 1:
            abort_job(MPI.COMM_WORLD)
    os._exit(1)  # without finalizing MPI, which would wait for the others
