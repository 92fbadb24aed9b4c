"""Entry point of the backend "sim-processes": starts the ranks, and acts as their proxy."""

from __future__ import annotations

import contextlib
import gc
import itertools
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, cast, final

from dectool._training.processes._clock import RemoteClock, describe_clock
from dectool._training.processes._dispatch import Dispatcher, SimulatorPeer
from dectool._training.processes._proxy import Exchange, Expectation, StandIn
from dectool._training.processes._rank import FaultyRemoteOperations, RemoteOperations
from dectool._training.processes._remote_calls import ClockState, ConnectionClosed, Proxy, RankPeer
from dectool._training.processes._shared_file import SharedFile, create_file
from dectool._training.processes._values import Lease
from dectool._utils._cores import simulation_cores
from dectool._utils._memory import available_bytes, resident_bytes
from dectool._utils._processes import (
    build_command,
    end_with_parent,
    exit_like_an_interpreter,
    kill_group,
)
from dectool._utils._text import format_size
from dectool._utils._unpickling import create_unpickler
from dectool.communicator import (
    Clock,
    Communicator,
    Operations,
    Outcome,
    Settings,
    _ambient,
    _stop,
    seeded_process,
)
from dectool.communicator._supervision import RunStoppedError, Supervisor
from dectool.communicator.operations._survivors import Survivors
from dectool.communicator.windows._cells import Cell, Store
from dectool.errors import ArgumentError, BackendError, DeadlockError, MessageLostError
from dectool.sim._deadlock import Whereabouts, whereabouts
from dectool.sim._mailbox import Receipt
from dectool.sim._operations import SimOperations
from dectool.sim._start import run_sim
from dectool.sim.faults._plan import FaultPlan
from dectool.topology._study_seed import use_study_seeds

_MIN_PRIVATE_BYTES = 20 << 20
"""Private memory that any forked Python process soon has [byte]."""

_EXIT_TIMEOUT = 30.0
"""Time that a process which has returned gets for its exit handlers [s]."""

Job = tuple[Callable[..., Any], Sequence[Any], Settings]

_BY_REFERENCE = Operations, Clock, Receipt, Store, Cell, StandIn, Expectation, Lease
"""The types whose instances stay in the simulator."""

_job: tuple[RankPeer, SharedFile, Callable[..., Any], Sequence[Any], Settings]
"""The connection, the shared memory and the job of a rank's process."""


def run_processes(
    program: Callable[..., Any],
    args: Sequence[Any],
    settings: Settings,
    load: Callable[[], Job] | None = None,
) -> Outcome:
    """Run a program in one process per rank, timed by the discrete-event simulation.

    Args:
        program: The function of each rank.
        args: Its arguments.
        settings: Those of the run.
        load: If given, ranks are new interpreters and not forks. Each unpickles this function, and
            calls it to get the other three arguments.

    Raises:
        ArgumentError: The ranks do not fit in memory.
        BackendError: A process died, or PyTorch refuses a backward pass in a forked process.
    """
    available = available_bytes()
    _check_memory(settings.size, _MIN_PRIVATE_BYTES, available)
    count = settings.size + _max_restarts(settings)
    processes: list[_Process] = []
    dispatcher = Dispatcher(simulation_cores())
    shared = create_file()
    try:
        if load is None:
            # All are forked now, since a running simulation redirects process-wide state.
            traceback.extract_stack()  # caches the files that each rank's torch.manual_seed reads
            for _ in range(count):
                processes.append(_fork(dispatcher, shared, processes, (program, args, settings)))
            unused: Iterator[_Process] = iter(processes)
        else:
            new = _spawn(dispatcher, shared, load, processes)
            first = next(new)
            first.wait_until_loaded()  # it shows what the others' imports will take
            _check_memory(settings.size, first.private_bytes(), available)
            ranks = [first, *itertools.islice(new, settings.size - 1)]
            unused = itertools.chain(ranks, itertools.islice(new, count - settings.size))
        return _simulate(processes, unused, settings, available)
    finally:
        os.close(shared)
        for process in processes:
            process.kill()


def _simulate(
    processes: Sequence[_Process], unused: Iterator[_Process], settings: Settings, available: float
) -> Outcome:
    """Run the simulation, and let the processes exit."""

    def send(number: int) -> None:
        for process in [*processes]:
            process.send_signal(number)

    def kill() -> None:
        for process in processes:
            process.kill()

    outcome = None
    with Supervisor(send, lambda: send(signal.SIGKILL), kill) as supervisor:
        proxy = _RankProxy(processes, unused, settings.size, available, supervisor)
        try:
            outcome = run_sim(proxy, (), settings)
        except DeadlockError, MessageLostError:
            if not proxy.has_stopped:
                raise
        for process in processes:
            if process.failed and not proxy.has_stopped:
                process.kill()
            process.peer.connection.close()
        for process in processes:
            process.wait(_EXIT_TIMEOUT)
            process.copy_output()  # that of its exit handlers
        if outcome is None or proxy.has_stopped:
            raise RunStoppedError
    return outcome


