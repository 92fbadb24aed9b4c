"""Timeouts and asynchronous errors of transfers between GPUs.

A transfer whose peer has died never completes, and a program may block on it anywhere, such as in
``loss.item()``. A thread therefore monitors all connections. Once it has found a fault, every
:meth:`Watchdog.check` raises, and the process exits unless the run ends soon.

It never aborts a transfer while a program runs. An abort releases the streams that wait for the
transfer, so a ``torch.save`` would write the unfilled buffer, and an aborted collective may pass
such data on to other ranks.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, final

from dectool.backends.devices._device import Device, DeviceConnection
from dectool.backends.devices._nccl import ADVICE
from dectool.errors import BackendError, DeadlockError

PAUSE = 0.25
"""Time between two checks [s]."""

GRACE = 10.0
"""Time from a fault to the exit, unless the run ends first; also the limit of an abort [s]."""


class _PendingCall(NamedTuple):
    """An NCCL call in progress, or the event recorded after it."""

    what: str
    since: float
    event: Any = None


@final
class Watchdog:
    """Monitors the connections of a rank.

    Args:
        device: Its device.
        timeout: Maximum time that the oldest transfer may remain incomplete [s].

    Attributes:
        explain_delay: Called in the thread while a transfer is pending; returns why it can never
            complete, if that is known.
        report: Called in the thread with the error, before it ends the process.
    """

    def __init__(self, device: Device, timeout: float) -> None:
        """Prepare to detect transfers that fail, or make no progress for ``timeout`` seconds."""
        self._device = device
        self._timeout = timeout
        # A hook that returns why a pending transfer can never complete, if that is known.
        self.explain_delay: Callable[[], str | None] = lambda: None
        self.report: Callable[[Exception], None] = lambda error: None
        self._connections: list[DeviceConnection] = []
        self._lock = threading.Lock()  # an abort frees what other calls use
        # The call that the program is inside of, and the enqueued transfers, oldest first.
        self._call: _PendingCall | None = None
        self._transfers: deque[_PendingCall] = deque()
        # The reading of time.monotonic when a transfer was last seen to complete.
        self._progress_at = 0.0
        # The type and text of the error for the program, once a fault has been found.
        self._error: tuple[type[Exception], str] | None = None
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def connect(self, connect: Callable[[], DeviceConnection]) -> DeviceConnection:
        """Create a connection and start monitoring it."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._watch, name="dectool nccl", daemon=True)
            self._thread.start()
        with self.calling("NCCL initialization"):
            self._connections.append(connect())
        return self._connections[-1]

    def count_connections(self) -> int:
        """Return the number of connections."""
        return len(self._connections)

    @contextmanager
    def calling(self, what: str, stream: Any = None) -> Iterator[None]:
        """Return a context for calls that may block; with a stream, also watch their work.

        The watchdog's thread sees how long the block has been running, under the name ``what``.
        With a stream, an event is recorded after the block, and must complete within the timeout.
        The lock keeps an abort from freeing the connection during the call.
        """
        with self._lock:
            self.check()
            self._call = _PendingCall(what, time.monotonic())
            try:
                yield
            finally:
                self._call = None
            if stream is not None:
                self._transfers.append(
                    _PendingCall(what, time.monotonic(), self._device.record(stream))
                )

    def check(self) -> None:
        """Raise if a transfer has failed.

        Raises:
            BackendError: NCCL has reported an error.
            DeadlockError: A transfer has timed out.
        """
        if self._error is not None:
            kind, text = self._error
            raise kind(text)

    def close(self, *, settled: bool = True) -> None:
        """Stop monitoring; abort all transfers if the programs of all ranks have ended."""
        self._closed.set()
        if not settled:  # the job is about to be killed, and the cleanup must not wait for the GPU
            self._error = self._error or (BackendError, "the run has failed")
        elif self._connections:
            self._abort()

    def _watch(self) -> None:
        """Poll for a fault; then exit, unless the run ends in time."""
        while self._error is None:
            if self._closed.wait(PAUSE):
                return
            try:
                self._error = self._find_fault()
            except Exception as error:  # e.g. a sticky CUDA error; must not end this thread
                self._error = BackendError, f"cannot query the transfers of the GPU: {error!r}"
        if self._closed.wait(GRACE):
            return
        kind, text = self._error
        text += f". The program has not ended within {GRACE:g} s, so the rank exits"
        print(text, file=sys.stderr, flush=True)
        self.report(kind(text))
        # sys.exit would end only this thread.
        os._exit(1)

    def _find_fault(self) -> tuple[type[Exception], str] | None:
        """Return the type and text of the error for a failed or overdue transfer, if any.

        The watchdog's thread calls it periodically. It also drops the transfers that have
        completed.
        """
        now = time.monotonic()
        # `_call` is the call that the program is inside of, if any.
        oldest = self._call
        # The events are queried without the lock: a call that holds it may be blocked because the
        # GPU has failed, which only a query shows.
        while self._transfers and not self._device.is_waiting(self._transfers[0].event):
            self._transfers.popleft()
            self._progress_at = now
        # If the lock stays taken, the program is blocked in a call, and that call is timed.
        if self._lock.acquire(timeout=PAUSE):
            try:
                oldest = self._transfers[0] if self._transfers else None
                failures = [
                    text for connection in self._connections if (text := connection.failure())
                ]
            finally:
                self._lock.release()
            if failures:
                during = "" if oldest is None else f" in {oldest.what}"
                return BackendError, (
                    f"NCCL lost the connection to another rank{during}: {failures[0]}; this "
                    "rank's latest results are not valid"
                )
        # A transfer that was queued behind others is timed from when the last of those completed.
        delay = 0.0 if oldest is None else now - max(oldest.since, self._progress_at)
        # If it is known that the transfer can never complete, do not wait for the timeout.
        if delay > PAUSE and (cause := self.explain_delay()):
            return DeadlockError, cause
        if oldest is not None and delay > self._timeout:
            return DeadlockError, (
                f"{oldest.what} did not complete on the GPU within timeout={self._timeout:g} s; "
                "this rank's latest results are not valid. All ranks must start the same "
                f"operations in the same order, which DECTOOL_DEBUG=1 checks; otherwise {ADVICE}"
            )
        return None

    def _abort(self) -> None:
        """Abort all connections, and wait for that at most :data:`GRACE` seconds."""

        def abort() -> None:
            with self._lock:
                # Abort concurrently: one may wait for a kernel blocked on another connection.
                closing = [threading.Thread(target=c.close, daemon=True) for c in self._connections]
                self._connections.clear()
                for closer in closing:
                    closer.start()
                for closer in closing:
                    closer.join()

        thread = threading.Thread(target=abort, name="dectool nccl abort", daemon=True)
        thread.start()
        thread.join(GRACE)
