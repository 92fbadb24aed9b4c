""":func:`init`, which makes a script a rank of whatever job has launched it."""

from __future__ import annotations

import atexit
import os
import socket
import sys
import traceback
from collections.abc import Callable
from typing import Any

import numpy as np

from dectool._runtime._arguments import check_timeout, checked_size
from dectool._runtime._command import describe_process
from dectool._runtime._elastic import Elastic
from dectool._runtime._launcher_tasks import may_be_task
from dectool._runtime._nodes import Nodes
from dectool._runtime._pool import STALL_TIMEOUT
from dectool._runtime._port import reserve_port
from dectool._utils._checks import check_int
from dectool._utils._optional import require
from dectool._utils._system import require_posix
from dectool.communicator import Communicator, Settings, _ambient
from dectool.communicator.operations._lost_messages import checked_policy
from dectool.errors import ArgumentError, ArgumentTypeError, BackendError
from dectool.topology import Schedule, Topology
from dectool.topology.io._argument import convert_topology

TIMEOUT = 1800.0
"""Default timeout of a script [s], that of ``torch.distributed``."""


def init(
    topology: Topology | Schedule | Callable[[int], Topology | Schedule] | Any = None,
    *,
    seed: int = 0,
    timeout: float = TIMEOUT,
    deterministic: bool = False,
    backend: str | Elastic = "mpi",
    missing: str | None = None,
    min_workers: int = 1,
) -> Communicator:
    """Join the job that launched this process, and return this rank's communicator.

    It works under ``torchrun``, ``mpiexec``, ``srun`` and ``dectool run``, in processes that have
    the variables ``RANK``, ``WORLD_SIZE``, ``MASTER_ADDR`` and ``MASTER_PORT``, and as the only
    rank under plain ``python``. Inside ``program(comm)`` it returns ``comm``.

    Every rank must call it; later calls return the same communicator. The
    job is shut down when the script ends, and aborted if it raises. Under ``mpiexec`` and ``srun``
    it also sets torchrun's variables, so that ``torch.distributed`` finds the same ranks. All
    GPUs of the node stay visible, and that of the local rank becomes the current one.

    On the elastic backend, a rank that is left out or raises an exception restarts itself, except
    that the host of the store stays out after an exception.

    Args:
        topology: Topology of neighbor operations, or a function of the world size that returns it,
            such as ``topology.one_peer_exponential``. Default: that of ``dectool run``, or a ring.
        seed: Seed of ``comm.rng``; ``dectool run --seed`` takes precedence.
        timeout: Wall-clock time [s] that a rank waits for a message before it raises.
        deterministic: Whether collectives on GPUs are bitwise identical to the simulator's; see
            :func:`dectool.run`.
        backend: "mpi", "elastic", or a :class:`dectool.Elastic` with options. It has no effect
            under ``dectool run``, nor have the next two.
        missing: On the elastic backend, "self" (the default) or "renormalize" to continue without a
            lost rank, and "error" to end the job.
        min_workers: On the elastic backend, training pauses while fewer ranks are present.

    Raises:
        ArgumentError: The topology has another size than the job.
        BackendError: The launcher does not fit the installed MPI. torchrun needs MPICH, and so do
            its variables. Or some of these variables are missing.
        MissingDependencyError: mpi4py is not installed.

    Example:
        >>> import dectool
        >>> comm = dectool.init(dectool.topology.one_peer_exponential)  # doctest: +SKIP
        >>> comm.neighbor_allreduce(float(comm.rank))  # doctest: +SKIP
    """
    seed, timeout = check_int("seed", seed, 0), check_timeout("timeout", timeout)
    if not isinstance(backend, Elastic) and backend not in ("mpi", "elastic"):
        raise ArgumentError(f"backend={backend!r} must be 'mpi', 'elastic' or a dectool.Elastic")
    if backend == "mpi" and (missing not in (None, "error") or min_workers != 1):
        raise ArgumentError("missing= and min_workers= require backend='elastic'")
    comm, is_new = _ambient.program.get(), _ambient.script is None
    if comm is None:
        require_posix("dectool.init() in a script")
        if _ambient.script is None and backend != "mpi":
            settings = _create_settings(seed, timeout)._replace(
                missing=checked_policy(missing or "self"),
                min_workers=check_int("min_workers", min_workers, 1),
                deterministic=deterministic,
            )
            _ambient.script = _ambient.ScriptRank(_join_elastic(backend, settings))
        if _ambient.script is None:
            _ambient.script = _ambient.ScriptRank(comm := _join(seed, timeout))
            if comm.size > 1:
                _complete_variables(comm)
        comm = _ambient.script.comm
    if comm.backend == "mpi":
        from dectool.backends.devices._selection import select_gpu

        if _ambient.script is not None:  # a program's process has been given its GPU
            select_gpu(int(os.environ.get("LOCAL_RANK", "0")))
        comm._operations.engine.devices.deterministic |= deterministic  # type: ignore[attr-defined]
    if topology is not None:
        graph = _made(topology, comm)
        checked_size(comm.size, graph)
        if is_new and _ambient.script is not None and comm.backend == "elastic":
            comm._operations.worker.agree_on_topology(graph)  # type: ignore[attr-defined]
        if isinstance(graph, Schedule):
            from dectool._runtime._seeded_schedule import seed_schedule

            graph = seed_schedule(graph, comm._clock.seed, is_copied=False)
        comm._schedule = graph if isinstance(graph, Schedule) else None
        comm.topology = graph.at(0) if isinstance(graph, Schedule) else graph
    return comm


