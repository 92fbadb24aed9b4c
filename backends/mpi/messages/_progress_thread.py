"""The progress thread, which runs background operations while the program computes.

The thread has its own engine and its own communicator, so it shares only finished results with the
program's engine. Whenever it polls, MPI also makes progress on the program's messages. The thread
starts with the first background operation or large message to another host.

It polls every 2 ms while packets are awaited or leaving. If every core runs a rank, this slows
computation by a fifth, so it polls rarely at other times.

Single-node jobs without GPUs have no progress thread: it gains nothing if every core runs a rank,
and it made a training step slower. With GPUs, a program may wait for a transfer outside of dectool,
while the peer first waits for a background operation. Without ``MPI_THREAD_MULTIPLE``, background
operations run while the program waits in dectool.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, final

from dectool.backends.mpi.messages._receipts import MISSING, BackgroundTask, MPIReceipt
from dectool.communicator import Channel

if TYPE_CHECKING:
    from dectool.backends.mpi.messages._engine import MPIEngine

_URGENT_POLL = 5e-4
_BUSY_POLL = 2e-3
_IDLE_POLL = 1e-2
"""Polling intervals [s]: while the program waits for the thread, with pending messages, idle."""

_SPINS = 2000
"""Polls without a sleep, on one node, while the program waits for the thread."""

_POLLS = 12
"""MPI calls between sleeps. Each moves only about one packet, and 1 Gbit/s is two per ms."""


NO_THREADS = (
    "MPI does not grant MPI_THREAD_MULTIPLE, so a window waits until its rank on another node "
    "communicates, and no transfer overlaps with computation; check MPI4PY_RC_THREAD_LEVEL, and "
    "set MPICH_MAX_THREAD_SAFETY=multiple for Cray's MPICH, or MV2_ENABLE_AFFINITY=0 for MVAPICH"
)


def threads_may_call() -> bool:
    """Return whether MPI allows calls from several threads at once."""
    from mpi4py import MPI

    return bool(MPI.Query_thread() == MPI.THREAD_MULTIPLE)


@final
class ThreadFuture(MPIReceipt):
    """A future for an operation on the progress thread; reading it re-raises any error."""

    __slots__ = ("_error", "_result", "_was_raised")

    def __init__(self, source: int, channel: Channel, task: BackgroundTask) -> None:
        self._error: BaseException | None = None
        self._was_raised = False
        super().__init__(source, channel, task)

    @property
    def complete(self) -> bool:
        """Whether the operation has finished or failed."""
        return self._result is not MISSING or self._error is not None

    @property
    def consumed(self) -> bool:
        """Whether the operation is complete and its error, if any, was raised in the program."""
        return self.complete and (self._error is None or self._was_raised)

    @property
    def content(self) -> Any:
        """The operation's result; if it has failed, reading this raises its error."""
        if self._error is not None:
            self._was_raised = True  # so that the end of the run does not raise it again
            raise self._error
        return self._result

    @content.setter
    def content(self, result: Any) -> None:
        self._result = result

    def fail(self, error: BaseException) -> None:
        """Complete the operation with an error."""
        self._error = error