def _max_restarts(settings: Settings) -> int:
    """Return a bound on the restarts, with those of ranks that are left out or lose their node."""
    if not settings.faults:
        return 0
    plan = FaultPlan(settings.faults, settings.size, settings.seed, settings._end)
    local = settings.local_size or 1
    returns = plan.returns
    together = local if local < settings.size else 1
    return (returns + min(returns, 4)) * together + 2 * settings.size * len(plan.partitions)


def _check_memory(size: int, bytes_per_rank: int, available: float) -> None:
    if size * bytes_per_rank > available:
        error = ArgumentError(
            f"n={size} does not fit in memory: a rank needs at least "
            f"{format_size(bytes_per_rank)}, and {format_size(available)} are available; use at "
            f"most {int(available // bytes_per_rank)} ranks, a smaller model, or meta tensors with "
            "backend='sim'"
        )
        vars(error)["bytes_needed"] = size * bytes_per_rank  # a study then runs fewer at a time
        raise error


@final
class _Process:
    """A process that waits to be given a rank.

    Args:
        connection: The simulator's end of the pipe.
        handle: A fork, or a new interpreter.
        dispatcher: That of all processes.
    """

    def __init__(
        self,
        connection: Connection,
        handle: BaseProcess | subprocess.Popen[bytes],
        dispatcher: Dispatcher,
    ):
        self.peer = SimulatorPeer(connection, _BY_REFERENCE, dispatcher)
        self._handle, self._pid = handle, cast(int, handle.pid)
        self._inherited = resident_bytes(os.getpid()) if isinstance(handle, BaseProcess) else 0
        self._loaded = isinstance(handle, BaseProcess)
        self._killed = self.failed = False

    def private_bytes(self) -> int:
        """Return the memory that it does not share with the simulator."""
        return resident_bytes(self._pid) - self._inherited

    def copy_output(self) -> None:
        """Show what it has written since its last message."""
        self.peer.output.copy(self.peer.output.measure())

    def wait_until_loaded(self) -> None:
        """Wait until a new interpreter has its job, or has died, which its rank will report."""
        if not self._loaded:
            self._loaded = True
            with contextlib.suppress(EOFError, OSError):
                self.peer.connection.recv_bytes()

    def wait(self, timeout: float | None = None) -> int | None:
        """Return its exit code, or ``None`` if it is still running after a time [s]."""
        if isinstance(self._handle, BaseProcess):
            self._handle.join(timeout)
            return self._handle.exitcode
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._handle.wait(timeout)
        return self._handle.returncode

    def send_signal(self, number: int) -> None:
        """Send the process a signal, unless it has ended; any thread may call it."""
        if not (self._killed or self.peer.is_closed):
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, number)

    def kill(self) -> None:
        """End the process, and those that it has started."""
        if not self._killed:
            self._killed = True
            kill_group(self._pid)
            self._handle.kill()  # a fork may not lead its group yet
            self.wait()
            self.peer.connection.close()


def _fork(dispatcher: Dispatcher, shared: int, earlier: Sequence[_Process], job: Job) -> _Process:
    parent_end, child_end = multiprocessing.Pipe()
    inherited = [parent_end, *(process.peer.connection for process in earlier)]
    arguments = child_end, shared, inherited, job, os.getpid()
    handle = multiprocessing.get_context("fork").Process(target=_serve_forked, args=arguments)
    with child_end, warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        handle.start()  # Python warns of other threads, such as those of a notebook
    return _Process(parent_end, handle, dispatcher)


def _spawn(
    dispatcher: Dispatcher, shared: int, load: Callable[[], Job], started: list[_Process]
) -> Iterator[_Process]:
    """Yield new interpreters, and add each to a list."""
    # Those for restarts begin while the simulation redirects process-wide state.
    env, cwd, job = dict(os.environ), os.getcwd(), pickle.dumps((sys.argv, load))
    while True:
        parent_end, child_end = multiprocessing.Pipe()
        # A file, since writing to the pipe would wait for each process's imports in turn.
        with child_end, tempfile.TemporaryFile() as file:
            file.write(job)
            file.seek(0)
            descriptors = child_end.fileno(), shared, file.fileno()
            handle = subprocess.Popen(
                build_command(_serve_spawned, *descriptors, os.getpid()),
                stdin=subprocess.DEVNULL,
                env=env,
                cwd=cwd,
                pass_fds=descriptors,
                start_new_session=True,
            )
        started.append(_Process(parent_end, handle, dispatcher))
        yield started[-1]


