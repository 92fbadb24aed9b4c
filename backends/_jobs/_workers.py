"""Calls functions in worker processes, which are forked from a server, or spawned on Windows.

A worker has one job at a time, and stays until the caller closes its connection. So the end of a
connection always means that the worker has died. No process outlives the caller.
"""

from __future__ import annotations

import abc
import atexit
import logging
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any, NamedTuple, TypeVar, final

import cloudpickle

from dectool._display._tracebacks import chain
from dectool._display._users_traceback import UsersTraceback
from dectool._utils._cores import simulation_cores
from dectool._utils._memory import available_bytes
from dectool._utils._patches import RECORDED_WARNINGS
from dectool._utils._processes import build_command, exit_like_an_interpreter
from dectool._utils._system import IS_WINDOWS, MOST_CONNECTIONS, adopt_connection, share_connection
from dectool._utils._unpickling import unpickle, unpickle_result
from dectool._utils._warnings import Advice, advise, adviser, get_category
from dectool.backends._jobs._forkserver import ForkServer, Preload
from dectool.backends._jobs._output import forward_output
from dectool.backends._jobs._pack import pack_code, unpack_code
from dectool.communicator._supervision import RunStoppedError, Supervisor
from dectool.errors import AdviceWarning, BackendError

Job = Callable[[], Any]
Results = Generator[tuple[int, Job], None, None]
"""The number of each job, and a function that returns its result or raises its exception."""

_T = TypeVar("_T")
_GRACE = 5.0
"""Time that a worker gets to end its ranks and to run its exit handlers [s]."""
_POLL = 0.1
"""Time between two looks at the available memory [s]."""
_RESERVED_FRACTION = 0.1
"""Share of the initially available memory that concurrent jobs must leave."""


class _JobResult(NamedTuple):
    """What a job has returned or raised, and its warnings; pickle would drop an error's cause."""

    value: Any = None
    error: BaseException | None = None
    cause: BaseException | None = None
    warned: Sequence[str] = ()

    def unwrap(self) -> Any:
        """Repeat the job's warnings, and return its value or raise its exception."""
        for text in self.warned:
            warnings.warn(text, get_category(text), stacklevel=4)
        if self.error is not None:
            raise self.error from self.cause
        return self.value


@final
@dataclass(frozen=True)
class Part:
    """An item of a job that returns a generator; it is sent at once, to survive an interrupt."""

    item: Any

    def __call__(self) -> list[Any]:
        """Return the item in a list, which can be iterated like the generator."""
        return [self.item]


class _Submission(NamedTuple):
    """The caller's message that starts a job in a worker.

    Attributes:
        number: Index of the job in its batch.
        cores: Number of cores that its simulations may use.
        argv: The caller's ``sys.argv``; only in a worker's first submission.
        jobs: The pickled batch; only in a worker's first submission.
    """

    number: int
    cores: int
    argv: list[str] | None = None
    jobs: bytes = b""


