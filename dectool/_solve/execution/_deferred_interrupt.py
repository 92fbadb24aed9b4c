"""Defers Ctrl-C to the end of a step, where the ranks of a simulation can report their whole state.

Simulated ranks are at different steps, and a state is not kept once its next step has begun. So all
ranks stop after the first step that none of them has left behind. `_signals.py` finds such a step
for real processes.
"""

from __future__ import annotations

import _thread
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import final

from dectool._display._job_log import log_line
from dectool.communicator._supervision import ECHO

_PATIENCE = 1.0
"""Time after Ctrl-C at which the user is told why the run has not ended [s]."""
_NOTICE = (
    "finishing the current step on all ranks, so that the run can be resumed; a second Ctrl-C "
    "stops it at once"
)


@final
class DeferredInterrupt:
    """Finds the step after which all ranks in this process stop for Ctrl-C."""

    def __init__(self) -> None:
        self._pressed_at: float | None = None
        self._passed = 0  # the most steps after which a rank has continued
        self._has_ended = threading.Event()

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Defer the first Ctrl-C in a block, unless the program has its own handler for it.

        Raises:
            KeyboardInterrupt: At the end of the block, or at once for a second Ctrl-C.
        """
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._handle)
        try:
            yield
        except Exception as error:
            if self._pressed_at is None:
                raise
            raise KeyboardInterrupt from error  # a caller that handles errors must stop too
        finally:
            if signal.getsignal(signal.SIGINT) == self._handle:
                signal.signal(signal.SIGINT, signal.default_int_handler)
            self._has_ended.set()
        if self._pressed_at is not None:
            raise KeyboardInterrupt

    def is_due(self, step: int) -> bool:
        """Return whether a rank stops after this many steps."""
        if step <= self._passed:
            return False
        if self._pressed_at is not None:
            return True
        self._passed = step
        return False

    def _handle(self, number: int, frame: object) -> None:
        if self._pressed_at is None:
            self._pressed_at = time.monotonic()
            # A handler may have interrupted a write, or code that holds a lock.
            _thread.start_new_thread(self._explain_delay, ())
        elif time.monotonic() > self._pressed_at + ECHO:
            raise KeyboardInterrupt

    def _explain_delay(self) -> None:
        if not self._has_ended.wait(_PATIENCE):
            log_line(_NOTICE)
