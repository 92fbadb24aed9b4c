"""The launcher's side of a stop: it passes signals on to the ranks, and owns the one deadline.

`_stop.py` has the side of a rank.
"""

from __future__ import annotations

import _thread
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, final

from dectool.communicator._stop import WARNINGS
from dectool.errors import BackendError

STOP_TIMEOUT = 30.0
"""Seconds between a request to stop and SIGKILL, as with torchrun."""

ECHO = 0.1
"""Time within which another SIGINT is a copy, as ``timeout`` and other wrappers send one [s]."""

_ANNOUNCEMENT = 5.0
"""Time for which the end of a run waits for the message of its stop, as a pipe may be full [s]."""

_cleanups: list[Callable[[], object]] = []


class RunStoppedError(BackendError):
    """The ranks have stopped before the end of their program, or were killed for not doing so."""

    def __init__(self, text: str = "the run has stopped early, since a rank got a signal") -> None:
        super().__init__(text)


@contextmanager
def cleanup_on_sigterm(cleanup: Callable[[], object]) -> Iterator[None]:
    """Call a function if a signal ends this process after a run within the block has stopped."""
    _cleanups.append(cleanup)
    try:
        yield
    finally:
        _cleanups.remove(cleanup)


@final
class Supervisor:
    """Turns the signals of this process into a stop of its ranks, while it is entered.

    Ctrl-C, SIGTERM and SIGHUP send the ranks SIGTERM, and take their usual effect when the block
    has ended. Ctrl-C during a stop raises ``KeyboardInterrupt`` at once. A scheduler's warning is
    only passed on; if a rank stops for it, it counts as SIGTERM.

    Ignored signals, such as SIGHUP under ``nohup``, are left alone. So are the caller's own
    handlers for all but SIGTERM, and all signals outside the main thread, where Python cannot
    install a handler.

    Args:
        send: Sends a signal to all ranks; called by another thread.
        kill: Kills all ranks at the deadline; called by another thread. ``None`` if ``send``
            reaches another supervisor, which then has the deadline and informs the user.
        finish: Called after the block if a signal is about to take effect.
        timeout: Time until the deadline [s].

    Attributes:
        is_stopping: Whether the ranks were asked to stop.
        is_warned: Whether a scheduler's warning has come.
    """

    def __init__(
        self,
        send: Callable[[int], None],
        kill: Callable[[], None] | None,
        finish: Callable[[], None] = lambda: None,
        timeout: float = STOP_TIMEOUT,
    ) -> None:
        self._send = send
        self._kill = kill
        self._finish = finish
        self._timeout = timeout
        self._stderr = sys.stderr  # a simulation replaces it while a rank has its turn
        self._previous: dict[int, Any] = {}
        self._received: int | None = None
        self._stopping_since = 0.0
        self._has_announced = threading.Event()
        self._has_ended = threading.Event()
        self._is_abandoned = False
        self.is_stopping = False
        self.is_warned = False

    def __enter__(self) -> Supervisor:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, *WARNINGS):
                previous = signal.getsignal(number)
                is_default = previous in (signal.SIG_DFL, signal.default_int_handler)
                if is_default or (number == signal.SIGTERM and callable(previous)):
                    self._previous[number] = previous
                    signal.signal(number, self._handle)
        return self

    def _handle(self, number: int, frame: object) -> None:
        if number in WARNINGS:
            self.is_warned = True
            _thread.start_new_thread(self._send, (number,))
        elif (
            number == signal.SIGINT
            and self.is_stopping
            and time.monotonic() > self._stopping_since + ECHO
        ):
            self._is_abandoned = True
            raise KeyboardInterrupt
        else:
            self._received = self._received or number
            self.stop()

    def stop(self) -> None:
        """Ask all ranks to stop, and start the deadline, unless that has been done."""
        if not self.is_stopping:
            self.is_stopping = True
            self._stopping_since = time.monotonic()
            # A handler may have interrupted a write, or code that holds a lock.
            _thread.start_new_thread(self._enforce, ())

    def _enforce(self) -> None:
        """Send SIGTERM, and kill the ranks unless the block ends in time."""
        if self._kill is not None:
            self._say(f"stopping the ranks, for at most {self._timeout:g} s; a second Ctrl-C kills")
        self._has_announced.set()
        self._send(signal.SIGTERM)
        seconds = min(self._timeout, threading.TIMEOUT_MAX)
        if self._kill is not None and not self._has_ended.wait(seconds):
            self._say(f"killing the ranks that have not stopped within {self._timeout:g} s")
            self._kill()

    def _say(self, text: str) -> None:
        with suppress(OSError, ValueError):  # Ctrl-C has also ended the reader of a pipe
            print(f"dectool: {text}", file=self._stderr, flush=True)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        number = self._received
        if number is None and self.is_warned and self.is_stopping:
            number = signal.SIGTERM
        try:
            if self.is_stopping:  # ranks that end at once must not overtake the other thread
                self._has_announced.wait(_ANNOUNCEMENT)
            if number is not None and not self._is_abandoned:
                if isinstance(error, Exception) and not isinstance(error, RunStoppedError):
                    # The signal may end this process before the exception is shown.
                    self._say(f"while stopping: {type(error).__name__}: {error}")
                self._finish()
        finally:
            self._has_ended.set()
            for handled, previous in self._previous.items():
                signal.signal(handled, previous)
        if number is None or self._is_abandoned:
            return
        if signal.getsignal(number) is signal.default_int_handler:
            raise KeyboardInterrupt from None
        if signal.getsignal(number) == signal.SIG_DFL:
            for cleanup in _cleanups:
                cleanup()
            for stream in (sys.stdout, sys.stderr):
                with suppress(OSError, ValueError):
                    stream.flush()
        signal.raise_signal(number)