@final
class WorkerPool:
    """Runs batches of jobs in forks of one server, which starts with the first batch.

    Args:
        owner: What the jobs belong to, for messages.
        preload: What the server does once, so that no worker has to.
        is_single_use: Whether a job leaves its process unfit for another.
    """

    def __init__(
        self, owner: str, preload: Preload | None = None, *, is_single_use: bool = False
    ) -> None:
        """Create a pool of worker processes for jobs; nothing starts before the first batch.

        ``owner`` names the jobs' purpose in messages, and ``preload`` runs once before the forks.
        With ``is_single_use``, each job gets a new process.
        """
        self._owner = owner
        self._preload = preload
        self.is_single_use = is_single_use
        self._server: ForkServer | None = None
        # The worker that was started last, to which signals are passed on.
        self._latest: _ForkedWorker | None = None

    def close(self) -> None:
        """End the server."""
        if self._server is not None:
            self._server.close()

    def run(
        self, jobs: Sequence[Job], count: int, pack: Callable[[Any], bytes] = pack_code
    ) -> Results:
        """Yield the results of jobs as they finish; closing the generator interrupts the rest.

        When memory runs short, the latest job is interrupted and repeated later, and fewer run at a
        time. The result of a job whose process died is a ``BackendError``.

        Each item is the index of a job, and a function that returns its value or raises its error.
        If a job returns a generator, a :class:`Part` comes for each item, again if the job is
        repeated, and its value is empty.

        Args:
            jobs: What to do.
            count: Most jobs at a time, which share the cores of simulations.
            pack: Pickles the list of jobs, with :func:`pack_code`.
        """
        count = min(count, MOST_CONNECTIONS)
        packed = pack(list(jobs))
        waiting = deque(range(len(jobs)))
        idle = list[_WorkerHandle]()
        running = dict[_WorkerHandle, int]()
        # Memory counts as short when fewer bytes than this are available.
        reserve = _RESERVED_FRACTION * available_bytes()

        def postpone(worker: _WorkerHandle) -> None:
            """Interrupt a worker's job, queue it again, and run fewer jobs at a time."""
            nonlocal count
            waiting.appendleft(running.pop(worker))
            count = max(1, len(running))
            for surplus in (worker, *idle):
                surplus.close()
            idle.clear()
            logging.getLogger("dectool").warning(
                "memory is short, so %s continues with %d at a time", self._owner, count
            )

        with forward_output() as output, ExitStack() as stack:
            while waiting or running:
                while waiting and len(running) < count:
                    worker = idle.pop() if idle else self._start(packed, output)
                    stack.callback(worker.close)
                    # Share the cores among the jobs that can still run at the same time.
                    cores = simulation_cores() // min(count, len(waiting) + len(running))
                    running[worker] = waiting.popleft()
                    worker.submit(running[worker], max(1, cores))
                ready = wait([busy.connection for busy in running], _POLL)
                # Dictionaries keep their order, so the last running job is the newest.
                if not ready and len(running) > 1 and available_bytes() < reserve:
                    postpone([*running][-1])
                for worker in [busy for busy in running if busy.connection in ready]:
                    if isinstance(outcome := worker.receive(self._owner), str):
                        advise(outcome)
                        continue
                    if isinstance(outcome, Part):
                        yield running[worker], outcome
                        continue
                    # A job that ran out of memory may fit when fewer run beside it.
                    if count > 1 and _lacks_memory(outcome.error):
                        postpone(worker)
                        continue
                    if self.is_single_use or worker.has_ended.is_set():
                        worker.close()
                    else:
                        idle.append(worker)
                    yield running.pop(worker), outcome.unwrap

    def _start(self, jobs: bytes, output: Sequence[int]) -> _WorkerHandle:
        """Return a new worker, after starting the server if it is not running."""
        if IS_WINDOWS:
            return _SpawnedWorker(jobs, output)
        if self._server is None or not self._server.is_alive():
            self.close()
            self._server = ForkServer({}, defaults={})  # jobs see what the caller does
        self._latest = _ForkedWorker(self._server, self._preload, jobs, output)
        return self._latest

    def send_signal(self, number: int) -> None:
        """Send a signal to the latest worker, once there is one; any thread may call it."""
        while self._latest is None:
            time.sleep(_POLL)
        self._latest.send_signal(number)

    @property
    def was_terminated(self) -> bool:
        """Whether SIGTERM has ended the latest worker."""
        return self._latest is not None and self._latest.code == -signal.SIGTERM


@final
class ResidentWorker:
    """One worker that stays between calls, with its imports and caches, until the caller exits."""

    def __init__(self, owner: str) -> None:
        self._pool = WorkerPool(owner)
        self._worker: _WorkerHandle | None = None
        atexit.register(self.close)

    def call(self, job: Job) -> Any:
        """Return the value of a job, or raise its exception; a dead worker is replaced."""
        if self._worker is None or self._worker.has_ended.is_set():
            self.close()
            self._worker = self._pool._start(b"", [1, 2])
        self._worker.unsent_jobs = pack_code([job], {})
        self._worker.submit(0, simulation_cores())
        while isinstance(result := self._worker.receive(self._pool._owner), str):
            advise(result)
        assert isinstance(result, _JobResult)
        return result.unwrap()

    def close(self) -> None:
        """End the worker and its server."""
        if self._worker is not None:
            self._worker.close()
            self._pool.close()
            self._worker = None


def call_in_new_process(function: Callable[..., _T], *args: Any) -> _T:
    """Return ``function(*args)`` from a new process, with its output, warnings and exception.

    Signals are passed on to the process, which stops its ranks.

    Raises:
        BackendError: The process died.
    """
    workers = WorkerPool("the simulation")
    with Supervisor(workers.send_signal, None) as supervisor, closing(workers):
        # One job yields one pair: its index, and a function that returns its value or raises.
        [(_, result)] = workers.run([partial(function, *args)], 1)
        # The process was ended by a signal that was passed on, which is a stop and no failure.
        # `is_warned` means that a scheduler has sent its warning signal.
        if workers.was_terminated and (supervisor.is_stopping or supervisor.is_warned):
            supervisor.stop()
            raise RunStoppedError
    value: _T = result()
    return value


