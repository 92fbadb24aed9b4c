"""Calls functions in worker processes, which are forked from a server, or spawned on Windows.

A worker has one job at a time, and stays until the caller closes its connection. So the end of a
connection always means that the worker has died. No process outlives the caller.

This module assigns jobs to workers. ``_worker_handles.py`` starts and ends one worker,
``_worker_process.py`` runs in it, and ``_worker_messages.py`` has what the two send each other.
"""

from __future__ import annotations

import atexit
import logging
import signal
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from multiprocessing.connection import wait
from typing import Any, final

from dectool._user_code._variables import Changes
from dectool._utils._cores import simulation_cores
from dectool._utils._memory import available_bytes
from dectool._utils._system import IS_WINDOWS, MOST_CONNECTIONS
from dectool._utils._types import T
from dectool._utils._warnings import advise
from dectool.backends._jobs._changed_variables import Imports
from dectool.backends._jobs._forkserver import ForkServer, Preload
from dectool.backends._jobs._output import forward_output
from dectool.backends._jobs._pickling import pack_code
from dectool.backends._jobs._worker_handles import _ForkedWorker, _SpawnedWorker, _WorkerHandle
from dectool.backends._jobs._worker_messages import Job, Part, _JobResult
from dectool.communicator._supervision import RunStoppedError, Supervisor

Results = Generator[tuple[int, Job]]
"""The number of each job, and a function that returns its result or raises its exception."""

_POLL = 0.1
"""Time between two looks at the available memory [s]."""
_RESERVED_FRACTION = 0.1
"""Share of the initially available memory that concurrent jobs must leave."""


@final
class WorkerPool:
    """Runs batches of jobs in forks of one server, which starts with the first batch.

    Args:
        owner: What the jobs belong to, for messages.
        preload: What the server does once, so that no worker has to.
        is_single_use: Whether a job leaves its process unfit for another.
        server: A running server; default: a new one.
    """

    def __init__(
        self,
        owner: str,
        preload: Preload | None = None,
        *,
        is_single_use: bool = False,
        server: ForkServer | None = None,
    ) -> None:
        """Create a pool of worker processes for jobs; nothing starts before the first batch.

        ``owner`` names the jobs' purpose in messages, and ``preload`` runs once before the forks.
        With ``is_single_use``, each job gets a new process.
        """
        self._owner = owner
        self._preload = preload
        self.is_single_use = is_single_use
        self._server = server
        # The worker that was started last, to which signals are passed on.
        self._latest: _ForkedWorker | None = None

    def close(self) -> None:
        """End the server."""
        if self._server is not None:
            self._server.close()

    def run(
        self, jobs: Sequence[Job], count: int, pack: Callable[[Any], bytes] | None = None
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
            pack: Pickles the list of jobs, with :func:`pack_code`; default: with all changes.
        """
        count = min(count, MOST_CONNECTIONS)
        packed = pack(list(jobs)) if pack else pack_code(list(jobs), self.find_changes(list(jobs)))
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

    def call(self, job: Job) -> Any:
        """Return the result of a job in a new worker, which has the user's modules as on disk."""
        [(_, result)] = self.run([job], 1, partial(pack_code, changes=None))
        return result()

    def find_changes(self, job: Any, *, with_caches: bool = True) -> Changes:
        """Return what a worker must change in the user's modules for a job."""
        return Imports(self.call, with_caches=with_caches).find_changes(job)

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
        self._worker.unsent_jobs = pack_code([job], None)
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


def call_afresh(job: Job, hash_seed: str = "") -> Any:
    """Return the result of a job in a new interpreter, which has the user's modules as on disk."""
    server = ForkServer({"PYTHONHASHSEED": hash_seed}, defaults={}) if hash_seed else None
    with closing(WorkerPool("the import of your modules", server=server)) as workers:
        return workers.call(job)


def find_changes(job: Any, *, with_caches: bool = True) -> Changes:
    """Return what a new process on this machine must change in the user's modules for a job."""
    return Imports(call_afresh, with_caches=with_caches).find_changes(job)


def call_in_new_process(function: Callable[..., T], *args: Any) -> T:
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
    value: T = result()
    return value


def _lacks_memory(error: BaseException | None) -> bool:
    return isinstance(error, MemoryError) or hasattr(error, "bytes_needed")


def can_send(value: object, dumps: Callable[[Any], object]) -> bool:
    """Return whether ``dumps`` can serialize a value for a worker."""
    try:
        dumps(value)
    except Exception:  # a value's own __reduce__ may raise anything
        return False
    return True
