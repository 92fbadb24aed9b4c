"""How child processes start and end, on every backend.

Who creates a child depends on what it must inherit:

- An elastic worker, or a job of ``compare``, ``plan`` or ``run_script``: the fork server, since
  imports then happen once, and the caller may have threads or a GPU.
- A job on Windows: the caller (``backends/_jobs/_worker_handles``), for lack of forks and signals.
  ``_system`` has the other differences.
- A rank of "sim-processes": a fork of the simulator, since it inherits a script's patches and a
  program that need not be picklable.
- A rank of "mpi": its guard, which ``mpiexec`` starts (``backends/mpi/job/_guard``), since it may
  be on another host, and needs the connection to MPI's process manager.
"""

from __future__ import annotations

import _thread
import atexit
import ctypes
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from dectool._utils._system import IS_WINDOWS
from dectool.errors import ArgumentError

ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
"""Default variables of real ranks, whose thread pools would compete for the cores."""

_PR_SET_PDEATHSIG = 1
_POLL = 0.2
"""Time between two looks at the parent, where the kernel does not report its death [s]."""

_FILES = {
    "TextIOWrapper": "flush",
    **dict.fromkeys(("GzipFile", "BZ2File", "LZMAFile", "ZipFile"), "close"),
    **dict.fromkeys(("BufferedWriter", "BufferedRandom"), "flush"),
}
"""What completes each class of file, outermost first; compressed formats end with a trailer."""


def start_method() -> str:
    """Return "fork" if a process that has imported frameworks may fork, and else "spawn".

    On macOS it may not: system libraries abort a forked child that uses them. Windows has no fork.

    Raises:
        ArgumentError: ``DECTOOL_START_METHOD`` has another value.
    """
    if IS_WINDOWS:
        return "spawn"
    default = "spawn" if sys.platform == "darwin" else "fork"
    if (name := os.environ.get("DECTOOL_START_METHOD") or default) not in ("fork", "spawn"):
        raise ArgumentError(f"DECTOOL_START_METHOD={name} is unknown; choose fork or spawn")
    return name


def build_command(function: Callable[..., object], *args: object) -> list[str]:
    """Return the command of a new interpreter that has this one's ``sys.path``.

    Args:
        function: The module-level function that it calls.
        *args: Its arguments, which must be literals.
    """
    path, name = [os.path.abspath(entry) for entry in sys.path], function.__name__
    call = f"from {function.__module__} import {name}; {name}(*{args!r})"
    return [sys.executable, "-c", f"import sys; sys.path[:] = {path!r}; {call}"]


@contextmanager
def pause_collection() -> Iterator[None]:
    """Import frameworks without garbage collection, in a process that belongs to dectool.

    Imports create many objects and little garbage. Later collections, such as those at exit, skip
    all objects that exist at the end.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        atexit.register(_release_triton)
        if was_enabled:
            gc.enable()


def _release_triton() -> None:
    """Let the last collection free Triton's objects, which its bindings would list as leaks.

    PyTorch's compiler imports Triton where it is installed.
    """
    if "triton" in sys.modules:
        gc.unfreeze()


@contextmanager
def exit_like_an_interpreter() -> Iterator[None]:
    """Run the body of a fork, then :func:`finalize_process` without the parent's exit handlers."""
    atexit._clear()  # the parent's would remove what it and its other forks still use
    yield
    finalize_process()


def finalize_process() -> None:
    """Join threads, run exit handlers and flush files, as Python does and ``os._exit`` does not."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    flush_files(closes=True)
    gc.collect()  # finalizes a script's globals, which form a cycle with its functions
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # a script may have closed or replaced it
            stream.flush()


def flush_files(*, closes: bool = False) -> None:
    """Flush the open files of this process; compressed ones are completed only if it ``closes``."""
    # Inherited files are the parent's, and gc.freeze() hides them. Modules may hold the others.
    files = [each for each in gc.get_objects() if type(each).__name__ in _FILES]
    for kind, method in _FILES.items():
        for file in (each for each in files if type(each).__name__ == kind):
            with suppress(Exception):  # it may be closed
                getattr(file, method if closes else "flush")()


def kill_group(group: int) -> None:
    """Kill what is left of a process group; 0 is that of this process."""
    with suppress(OSError):
        os.killpg(group, signal.SIGKILL)


def end_with_parent(parent: int) -> None:
    """Have this process killed when its parent, which has this process ID, dies."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_POLL)
        os.kill(os.getpid(), signal.SIGKILL)

    if (prctl := getattr(ctypes.CDLL(None), "prctl", None)) is None:
        _thread.start_new_thread(watch, ())  # not among the threads that a script can list
    else:
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # it died before the request
            watch()