def _lacks_memory(error: BaseException | None) -> bool:
    return isinstance(error, MemoryError) or hasattr(error, "bytes_needed")


class _WorkerHandle(abc.ABC):
    """The caller's handle of a worker for the pickled batch ``jobs``."""

    def __init__(self, connection: Connection, jobs: bytes) -> None:
        self.connection = connection
        self.has_ended = threading.Event()
        self._is_busy = False
        # The pickled batch is sent with the first submission, and the worker keeps it.
        self.unsent_jobs: bytes | None = jobs

    def submit(self, number: int, cores: int) -> None:
        """Start job ``number`` of the batch, with this many cores for its simulations."""
        self._is_busy = True
        submission = _Submission(number, cores)
        # Only a worker's first submission carries the pickled batch and the command line.
        if self.unsent_jobs is not None:
            submission = _Submission(number, cores, sys.argv, self.unsent_jobs)
            self.unsent_jobs = None
        with suppress(OSError):  # receive() reports its death
            self.connection.send(submission)

    def receive(self, owner: str) -> _JobResult | Part | str:
        """Block until the job has advice or a result; if the worker has died, that is an error."""
        try:
            data = self.connection.recv_bytes()
        except (EOFError, OSError):
            self._is_busy = False
            text = f"a worker process of {owner} died with {self._describe_death()}"
            return _JobResult(error=BackendError(text))
        outcome: _JobResult | Part | str = unpickle_result(data, "parent or child")
        self._is_busy = not isinstance(outcome, _JobResult)
        return outcome

    @abc.abstractmethod
    def _describe_death(self) -> str:
        """Wait for a worker whose connection has ended, and return its exit code as text."""

    @abc.abstractmethod
    def close(self) -> None:
        """End the worker, even if it has a job."""


@final
class _SpawnedWorker(_WorkerHandle):
    """A new interpreter that is the caller's own child, and needs neither signals nor a server."""

    def __init__(self, jobs: bytes, output: Sequence[int]) -> None:
        connection, worker_end = Pipe()
        super().__init__(connection, jobs)
        with worker_end:
            self._process = subprocess.Popen(
                build_command(_serve_parent, worker_end.fileno(), os.getpid()),
                stdin=subprocess.DEVNULL,
                stdout=output[0],
                stderr=output[1],
                **share_connection(worker_end.fileno()),
            )

    def _describe_death(self) -> str:
        self.close()
        return f"exit code {self._process.returncode}"

    def close(self) -> None:
        """Kill the worker, unless it is idle and exits within the grace period."""
        self.connection.close()
        try:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(0 if self._is_busy else _GRACE)
        finally:
            self._process.kill()
            self._process.wait()
            self.has_ended.set()


