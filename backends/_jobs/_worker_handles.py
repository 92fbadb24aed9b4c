"""The caller's handle of one worker process: starts it, talks to it, and ends it."""

from __future__ import annotations

import abc
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import final

from dectool._utils._processes import build_command
from dectool._utils._system import share_connection
from dectool._utils._unpickling import unpickle_result
from dectool.backends._jobs._forkserver import ForkServer, Preload
from dectool.backends._jobs._worker_messages import Part, _JobResult, _Submission
from dectool.backends._jobs._worker_process import _serve, _serve_parent
from dectool.errors import BackendError

_GRACE = 5.0
"""Time that a worker gets to end its ranks and to run its exit handlers [s]."""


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
        except EOFError, OSError:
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
