"""What runs in a worker process: the loop over its jobs, with their warnings and errors."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import threading
import warnings
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import Any

import cloudpickle

from dectool._display._tracebacks import chain
from dectool._display._users_traceback import UsersTraceback
from dectool._utils._patches import RECORDED_WARNINGS
from dectool._utils._processes import exit_like_an_interpreter
from dectool._utils._system import adopt_connection
from dectool._utils._unpickling import unpickle
from dectool._utils._warnings import Advice, adviser
from dectool.backends._jobs._pickling import unpack_code
from dectool.backends._jobs._worker_messages import Job, Part, _JobResult, _Submission
from dectool.errors import AdviceWarning, BackendError


@contextmanager
def record_runtime_warnings() -> Iterator[list[str]]:
    """Collect the texts of ``RuntimeWarning`` in the yielded list, instead of printing them.

    A worker sends them to its caller, which repeats them. Other categories are shown as usual, and
    so are the warnings of forked children, whose copy of the list nobody reads.
    """
    texts = list[str]()
    pid = os.getpid()
    show = warnings.showwarning

    def record(message: Warning | str, category: type[Warning], *where: Any, **more: Any) -> None:
        if os.getpid() == pid and category is RuntimeWarning:
            texts.append(str(message))
        elif os.getpid() == pid and category is AdviceWarning:
            texts.append(Advice(message))
        else:
            show(message, category, *where, **more)

    RECORDED_WARNINGS.set(warnings, "showwarning", record)
    try:
        yield texts
    finally:
        warnings.showwarning = show


def _serve_parent(handle: int, parent: int) -> None:
    """Run a spawned worker, whose connection to the process ``parent`` is ``handle``."""
    import psutil

    def exit_with_parent() -> None:
        with suppress(psutil.NoSuchProcess):
            psutil.Process(parent).wait()
        os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    for stream in (sys.stdout, sys.stderr):
        # The caller's streams choose the encoding and the line endings.
        stream.reconfigure(encoding="utf-8", newline="\n", line_buffering=True)  # type: ignore[union-attr]
    _serve(adopt_connection(handle))


def _serve(caller: Connection) -> None:
    """Run the jobs that the caller submits, until it closes the connection; never returns."""
    # The caller interrupts a job with SIGINT, which a shell's background process ignores, so a
    # handler is set. It wraps Python's default handler, because with that one itself, a run would
    # give its ranks time to stop.
    signal.signal(signal.SIGINT, lambda number, frame: signal.default_int_handler(number, frame))
    adviser.set(caller.send)
    with exit_like_an_interpreter(), suppress(EOFError, OSError, KeyboardInterrupt):
        try:
            _run_jobs(caller)
        except KeyboardInterrupt:  # if the caller still listens, it has not caused this
            caller.send(_JobResult(error=KeyboardInterrupt()))
        finally:
            # The caller's signal may come after the end of its connection, in an exit handler.
            signal.signal(signal.SIGINT, lambda number, frame: None)
    os._exit(0)


def _run_jobs(caller: Connection) -> None:
    """Answer each submission with its result, until the connection raises an error."""
    packed = b""
    jobs = list[Job]()
    while True:
        submission: _Submission = unpickle(caller.recv_bytes(), "parent or child")
        # This limits the cores that the job's simulations use.
        os.environ["DECTOOL_CORES"] = str(submission.cores)
        # Only the first submission of a batch carries the command line and its pickled jobs.
        if submission.argv is not None:
            sys.argv = submission.argv
            packed = submission.jobs
            jobs = []
        with record_runtime_warnings() as warned:
            try:
                with UsersTraceback():
                    # The batch is unpickled once, and here, so that an error in it is reported
                    # as the job's.
                    jobs = jobs or unpack_code(packed)
                    packed = b""
                    value = jobs[submission.number]()
                    if isinstance(value, Generator):
                        for item in value:
                            caller.send_bytes(cloudpickle.dumps(Part(item)))
                        value = ()
                    data = cloudpickle.dumps(_JobResult(value, warned=warned))
            except (Exception, SystemExit) as error:
                data = _pack_error(error, warned)
        sys.stdout.flush()
        sys.stderr.flush()
        caller.send_bytes(data)


def _pack_error(error: BaseException, warned: Sequence[str]) -> bytes:
    """Pickle the result of a failed job, with as much of its error as survives pickling.

    That is the error with its cause, or else the error alone, or else its text and notes.
    """
    # This attribute is the traceback renderer for IPython, which is not sent.
    vars(error).pop("_render_traceback_", None)
    # Pickle drops an exception's cause, so that is sent beside it.
    cause = next((earlier for earlier in chain(error) if earlier is not error), None)
    plain = BackendError(f"{type(error).__name__}: {error}")
    for outcome in (_JobResult(None, error, cause, warned), _JobResult(None, error, None, warned)):
        with suppress(Exception):
            # Some exceptions can be pickled but not unpickled, so the round trip is tried.
            unpickle(data := cloudpickle.dumps(outcome), "this process")
            return bytes(data)
    for note in getattr(error, "__notes__", ()):
        plain.add_note(note)
    return pickle.dumps(_JobResult(None, plain, None, warned))