def _complete_variables(comm: Communicator) -> None:
    """Set those of torchrun's variables that the launcher has not."""
    if "RANK" not in os.environ:
        os.environ.update(torchrun_variables(comm, reachable=True))
    else:
        for name, value in torchrun_variables(comm, reachable=False).items():
            if not name.startswith("MASTER_"):
                os.environ.setdefault(name, value)


def _join_from_variables(timeout: float) -> None:
    """Start MPI among processes that only ``RANK`` and ``WORLD_SIZE`` make a job.

    Raises:
        BackendError: The process is one of several, and cannot find the others.
    """
    from dectool.backends.mpi.job._torchrun import bootstrap, under_torchrun
    from dectool.backends.mpi.job._variables import inside_job

    if under_torchrun() or inside_job():
        return
    env, dist = os.environ, sys.modules.get("torch.distributed")
    if dist is not None and dist.is_available() and dist.is_initialized():
        env.update(RANK=str(dist.get_rank()), WORLD_SIZE=str(dist.get_world_size()))
    rank, size = env.get("RANK"), env.get("WORLD_SIZE")
    if rank in (None, "", "0", "-1") and size in (None, "", "1", "-1"):
        return
    names = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
    if missing := [name for name in names if not env.get(name)]:
        raise BackendError(
            f"this process is rank {rank} of {size}, but cannot find the others without "
            f"{' and '.join(missing)}; set that, or use dectool run, torchrun or mpiexec"
        )
    if not (f"{rank}{size}".isdecimal() and int(env["RANK"]) < int(env["WORLD_SIZE"])):
        raise BackendError(f"RANK={rank} must be an integer from 0 to below WORLD_SIZE={size}")
    bootstrap(timeout, from_variables=True)


def _made(topology: Any, comm: Communicator) -> Any:
    if callable(topology):
        return convert_topology(topology(comm.size))
    try:
        return convert_topology(topology)
    except ArgumentTypeError as error:
        raise ArgumentError(
            f"topology={topology!r} must be a topology, or a function of the world size such as "
            "dectool.topology.ring"
        ) from error