@final
class _ForkedWorker(_WorkerHandle):
    """A child of the fork server."""

    def __init__(
        self, server: ForkServer, preload: Preload | None, jobs: bytes, output: Sequence[int]
    ) -> None:
        """Have the server start a worker process for the pickled batch ``jobs``.

        ``output`` has the descriptors for its standard output and standard error.
        """
        self._server = server
        # Its exit code, or the negated number of a signal; valid once `has_ended` is set.
        self.code = 0
        self._socket, worker_end = socket.socketpair()
        super().__init__(Connection(os.dup(self._socket.fileno())), jobs)
        with worker_end:
            descriptors = [worker_end.fileno(), *output]
            # The number by which the server knows this worker.
            self._handle = server.fork(_serve, preload, descriptors, self._record_exit)

    def _record_exit(self, code: int) -> None:
        self.code = code
        self.has_ended.set()
        self._disconnect()  # a process that the worker has forked may still have the other end

    def send_signal(self, number: int) -> None:
        """Send the worker a signal, unless it has ended."""
        self._server.send_signal(self._handle, number)

    def _disconnect(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _describe_death(self) -> str:
        self.has_ended.wait(_GRACE)
        text = f"exit code {self.code}"
        if self.code == -signal.SIGKILL:
            text += ", possibly out of memory; use fewer ranks, or DECTOOL_CORES=1"
        return text

    def close(self) -> None:
        """End the worker, by SIGKILL if it has not exited within the grace period."""
        if self._is_busy:  # so that it removes its files and ends its ranks
            self._server.send_signal(self._handle, signal.SIGINT)
        # An idle worker exits when its connection ends.
        self._disconnect()
        try:
            self.has_ended.wait(_GRACE)
        finally:
            if not self.has_ended.is_set():
                self._server.send_signal(self._handle, signal.SIGKILL)
                self.has_ended.set()
            self._is_busy = False
            self.connection.close()
            self._socket.close()


# -- in the process of a worker --------------------------------------------------------------------


@contextmanager
def record_runtime_warnings() -> Iterator[list[str]]:
    """Collect the texts of ``RuntimeWarning`` in the yielded list, instead of printing them.

    A worker sends them to its caller, which repeats them. Other categories are shown as usual, and
    so are the warnings of forked children, whose copy of the list nobody reads.
    """
    texts = list[str]()
    pid = os.getpid()
    show = warnings.showwarning

    def record(message: Warning | str, category: type[Warning], *where: Any, **more: Any) -> None:
        if os.getpid() == pid and category is RuntimeWarning:
            texts.append(str(message))
        elif os.getpid() == pid and category is AdviceWarning:
            texts.append(Advice(message))
        else:
            show(message, category, *where, **more)

    RECORDED_WARNINGS.set(warnings, "showwarning", record)
    try:
        yield texts
    finally:
        warnings.showwarning = show


def _serve_parent(handle: int, parent: int) -> None:
    """Run a spawned worker, whose connection to the process ``parent`` is ``handle``."""
    import psutil

    def exit_with_parent() -> None:
        with suppress(psutil.NoSuchProcess):
            psutil.Process(parent).wait()
        os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    for stream in (sys.stdout, sys.stderr):
        # The caller's streams choose the encoding and the line endings.
        stream.reconfigure(encoding="utf-8", newline="\n", line_buffering=True)  # type: ignore[union-attr]
    _serve(adopt_connection(handle))


def _serve(caller: Connection) -> None:
    """Run the jobs that the caller submits, until it closes the connection; never returns."""
    # The caller interrupts a job with SIGINT, which a shell's background process ignores, so a
    # handler is set. It wraps Python's default handler, because with that one itself, a run would
    # give its ranks time to stop.
    signal.signal(signal.SIGINT, lambda number, frame: signal.default_int_handler(number, frame))
    adviser.set(caller.send)
    with exit_like_an_interpreter(), suppress(EOFError, OSError, KeyboardInterrupt):
        try:
            _run_jobs(caller)
        except KeyboardInterrupt:  # if the caller still listens, it has not caused this
            caller.send(_JobResult(error=KeyboardInterrupt()))
        finally:
            # The caller's signal may come after the end of its connection, in an exit handler.
            signal.signal(signal.SIGINT, lambda number, frame: None)
    os._exit(0)


def _run_jobs(caller: Connection) -> None:
    """Answer each submission with its result, until the connection raises an error."""
    packed = b""
    jobs = list[Job]()
    while True:
        submission: _Submission = unpickle(caller.recv_bytes(), "parent or child")
        # This limits the cores that the job's simulations use.
        os.environ["DECTOOL_CORES"] = str(submission.cores)
        # Only the first submission of a batch carries the command line and its pickled jobs.
        if submission.argv is not None:
            sys.argv = submission.argv
            packed = submission.jobs
            jobs = []
        with record_runtime_warnings() as warned:
            try:
                with UsersTraceback():
                    # The batch is unpickled once, and here, so that an error in it is reported
                    # as the job's.
                    jobs = jobs or unpack_code(packed)
                    packed = b""
                    value = jobs[submission.number]()
                    if isinstance(value, Generator):
                        for item in value:
                            caller.send_bytes(cloudpickle.dumps(Part(item)))
                        value = ()
                    data = cloudpickle.dumps(_JobResult(value, warned=warned))
            except (Exception, SystemExit) as error:
                data = _pack_error(error, warned)
        sys.stdout.flush()
        sys.stderr.flush()
        caller.send_bytes(data)


def _pack_error(error: BaseException, warned: Sequence[str]) -> bytes:
    """Pickle the result of a failed job, with as much of its error as survives pickling.

    That is the error with its cause, or else the error alone, or else its text and notes.
    """
    # This attribute is the traceback renderer for IPython, which is not sent.
    vars(error).pop("_render_traceback_", None)
    # Pickle drops an exception's cause, so that is sent beside it.
    cause = next((earlier for earlier in chain(error) if earlier is not error), None)
    plain = BackendError(f"{type(error).__name__}: {error}")
    for outcome in (_JobResult(None, error, cause, warned), _JobResult(None, error, None, warned)):
        with suppress(Exception):
            # Some exceptions can be pickled but not unpickled, so the round trip is tried.
            unpickle(data := cloudpickle.dumps(outcome), "this process")
            return bytes(data)
    for note in getattr(error, "__notes__", ()):
        plain.add_note(note)
    return pickle.dumps(_JobResult(None, plain, None, warned))
