"""The tasks of a launcher between two runs: what they agree on, and how one of them exits.

An exiting task waits in ``MPI_Finalize``, where its launcher sees no failure. So the tasks call
the roll before each run, and each answers once more as it exits. Before MPI has started, they use
the name service of MPICH's ``mpiexec``; the other launchers end such a job, or have a timeout.
"""

from __future__ import annotations

import math
import os
import stat
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from dectool._utils._types import T
from dectool._utils._unpickling import unpickle_result
from dectool.backends._jobs._failure import error_of, failure_of
from dectool.backends._jobs._pickling import dumps
from dectool.backends.mpi.job import _pmi
from dectool.backends.mpi.job._libfabric import uses_wheel
from dectool.backends.mpi.messages._objects import broadcast
from dectool.errors import BackendError

if TYPE_CHECKING:
    from mpi4py import MPI

_GRACE = 5.0
"""Time that a failed task waits for the others to exit, before it aborts the job [s]."""
_EXITED_EARLY = (
    "a task has exited before the first run, so it cannot take part; all tasks of the job must "
    "start the same runs"
)

_comm: MPI.Intracomm | None = None
_thread = 0
_exited = -1
"""The highest rank that has exited, if any has."""


def call_roll() -> MPI.Intracomm:
    """Wait for all tasks, and return a communicator for messages between runs; collective.

    Raises:
        BackendError: A task has exited.
    """
    from mpi4py import MPI

    global _comm, _thread, _exited
    _thread = _thread or threading.get_ident()
    if _thread != threading.get_ident():  # the run itself reports this mistake
        return MPI.COMM_WORLD
    if _comm is None:
        _comm = MPI.COMM_WORLD.Dup()
        # MPI deletes this attribute first if the script calls MPI.Finalize().
        MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=_on_finalize), None)
    if _exited < 0:
        votes = np.array([-1, 1])
        _comm.Iallreduce(MPI.IN_PLACE, votes, MPI.MAX).Wait()
        _exited = int(votes[0])
    if _exited >= 0:
        raise BackendError(
            f"rank {_exited} has exited, so it cannot take part in this run; all tasks of the job "
            "must start the same runs"
        )
    return _comm


def settle(step: str, result: Any = None) -> Any:
    """Return rank 0's result of a step on all tasks; collective.

    Args:
        step: What this task does, as in "rank 1 plans a study"; it must be the same on all.
        result: A value, or an exception.

    Raises:
        Exception: That of the lowest rank that has one.
        BackendError: The tasks are at different steps.
    """
    comm = call_roll()
    own = failure_of(result) if isinstance(result, Exception) else None
    states = [unpickle_result(one, "communicator") for one in comm.allgather(dumps((step, own)))]
    failures = {rank: failure for rank, (_, failure) in enumerate(states) if failure}
    if error := error_of(failures, comm.size, {}):
        raise result if type(result) is type(error) or comm.rank == min(failures) else error
    for rank, (other, _) in enumerate(states):
        if other != states[0][0]:
            raise BackendError(
                f"rank 0 {states[0][0]}, but rank {rank} {other}; all tasks of the job must start "
                "the same runs on MPI"
            )
    data = broadcast(comm, None if comm.rank else dumps(result))
    return unpickle_result(data, "communicator") if comm.rank else result


def call_on_first(step: str, function: Callable[[], T]) -> T:
    """Call a function on rank 0 once all tasks have come, and :func:`settle` its result."""
    result = None
    if call_roll().rank == 0:
        try:
            result = function()
        except Exception as error:
            return cast(T, settle(step, error))
    return cast(T, settle(step, result))


def _sign_off(timeout: float = math.inf) -> bool:
    """Answer the next roll call as a task that exits; return whether all tasks do so in time."""
    from mpi4py import MPI

    global _exited
    if _comm is None or _exited >= 0:
        return False
    _exited = _comm.rank
    deadline = time.monotonic() + timeout
    votes = np.array([_comm.rank, 0])  # the second is whether a task starts a run
    request = _comm.Iallreduce(MPI.IN_PLACE, votes, MPI.MAX)
    while not request.Test():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.001)
    return not votes[1]


def _on_finalize(*_: object) -> None:
    _sign_off()


def leave(*, has_failed: bool) -> bool:
    """Tell the other tasks that this one exits; return whether it has to abort the job."""
    if not _pmi.is_initialized():
        # Tasks that never start MPI are independent, and may finish their work.
        if not _exchange_names("failed" if has_failed else "exited", "started"):
            _ask_mpiexec("finalize")  # without it, mpiexec kills them
        elif not has_failed:  # the others wait inside MPI_Init, where they cannot raise
            print(f"dectool: {_EXITED_EARLY}", file=sys.stderr, flush=True)
            return True
        return False
    mpi = sys.modules["mpi4py.MPI"]
    if mpi.Is_finalized() or mpi.COMM_WORLD.size == 1:
        return False
    return not _sign_off(_GRACE if has_failed else math.inf) and has_failed


def announce_start() -> None:
    """Note that this task starts MPI, so that a task that exits without it ends the job.

    Raises:
        BackendError: A task has exited already, for which MPI would wait forever.
    """
    if _pmi.is_initialized():
        return
    if _exchange_names("started", "failed"):
        raise BackendError("another task has failed before the first run; see its traceback")
    if _is_published("exited"):
        raise BackendError(_EXITED_EARLY)


def _exchange_names(own: str, other: str) -> bool:
    """Publish a name, and then return whether another one exists; of two tasks, one finds it."""
    _ask_mpiexec(f"publish_name service=dectool-{own} port=0")
    return _is_published(other)


def _is_published(name: str) -> bool:
    return "port" in _ask_mpiexec(f"lookup_name service=dectool-{name}")


def _ask_mpiexec(command: str) -> dict[str, str]:
    """Return the answer of MPICH's ``mpiexec`` to a PMI command; empty under other launchers."""
    env = os.environ
    # A rank leads its own session. Its children inherit the variables, but do not own the socket.
    is_rank = "MPI_LOCALNRANKS" in env and os.getsid(0) == os.getpid()
    if is_rank and "PMI_FD" in env and _pmi.SERVED not in env and uses_wheel():
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(descriptor := int(env["PMI_FD"])).st_mode):
                os.write(descriptor, f"cmd={command}\n".encode())
                return _pmi.parse_line(os.read(descriptor, 1024).decode())
    return {}