def torchrun_variables(
    comm: Communicator, *, reachable: bool, nodes: Nodes | None = None
) -> dict[str, str]:
    """Return the variables that torchrun would set; collective if ``reachable``.

    Args:
        comm: The rank's communicator.
        reachable: Whether ``MASTER_ADDR`` and ``MASTER_PORT`` must name a free port of rank 0.
        nodes: The nodes; default: those of the communicator.
    """
    nodes = nodes or Nodes.of(comm)
    node = nodes.index(comm.rank)
    address, port = "127.0.0.1", "0"
    if reachable:
        if comm.rank == 0:
            address = address if nodes.count == 1 else socket.gethostname()
            port = str(reserve_port())
        text = np.frombuffer(f"{address} {port}".ljust(300).encode(), np.uint8)
        # A maximum stays on the host, so that no GPU is used before the script has chosen one.
        address, port = bytes(comm.allreduce(text * (comm.rank == 0), "max")).decode().split()
    local_rank = nodes.members[node].index(comm.rank)
    if comm.backend == "mpi":
        from dectool.backends.mpi.job._variables import node_local_rank

        local_rank = node_local_rank(local_rank)
    variables = {
        "RANK": comm.rank,
        "WORLD_SIZE": comm.size,
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": len(nodes.members[node]),
        "GROUP_RANK": node,
        "GROUP_WORLD_SIZE": nodes.count,
        "MASTER_ADDR": address,
        "MASTER_PORT": port,
        "TORCHELASTIC_RUN_ID": "dectool",  # by which frameworks know not to start processes
    }
    return {name: str(value) for name, value in variables.items()}


def _create_settings(seed: int, timeout: float) -> Settings:
    return Settings(0, seed=seed, timeout=timeout, stall_timeout=max(STALL_TIMEOUT, timeout / 6))


def _join_elastic(backend: str | Elastic, settings: Settings) -> Communicator:
    require("zmq", extra="elastic", purpose="backend 'elastic'")
    from dectool.backends.devices._selection import select_gpu
    from dectool.backends.elastic._external_launcher import LaunchedWorker

    options = (backend if isinstance(backend, Elastic) else Elastic())._options
    options = options._replace(command=describe_process(settings.seed))
    worker, pid = LaunchedWorker(options, settings), os.getpid()
    select_gpu(int(os.environ.get("LOCAL_RANK", "0")))

    def leave() -> None:
        if os.getpid() == pid:  # not a forked child
            worker.finish(sys.last_value if _has_failed() else None)

    atexit.register(leave)
    return worker.comm


def _join(seed: int, timeout: float) -> Communicator:
    """Start a run whose program is the rest of the script: it waits in a greenlet until exit."""
    require("mpi4py", extra="mpi", purpose="dectool.init()")
    import greenlet

    from dectool._utils._greenlets import create_greenlet
    from dectool.backends.mpi.job._launch import join_world

    _join_from_variables(timeout)
    script = greenlet.getcurrent()
    settings = _create_settings(seed, timeout)
    run = create_greenlet(lambda: join_world(script.switch, settings))
    comm: Communicator = run.switch()
    atexit.register(_leave, run, os.getpid())
    return comm


def _is_outermost(frame: Any) -> bool:
    return frame.f_back is None and frame.f_globals.get("__name__") in ("__main__", "runpy")


def _has_failed() -> bool:
    """Return whether the script is ending with an uncaught exception."""
    # pytest and debuggers set this too, for an exception that they have caught.
    trace = getattr(sys, "last_traceback", None)
    return trace is not None and _is_outermost(trace.tb_frame) and not hasattr(sys, "ps1")


def _leave(run: Any, pid: int) -> None:
    """End the run with the other ranks, or abort the job after an uncaught exception."""
    if os.getpid() != pid:  # a forked child
        return
    failed = _has_failed()
    try:
        if not failed:
            run.switch(None)
    except Exception:
        traceback.print_exc()
        failed = True
    if failed:
        from dectool.backends.mpi.job._launch import end_job

        end_job()


def _leave_job(pid: int) -> None:
    """Keep the other tasks of a launcher from waiting for this one, which exits."""
    has_failed = _has_failed()
    # MPICH's mpiexec, which sets this variable, lets tasks wait for one that never starts MPI.
    is_awaited = has_failed or "mpi4py.MPI" in sys.modules or "MPI_LOCALNRANKS" in os.environ
    if os.getpid() == pid and may_be_task() and is_awaited:
        from dectool.backends.mpi.job._launch import end_job
        from dectool.backends.mpi.job._tasks import leave

        if leave(has_failed=has_failed):
            end_job()


# On import, since a task may fail before its first run, while the others wait in theirs.
atexit.register(_leave_job, os.getpid())
