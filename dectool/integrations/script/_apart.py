"""Calls a function in a new interpreter.

A simulation of a script patches the process that forks its ranks, and PyTorch cannot train in a
fork of a process that has run a backward pass, such as a notebook's.
"""

from __future__ import annotations

import codecs
import os
import pickle
import selectors
import signal
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cloudpickle

from dectool._display._tracebacks import chain
from dectool._utils._processes import build_command, end_with_parent
from dectool.errors import BackendError

_GRACE = 5.0
"""Time that an interrupted process gets to end its ranks [s]."""


def call_in_new_process(function: Callable[..., Any], *args: Any) -> Any:
    """Return ``function(*args)``; its output, warnings and error are passed on.

    Raises:
        BackendError: The process died.
    """
    with tempfile.TemporaryDirectory(prefix="dectool-call-") as directory:
        Path(directory, "call").write_bytes(cloudpickle.dumps((function, args)))
        command = build_command(_serve, directory, os.getpid())
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdout=pipe, stderr=pipe, start_new_session=True) as process:
            try:
                _forward(process)
            except BaseException:
                process.send_signal(signal.SIGINT)
                try:
                    process.wait(_GRACE)
                finally:
                    process.kill()
                raise
        if not (file := Path(directory, "outcome")).exists():
            raise BackendError(f"the simulation's process died with exit code {process.returncode}")
        value, error, cause, warned = pickle.loads(file.read_bytes())
    for text, category in warned:
        warnings.warn(text, category, stacklevel=3)
    if error is not None:
        raise error from cause
    return value


def _forward(process: subprocess.Popen[bytes]) -> None:
    """Copy the output to this process's streams, which a notebook may have replaced."""
    with selectors.DefaultSelector() as selector:
        for pipe, stream in ((process.stdout, sys.stdout), (process.stderr, sys.stderr)):
            assert pipe is not None
            decoder = codecs.getincrementaldecoder("utf-8")("replace")
            selector.register(pipe, selectors.EVENT_READ, (stream, decoder))
        # A daemon that the script has started may keep the pipes open.
        while selector.get_map() and ((ready := selector.select(0.2)) or process.poll() is None):
            for key, _ in ready:
                stream, decoder = key.data
                if not (data := os.read(key.fd, 1 << 16)):
                    selector.unregister(key.fileobj)
                stream.write(decoder.decode(data))
                stream.flush()


def _serve(directory: str, parent: int) -> None:
    end_with_parent(parent)  # or a killed study would leave its runs running
    value = error = cause = None
    warned, pid, show = [], os.getpid(), warnings.showwarning

    def record(message: Any, category: type[Warning], *where: Any, **more: Any) -> None:
        if os.getpid() == pid and category is RuntimeWarning:
            warned.append((str(message), category))
        else:
            show(message, category, *where, **more)

    warnings.showwarning = record
    try:
        function, args = pickle.loads(Path(directory, "call").read_bytes())
        value = function(*args)
    except Exception as raised:
        error, cause = raised, next((one for one in chain(raised) if one is not raised), None)
        vars(error).pop("_render_traceback_", None)
    Path(directory, "outcome").write_bytes(cloudpickle.dumps((value, error, cause, warned)))