@final
class ProgressThread:
    """Runs the background operations of a rank on a progress thread.

    Args:
        engine: A dedicated engine for the thread.
        program: The engine of the program.
        spans_hosts: Whether the job has several nodes.
    """

    def __init__(self, engine: MPIEngine, program: MPIEngine, *, spans_hosts: bool) -> None:
        """Prepare the thread that advances operations while the program computes."""
        self.engine = engine  # the thread's own engine, with its own MPI communicator
        self._program = program  # the engine of the program's thread
        self.spans_hosts = spans_hosts
        # Operations that the thread has not begun yet.
        self._submitted: deque[tuple[Callable[[], Any], ThreadFuture]] = deque()
        self._futures: list[ThreadFuture] = []  # kept to report errors that nobody has read
        self._thread: threading.Thread | None = None
        self._is_stopping = False
        self._wake = threading.Event()  # ends the thread's sleep
        self._finished = threading.Event()  # set when an operation ends, to wake the program
        self._is_awaited = False  # whether the program is waiting for an operation
        # For the deadlock detection: whether the last poll found nothing to do, and how often the
        # thread has begun an operation or made progress.
        self._is_resting = True
        self._actions = 0

    def start(self, work: Callable[[], Any]) -> ThreadFuture:
        """Start an operation; return a receipt for its result."""
        future = ThreadFuture(self.engine.comm.rank, ("background",), BackgroundTask())
        # Failed operations are kept until their error is raised, so that `check` can report it.
        self._futures = [earlier for earlier in self._futures if not earlier.consumed]
        self._futures.append(future)
        self._submitted.append((work, future))
        self._wake.set()
        self.ensure_running()
        return future

    def ensure_running(self) -> None:
        """Start the thread if necessary; it polls for messages until :meth:`end`."""
        if self._thread is None and not self._is_stopping:
            self._thread = threading.Thread(target=self._serve, name="dectool", daemon=True)
            self._thread.start()

    def wait(self) -> None:
        """Sleep until an operation completes, but briefly enough not to delay other messages.

        The program's thread calls it between polls. ``_is_awaited`` makes the progress thread poll
        more often meanwhile.
        """
        self._is_awaited = True
        if not self.spans_hosts:
            self._wake.set()
        self._finished.wait(_BUSY_POLL if self._program.awaits_any else _IDLE_POLL / 2)
        self._finished.clear()
        self._is_awaited = False

    @property
    def incomplete(self) -> list[ThreadFuture]:
        """The operations that are not complete."""
        return [future for future in self._futures if not future.complete]

    @property
    def epoch(self) -> int | None:
        """The number of actions that the thread has taken; ``None`` unless it is idle.

        The deadlock detection compares two readings to prove that nothing has happened in between.
        """
        actions = self._actions
        is_idle = self._is_resting and not (self._submitted or self.engine.is_receiving)
        # The counter is read twice, since the thread may have acted during the check.
        return actions if is_idle and actions == self._actions else None

    def check(self) -> None:
        """Raise the error of a failed operation that was never waited for."""
        for future in self._futures:
            if future.complete and not future.consumed:
                future.content  # noqa: B018 (raises)

    def end(self) -> None:
        """Stop the thread and cancel the incomplete operations."""
        self._is_stopping = True
        self._wake.set()
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    def close(self, *, settled: bool) -> None:
        """Free the communicator, if all ranks have ended; otherwise messages may still reach it."""
        self.end()
        if settled:
            self.engine.comm.Free()

    def _serve(self) -> None:
        """Start the submitted operations and poll MPI until :meth:`end`; runs in the thread.

        ``_actions`` and ``_is_resting`` tell the deadlock detection whether the thread is idle.
        """
        engine = self.engine
        spins = 0
        while not self._is_stopping:
            # Clear before draining the queue, or a wake-up from start() could be lost.
            self._wake.clear()
            self._is_resting = False
            while self._submitted:
                self._actions += 1
                self._begin(*self._submitted.popleft())
                spins = 0
            self._program.sends.advance()  # MPI alone would not post the queued packets
            if engine.progress():
                self._actions += 1
                spins = 0
            elif self._is_awaited and not self.spans_hosts and spins < _SPINS:
                spins += 1  # within a node, an answer takes far less time than a sleep
                os.sched_yield()
            else:
                self._is_resting = True
                program = self._program
                # MPI calls here also advance the program's messages, unless it polls itself.
                needs_polling = engine.awaits_any or (program.awaits_any and not program.is_polling)
                # The probes only drive MPI's progress; each moves about one packet.
                for _ in range(_POLLS if needs_polling else 0):
                    engine.comm.Iprobe()
                # Poll fastest while the program waits for one of this thread's operations.
                if needs_polling:
                    interval = _URGENT_POLL if self._is_awaited else _BUSY_POLL
                else:
                    interval = _IDLE_POLL
                self._wake.wait(interval)
        engine.drop_background()

    def _begin(self, work: Callable[[], Any], future: ThreadFuture) -> None:
        """Run an operation in a greenlet of the thread's engine, with its result in ``future``."""

        def guarded() -> None:
            """Run the operation, store its result or error, and wake the program."""
            try:
                future.content = work()
            except Exception as error:  # re-raised when the program waits
                future.fail(error)
            self._finished.set()

        # Through the task, reports of a stall can list the messages that the operation awaits.
        future.task = self.engine.background(guarded).task
