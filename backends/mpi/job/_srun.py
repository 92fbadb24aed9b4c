"""Bootstraps the MPICH wheel in the tasks that Slurm's ``srun`` has started.

The wheel does not start with Slurm's PMIx, and Slurm's PMI cuts off the long address that UCX has
on a node with many network devices. So the tasks exchange addresses through a hub in the first one.
Any other MPI was built for its site, and keeps the site's process manager.
"""

from __future__ import annotations

import errno
import hashlib
import os
import signal
import socket
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import final

from dectool.backends._interfaces import EVERY_INTERFACE, LOOPBACK, resolve_interface
from dectool.backends.mpi.job import _hub_address, _pmi
from dectool.backends.mpi.job._hub import Hub, HubClient, Invitation
from dectool.backends.mpi.job._libfabric import uses_wheel
from dectool.backends.mpi.job._variables import inside_job, is_in_srun_shell, launcher_ends_job
from dectool.communicator._supervision import STOP_TIMEOUT

_STEP = (
    "SLURM_CLUSTER_NAME",
    "SLURM_JOB_ID",
    "SLURM_RESTART_COUNT",
    "SLURM_STEP_ID",
    "SLURM_SRUN_COMM_PORT",
)
"""These variables tell a step from all others, also from a requeued one that left its files."""

_WARN_AFTER = 60.0
"""Time after which a task says that it finds no invitation [s]."""


def would_bootstrap(size: int | None) -> bool:
    """Return whether a run of a size, or of any, makes a job of tasks that ``srun`` has not."""
    tasks = int(os.environ.get("SLURM_STEP_NUM_TASKS", "1"))
    is_task = tasks > 1 and "SLURM_PROCID" in os.environ and not is_in_srun_shell()
    return is_task and size in (None, tasks) and uses_wheel() and not _pmi.is_initialized()


def bootstrap(timeout: float, size: int | None = None) -> None:
    """Make a task of ``srun`` a rank of an MPI job; do nothing in any other process.

    Only the MPICH wheel needs this, since it does not work with Slurm's process managers (PMI and
    PMIx). It gets a PMI server of its own, unless MPI or such a server is already running.

    Args:
        timeout: Time to wait for the other tasks [s].
        size: The requested number of ranks. If it differs from the number of tasks, and Slurm has
            not made them one MPI job, each task is assumed to launch a job of its own.
    """
    env = os.environ
    if "SLURM_STEP_NUM_TASKS" not in env or "SLURM_PROCID" not in env or _pmi.SERVED in env:
        return
    if _pmi.is_initialized() or not uses_wheel():
        return
    if launcher_ends_job():
        # mpiexec has started this rank through srun, and MPICH refuses two process managers.
        _pmi.hide_launcher("PMIX_")
        return
    tasks = int(env["SLURM_STEP_NUM_TASKS"])
    if tasks == 1:  # MPI needs no process manager
        _pmi.hide_launcher("PMI_", "PMIX_")
    elif inside_job() or would_bootstrap(size):
        # All tasks derive the same name for their step, by which they find each other.
        step = hashlib.sha256(repr([*map(env.get, _STEP)]).encode()).hexdigest()[:16]
        manager = int(env["PMI_FD"]) if "PMI_FD" in env else None
        _pmi.start_server(_serve, step, int(env["SLURM_PROCID"]), tasks, step, manager, timeout)


def _serve(
    connection: socket.socket, rank: int, size: int, step: str, manager: int | None, timeout: float
) -> None:
    """Serve a rank's PMI requests; kill it if another rank fails, since ``srun`` would not.

    It runs in a child process of the rank. ``step`` identifies the Slurm step, and ``manager`` is
    the descriptor of Slurm's own PMI socket, if there is one.
    """
    parent = os.getppid()
    is_terminating = threading.Event()
    # Slurm signals every process of a step, and ranks that save a checkpoint still need MPI.
    signal.signal(signal.SIGTERM, lambda number, frame: is_terminating.set())
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    try:
        exchange = _HubExchange(rank, size, step, manager, time.monotonic() + timeout)
    except OSError as error:
        _report(rank, _explain(error, size, timeout))
        os.kill(parent, signal.SIGKILL)  # it waits inside MPI
        return

    def end_rank() -> None:
        """Kill the rank; after SIGTERM, first give it time to save a checkpoint."""
        deadline = time.monotonic() + STOP_TIMEOUT
        while is_terminating.is_set() and os.getppid() == parent and time.monotonic() < deadline:
            time.sleep(0.1)
        # A different parent means that the rank has already exited.
        if os.getppid() == parent:
            os.kill(parent, signal.SIGKILL)

    def watch() -> None:
        """End the rank if the hub closes before MPI is finalized, as it does if a rank fails."""
        exchange.client.await_end()
        if not exchange.is_finalizing:
            end_rank()

    threading.Thread(target=watch, daemon=True).start()
    with suppress(OSError):  # another rank has failed
        if _pmi.answer_requests(connection, exchange) == 0:
            return
    # This rank has not finalized MPI. Leaving the hub makes the other servers end their ranks.
    exchange.client.close()
    end_rank()


