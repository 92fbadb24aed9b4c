"""Entry point of the backend "sim-processes": forks the ranks, and stands in for them."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import io
import math
import multiprocessing
import os
import signal
import sys
import warnings
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, final

from dectool._utils._memory import available_bytes, resident_bytes
from dectool._utils._text import format_size
from dectool.communicator import (
    Clock,
    Communicator,
    Operations,
    Outcome,
    Settings,
    _ambient,
    seeded_process,
)
from dectool.communicator.operations._survivors import Survivors
from dectool.communicator.windows._cells import Cell, Store
from dectool.errors import ArgumentError, BackendError
from dectool.sim._deadlock import whereabouts
from dectool.sim._mailbox import Receipt
from dectool.sim._start import run_sim
from dectool.sim.faults._plan import FaultPlan
from dectool.sim.processes._peer import ConnectionClosed, Endpoint, Proxy, RankPeer
from dectool.sim.processes._rank import FaultyRemoteOperations, RemoteClock, RemoteOperations

_SMALLEST = 20 << 20
"""Memory of its own that any forked Python process soon has [byte]."""

_EXIT = 30.0
"""Time that a process which has returned gets for its exit handlers [s]."""

_PR_SET_PDEATHSIG = 1

_job: tuple[RankPeer, Callable[..., Any], Sequence[Any], Settings]
"""What a forked process inherits."""


def run_processes(program: Callable[..., Any], args: Sequence[Any], settings: Settings) -> Outcome:
    """Run a program in one process per rank, timed by the discrete-event simulation.

    Raises:
        ArgumentError: The ranks do not fit in memory.
        BackendError: A process died, or PyTorch refuses a backward pass in a forked process.
    """
    available = available_bytes()
    _check_memory(settings.size, _SMALLEST, available)
    # All are forked now, since a running simulation redirects process-wide state.
    count = settings.size + _most_restarts(settings)
    processes: list[_Process] = []
    try:
        for _ in range(count):
            processes.append(_Process(processes, (program, args, settings)))
        outcome = run_sim(_StandIn(processes, settings.size, available), (), settings)
        for process in processes:
            if process.failed:
                process.kill()
            process.peer.connection.close()
        for process in processes:
            process.handle.join(_EXIT)
        return outcome
    finally:
        for process in processes:
            process.kill()


def _most_restarts(settings: Settings) -> int:
    """Return a bound on the restarts, with those of ranks that are left out or lose their node."""
    if not settings.faults:
        return 0
    plan, local = FaultPlan(settings.faults, settings.size, settings.seed), settings.local_size or 1
    returns = sum(gap.stop < math.inf for gaps in plan.gaps for gap in gaps)
    together = local if local < settings.size else 1
    return (returns + min(returns, 4)) * together + 2 * settings.size * len(plan.partitions)


def _check_memory(size: int, each: int, available: float) -> None:
    if size * each > available:
        raise ArgumentError(
            f"n={size} does not fit in memory: a rank needs at least {format_size(each)}, and "
            f"{format_size(available)} are available; use at most {int(available // each)} ranks, "
            "a smaller model, or meta tensors with backend='sim'"
        )


@final
class _Process:
    """A forked process that waits to be given a rank."""

    def __init__(self, earlier: Sequence[_Process], job: tuple[Any, ...]) -> None:
        context = multiprocessing.get_context("fork")
        ours, theirs = context.Pipe()
        self.peer = Endpoint(ours, (Operations, Clock, Receipt, Store, Cell))
        inherited = [ours, *(one.peer.connection for one in earlier)]
        self.handle = context.Process(target=_serve, args=(theirs, inherited, job))
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            self.handle.start()  # Python warns of other threads, such as those of a notebook
        theirs.close()
        self._killed = self.failed = False

    def kill(self) -> None:
        """End the process, and those that it has started."""
        if not self._killed:
            self._killed = True
            with contextlib.suppress(ProcessLookupError, PermissionError):
                assert self.handle.pid
                os.killpg(self.handle.pid, signal.SIGKILL)
            self.handle.kill()
            self.handle.join()
            self.peer.connection.close()


@final
class _StandIn:
    """The program of a simulated rank: it does what its process asks."""

    def __init__(self, processes: Sequence[_Process], size: int, available: float) -> None:
        self._all, self._unused = processes, iter(processes)
        self._size, self._available = size, available

    def __call__(self, comm: Communicator) -> Any:
        process, ops = next(self._unused, None), comm._operations
        if process is None:
            raise BackendError(
                f"rank {ops.rank} was left out repeatedly, so no process is left to restart "
                "it; a restarted script must not load a later step than it is admitted at"
            )
        peer, pid = process.peer, process.handle.pid or 0
        inherited, checked = resident_bytes(os.getpid()), 0.0

        def stamp() -> float:
            nonlocal checked
            if peer.blocked > checked + 0.1:  # later ranks will need what this one does
                checked = peer.blocked
                _check_memory(self._size, resident_bytes(pid) - inherited, self._available)
            return float(ops.clock.now())

        peer.stamp = stamp
        conversation = peer.conversation()

        def __deadlock_whereabouts__() -> Any:  # noqa: N807 (read by the deadlock report)
            return peer.apply(_whereabouts, conversation)

        try:
            return peer.apply(_run, ops, ops.clock, int(ops.rank))
        except ConnectionClosed:
            process.handle.join(1.0)
            raise BackendError(
                f"the process of rank {ops.rank} died with exit code {process.handle.exitcode}; "
                "-9 often means that memory ran out"
            ) from None
        except BaseException as error:  # also a simulated crash
            process.failed = True  # it lives on, to decode what others write to its windows
            if isinstance(error, KeyboardInterrupt):  # other ranks would still get their turn
                for other in self._all:
                    other.kill()
            if isinstance(error, RuntimeError) and "Autograd-and-Fork" in str(error):
                raise BackendError(
                    "backend 'sim-processes' forks its ranks, and PyTorch cannot run a backward "
                    "pass in a fork of a process that has started autograd's threads; start it "
                    "from a new process, such as dectool run, or use backend='sim'"
                ) from None
            if text := vars(error).pop("remote_traceback", None):
                error.__cause__ = RemoteTraceback(f"\n\n{text}")
            raise


class RemoteTraceback(Exception):  # noqa: N818 (the name in multiprocessing)
    """The traceback of an exception in the process of a rank."""


# -- in the process of a rank ----------------------------------------------------------------------


def _serve(connection: Connection, inherited: Sequence[Connection], job: tuple[Any, ...]) -> None:
    global _job
    for other in inherited:
        other.close()
    os.setsid()  # Ctrl-C reaches only the simulator, which ends the whole group
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    atexit._clear()
    gc.freeze()  # a collection would copy the pages of all inherited objects
    if "torch" in sys.modules:  # OpenMP's threads do not survive a fork
        sys.modules["torch"].set_num_threads(1)
    _job = (peer := RankPeer(connection), *job)
    peer.stamp = _flush
    with contextlib.suppress(ConnectionClosed):
        peer.serve()
    atexit._run_exitfuncs()
    for found in gc.get_objects():  # a forked process ends without closing its files
        if type(found) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with contextlib.suppress(ValueError, OSError):
                found.flush()


def _flush() -> None:
    sys.stdout.flush()
    sys.stderr.flush()


def _run(mirror: Proxy, clock: Proxy, rank: int) -> Any:
    peer, program, args, settings = _job
    kind = FaultyRemoteOperations if settings.faults else RemoteOperations
    local_size = settings.local_size or 1
    own_clock = RemoteClock(clock, settings.seed, rank, peer.stopwatch)
    ops = kind(rank, settings.size, own_clock, local_size=local_size)
    ops.mirror, ops.network = mirror, mirror.get("network")
    if settings.faults:
        ops.survivors = Survivors(late=ops.rejoining)
    with seeded_process(settings.seed, rank):
        return _ambient.call(program, Communicator(ops, settings), args)


def _whereabouts(conversation: int) -> tuple[str, list[str]]:
    """Return where the program waits, outside dectool and PyTorch."""
    frame = innermost = _job[0].waiting[conversation].gr_frame
    libraries = [Path(__file__).parents[2]]
    if "torch" in sys.modules:
        libraries.append(Path(sys.modules["torch"].__path__[0]))
    while frame is not None and any(map(Path(frame.f_code.co_filename).is_relative_to, libraries)):
        frame = frame.f_back
    return whereabouts(frame or innermost)[0], whereabouts(innermost)[1]
