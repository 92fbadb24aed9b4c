"""Lets the workers of a rank's ``DataLoader`` outlive the signals that ask the rank to stop.

Job schedulers signal every process, and a dead worker would raise an error in a rank that is ending
its step. A worker also exits with its parent, which may be the fork server of ``multiprocessing``.
"""

from __future__ import annotations

import importlib
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable
from functools import cache
from typing import Any

from dectool._seeds._process_seeds import when_imported
from dectool._utils._patches import FORK_SERVER, LOADER_WORKERS
from dectool._utils._system import USER_SIGNALS

SIGNALS = (signal.SIGTERM, *USER_SIGNALS)
"""The signals that ask a rank to stop."""

_WORKER_MODULE, _, _WORKER_LOOP = LOADER_WORKERS.targets[0].rpartition(".")
_SERVER_MODULE = "dectool.communicator._stop_in_server"


@cache
def shelter_children() -> None:
    """Shelter the loader workers and the fork server that this process starts from now on."""
    when_imported(_WORKER_MODULE, lambda _: replace_worker_loop(run_loader_worker))
    when_imported("multiprocessing.forkserver", _shelter_server)


def _shelter_server(module: Any) -> None:
    start = module.ForkServer.ensure_running

    # A program may replace the list of modules at any time before the server starts.
    @FORK_SERVER.replace(module.ForkServer, "ensure_running")
    def ensure_running(server: Any) -> None:
        server.set_forkserver_preload([*dict.fromkeys([_SERVER_MODULE, *server._preload_modules])])
        start(server)


@cache
def _get_own_loop() -> Any:
    """Return PyTorch's function for a worker; the first call must precede its replacement."""
    return getattr(importlib.import_module(_WORKER_MODULE), _WORKER_LOOP)


def replace_worker_loop(work: Callable[..., None]) -> None:
    """Let the workers of every loader run a function that calls :func:`run_loader_worker`."""
    _get_own_loop()
    LOADER_WORKERS.set(importlib.import_module(_WORKER_MODULE), _WORKER_LOOP, work)


def run_loader_worker(*args: object, **named: object) -> None:
    """Run a sheltered worker of a loader; the third and fourth arguments are its two queues."""
    shelter_loader_worker()
    _get_own_loop()(*args, **named)


def shelter_loader_worker() -> None:
    """Let this worker ignore :data:`SIGNALS`, except a SIGTERM of the process that has started it.

    It also exits once that process has ended, which PyTorch does not notice behind a fork server.
    """
    owner = multiprocessing.parent_process()
    if owner is None or not hasattr(signal, "sigtimedwait"):
        return

    def exit_with_owner() -> None:
        while owner.is_alive():
            sent = signal.sigtimedwait(SIGNALS, 1.0)
            if sent and (sent.si_pid, sent.si_signo) == (owner.pid, signal.SIGTERM):
                break
        os._exit(0)

    if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS):
        threading.Thread(target=exit_with_owner, daemon=True).start()
    for number in USER_SIGNALS:  # a library's thread that is older than the mask may get them
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, lambda *_: None)
