"""Completes a rank's sends while its program is outside of dectool, in jobs on one host.

MPI may need further calls by the sender to deliver a message (in MPICH, from about 8 KB). A rank
may finish its part of an operation and then block in another library, such as the Gloo group of a
training script. Its receivers would wait forever. In multi-node jobs, the progress thread
prevents this.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import final

_DELAY = 2e-2
_PAUSE = 1e-3
"""Time allowed for the program to complete its own sends, and the initial retry interval [s]."""


@final
class SendFlusher:
    """A thread that starts with the first incomplete send, and sleeps while there is none.

    Args:
        advance: Calls MPI, from any thread; returns whether all sends are complete.
    """

    def __init__(self, advance: Callable[[], bool]) -> None:
        """Prepare a thread that completes pending sends while the program computes."""
        self._advance = advance  # calls MPI; returns whether all sends are complete
        self._needed = threading.Event()  # set when a send is left incomplete
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None  # started by the first `wake`

    def wake(self) -> None:
        """Make the thread complete the pending sends; start it on the first call."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._serve, name="dectool", daemon=True)
            self._thread.start()
        # Checking first avoids the lock that `set` takes.
        if not self._needed.is_set():
            self._needed.set()

    def stop(self) -> None:
        """Stop the thread and join it."""
        self._stopped.set()
        self._needed.set()  # wakes the thread, so that it sees `_stopped`
        if self._thread is not None:
            self._thread.join()

    def _serve(self) -> None:
        """After each wake-up and a delay, call MPI until all sends are complete."""
        while self._needed.wait() and not self._stopped.wait(_DELAY):
            self._needed.clear()
            # Back off, since a receiver that is computing may not receive for a long time.
            pause = _PAUSE
            while not (self._advance() or self._stopped.wait(pause)):
                pause = min(1.05 * pause, _DELAY)
            if self._stopped.is_set():
                return
