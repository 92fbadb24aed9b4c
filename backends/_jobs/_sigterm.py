"""Preemption: forwards SIGTERM from the driver to the ranks, which get time to checkpoint."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

SAVE_TIMEOUT = 30.0
"""Seconds between SIGTERM and SIGKILL, as with torchrun."""

RELAYS = {"MPICH": signal.SIGQUIT, "Open MPI": signal.SIGUSR2, "Open MPI 4": signal.SIGUSR2}
"""A signal that each ``mpiexec`` forwards unchanged; a guard turns it into SIGTERM for its rank.

SIGTERM itself is unsuitable: Open MPI follows it with SIGKILL within a second, and both launchers
also send it to a rank's children, such as DataLoader workers.
"""


@contextmanager
def deferred_sigterm(notify: Callable[[], None], finish: Callable[[], None]) -> Iterator[None]:
    """Postpone the effect of SIGTERM on this process until the block ends.

    Does nothing if the signal is ignored, or outside the main thread, where Python cannot install
    a handler.

    Args:
        notify: Called when the first SIGTERM arrives.
        finish: Called after the block if one arrived, before the previous handler receives it.
    """
    previous = signal.getsignal(signal.SIGTERM)
    in_main_thread = threading.current_thread() is threading.main_thread()
    if not in_main_thread or previous in (None, signal.SIG_IGN):
        yield
        return
    received = False

    def handle(number: int, frame: object) -> None:
        nonlocal received
        if not received:
            received = True
            notify()

    signal.signal(signal.SIGTERM, handle)
    try:
        yield
    finally:
        try:
            if received:
                finish()
        finally:
            signal.signal(signal.SIGTERM, previous)
            if received:
                signal.raise_signal(signal.SIGTERM)