@final
class _HubExchange:
    """A ``_pmi.KeyValueExchange`` through a hub in rank 0's server; creating it is collective.

    Raises:
        OSError: The hub cannot be reached, or not all tasks have come by the deadline.
    """

    def __init__(
        self, rank: int, size: int, step: str, manager: int | None, deadline: float
    ) -> None:
        """Connect to the hub, a TCP server of rank 0, through which MPI's addresses are exchanged.

        ``step`` names the Slurm step, and ``manager`` is the descriptor of Slurm's PMI socket.
        """
        self.name = step
        self.is_finalizing = False
        self._known: dict[str, str] = {}  # the key-value pairs of all ranks so far
        self._unsent: dict[str, str] = {}  # this rank's pairs since the last barrier
        is_one_node = os.environ.get("SLURM_STEP_NUM_NODES") == "1"
        self._hub = Hub(LOOPBACK if is_one_node else _find_interface(), size) if rank == 0 else None
        own_invitation = None if self._hub is None else self._hub.invitation
        files = _hub_address.list_files(step, is_one_node=is_one_node)
        # Rank 0 passes the hub's address and secret (the invitation) through Slurm's PMI if there
        # is one, and else through files, which it removes once all ranks have connected.
        with ExitStack() as stack:
            if manager is not None:
                invitation = _hub_address.share_by_pmi(manager, own_invitation, deadline)
            elif own_invitation is not None:
                stack.enter_context(_hub_address.publish_in_files(files, own_invitation))
                invitation = own_invitation
            else:
                invitation = _await_invitation(files, rank, deadline)
            self.client = HubClient(invitation, rank)
            nodes = self.client.allgather(os.environ.get("SLURM_NODEID"), deadline=deadline)
        # Nodes are numbered in the order of their first ranks.
        indices = {node: index for index, node in enumerate(dict.fromkeys(nodes))}
        self.nodes = [indices[node] for node in nodes]

    def put(self, key: str, value: str) -> None:
        self._known[key] = self._unsent[key] = value

    def get(self, key: str) -> str | None:
        return self._known.get(key)

    def barrier(self) -> None:
        """Exchange the values that all ranks have put since the last barrier."""
        for values in self.client.allgather(self._unsent):
            self._known |= values
        self._unsent = {}

    def finalize(self) -> None:
        """Wait for all ranks to finalize; rank 0 then closes the hub."""
        self.is_finalizing = True  # from now on, the hub's end does not mean a failure
        self.client.allgather(None, is_last=True)
        if self._hub is not None:  # it ends with this process
            self._hub.close()


def _find_interface() -> str:
    """Return the address on which the hub listens: that of this host's name, or else all."""
    try:
        return resolve_interface(socket.gethostname())
    except OSError:  # other nodes may still resolve the name
        return EVERY_INTERFACE


def _await_invitation(files: list[Path], rank: int, deadline: float) -> Invitation:
    """Return rank 0's invitation from a shared directory; print a hint if that takes long."""
    with suppress(TimeoutError):
        return _hub_address.await_in_files(files, min(deadline, time.monotonic() + _WARN_AFTER))
    folders = " or ".join(str(file.parent) for file in files)
    _report(
        rank,
        f"still waiting for rank 0 to leave its address in {folders}; if the nodes share none of "
        "these directories, or rank 0 cannot write there, pass --mpi=pmi2 to srun",
    )
    return _hub_address.await_in_files(files, deadline)


def _explain(error: OSError, size: int, timeout: float) -> str:
    """Return the message, with the fix, for a task that could not join the others."""
    if isinstance(error, TimeoutError):
        return (
            f"not all {size} tasks of srun have joined within timeout={timeout:g} s; call "
            "dectool.init() in every task, and check that no firewall is between the nodes"
        )
    if error.errno == errno.EMFILE:
        return (
            f"cannot join the other tasks of srun ({error.strerror}); raise the hard limit of open "
            "files (ulimit -Hn) on the compute nodes"
        )
    return (
        f"cannot join the other tasks of srun ({error.strerror or error}); if none of them has "
        "failed, check that the nodes resolve each other's names, and reach each other's TCP ports"
    )


def _report(rank: int, text: str) -> None:
    print(f"[{rank}] {text}", file=sys.stderr, flush=True)