@final
class _RankProxy:
    """The program of a simulated rank: it does what its process asks.

    Attributes:
        has_stopped: Whether a rank has stopped before the end of its program.
    """

    def __init__(
        self,
        processes: Sequence[_Process],
        unused: Iterator[_Process],
        size: int,
        available: float,
        supervisor: Supervisor,
    ) -> None:
        self._supervisor = supervisor
        self.has_stopped = False
        self._all, self._unused = processes, unused
        self._size, self._available = size, available
        self._exchange = Exchange()
        self._checked_at = time.perf_counter()

    def __call__(self, comm: Communicator) -> Any:
        process, ops = next(self._unused, None), cast(SimOperations, comm._operations)
        if process is None:
            raise BackendError(
                f"rank {ops.rank} was left out repeatedly, so no process is left to restart "
                "it; a restarted script must not load a later step than it is admitted at"
            )
        process.wait_until_loaded()
        ops.engine.process_state.ignore_torch()
        if ops.rank == 1:  # the others are about to set up together, as rank 0 has
            _check_memory(self._size, self._all[0].private_bytes(), self._available)
        peer = process.peer

        def describe() -> ClockState:
            if time.perf_counter() > self._checked_at + 0.1:  # all will need what this rank does
                self._checked_at = time.perf_counter()
                _check_memory(self._size, process.private_bytes(), self._available)
            return describe_clock(ops)

        peer.describe_clock, peer.give_way = describe, partial(ops.engine.give_way, ops.task)
        peer.stand_aside = partial(ops.engine.stand_aside, ops.task)
        conversation = peer.main = peer.conversation()

        def __deadlock_whereabouts__() -> Any:  # noqa: N807 (read by the deadlock report)
            return peer.apply(_whereabouts, conversation)

        try:
            return peer.apply(_run, StandIn(peer, self._exchange), ops, ops.clock, int(ops.rank))
        except (_stop.StopRequested, ConnectionClosed) as ending:
            process.copy_output()
            if isinstance(ending, _stop.StopRequested) or self._supervisor.is_stopping:
                self.has_stopped = True
                self._supervisor.stop()
                # The others first end the step for which this rank has sent its messages.
                ops.engine.interrupt_when_idle(_PeerStopped())
                return None
            raise BackendError(
                f"the process of rank {ops.rank} died with exit code {process.wait(1.0)}; "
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
                    "from a new process, such as dectool run, or use backend='sim', or set "
                    "DECTOOL_START_METHOD=spawn"
                ) from None
            if text := vars(error).pop("remote_traceback", None):
                error.__cause__ = RemoteTraceback(f"\n\n{text}")
            raise


class _PeerStopped(Exception):  # noqa: N818 (no error)
    """Ends a wait for a rank that has stopped; it reaches the program as ``StopRequested``."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _stop.begin_unwinding, ()


class RemoteTraceback(Exception):  # noqa: N818 (the name in multiprocessing)
    """The traceback of an exception in the process of a rank."""


# -- in the process of a rank ----------------------------------------------------------------------


def _serve_forked(
    connection: Connection, shared: int, inherited: Sequence[Connection], job: Job, parent: int
) -> None:
    for other in inherited:
        other.close()
    os.setsid()  # Ctrl-C reaches only the simulator, which stops all ranks
    end_with_parent(parent)
    _stop.install_handlers()
    gc.freeze()  # a collection would copy the pages of all inherited objects
    with exit_like_an_interpreter():
        _serve(connection, shared, job)


def _serve_spawned(channel: int, shared: int, job_file: int, parent: int) -> None:
    end_with_parent(parent)
    _stop.install_handlers()
    os.set_inheritable(channel, False)
    os.set_inheritable(shared, False)
    with open(job_file, "rb") as file:
        sys.argv, load = create_unpickler(file, "parent or child").load()
    job, connection = load(), Connection(channel)
    connection.send_bytes(b"loaded")
    _serve(connection, shared, job)


def _serve(connection: Connection, shared: int, job: Job) -> None:
    global _job
    if "torch" in sys.modules:  # OpenMP's threads do not survive a fork; all ranks use one thread
        sys.modules["torch"].set_num_threads(1)
    _job = (peer := RankPeer(connection), SharedFile(shared), *job)
    with contextlib.suppress(ConnectionClosed):
        peer.serve()


def _run(stand_in: Proxy, mirror: Proxy, clock: Proxy, rank: int) -> Any:
    peer, file, program, args, settings = _job
    _stop.check()  # a rank that has not begun has nothing to unwind
    ops_class = FaultyRemoteOperations if settings.faults else RemoteOperations
    local_size = settings.local_size or 1
    remote_clock = RemoteClock(peer, stand_in, clock, rank, settings)
    ops = ops_class(rank, settings.size, remote_clock, local_size=local_size)
    ops.file = file
    ops.mirror = mirror
    ops.network = mirror.get("network")
    if settings.faults:
        ops.survivors = Survivors(late=ops.rejoining)
    with seeded_process(settings.seed, rank), use_study_seeds(settings.study_seeds):
        return _ambient.call(program, Communicator(ops, settings), args)


def _whereabouts(conversation: int) -> Whereabouts:
    """Return where the program waits, outside dectool and PyTorch."""
    frame = innermost = _job[0].waiting[conversation].gr_frame
    libraries = [Path(__file__).parents[2]]
    if "torch" in sys.modules:
        libraries.append(Path(sys.modules["torch"].__path__[0]))
    while frame is not None and any(map(Path(frame.f_code.co_filename).is_relative_to, libraries)):
        if "__waits_at__" in frame.f_code.co_varnames:
            break
        frame = frame.f_back
    return whereabouts(innermost)._replace(line=whereabouts(frame or innermost).line)
