"""Keeps ``torch.save`` from emptying a file that it can never fill.

It truncates the file before it waits for the GPU. After a failed transfer that wait lasts until the
process exits, which would cost the previous checkpoint. It also holds the GIL, so the watchdog
could not even end the process.
"""

from __future__ import annotations

import io
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, cast

from dectool._utils._patches import SAVED_FILES
from dectool.backends.devices._arrays import Arrays
from dectool.communicator.arrays._devices import device_arrays
from dectool.errors import BackendError, DeadlockError, UnsupportedOperation

_PRIORITY = 3
"""Below the priorities of PyTorch's own devices, and unlike that of a script's GPU."""


@cache
def guard_torch_save() -> None:
    """Make ``torch.save`` wait for the current stream before it opens a path or copies."""
    from dectool._utils._torch_compat import OPEN_ARCHIVE  # lazy: imports PyTorch

    serialization = sys.modules["torch"].serialization
    open_writer = getattr(serialization, OPEN_ARCHIVE)
    process = os.getpid()

    def is_program() -> bool:
        # A forked child cannot use CUDA, and another thread's wait would break a graph's capture.
        return os.getpid() == process and threading.current_thread() is threading.main_thread()

    def wait_before_copy(storage: Any) -> None:
        if storage.device.type == "cuda" and is_program():
            _wait_for_stream()

    # PyTorch asks it for the location of each storage that it pickles, and then asks the next.
    serialization.register_package(_PRIORITY, wait_before_copy, lambda storage, location: None)

    @SAVED_FILES.replace(serialization, OPEN_ARCHIVE)
    @contextmanager
    def open_when_ready(file: Any) -> Iterator[Any]:
        may_fail = is_program() and isinstance(file, (str, os.PathLike)) and _has_failed()
        # Tensors on the host can still be saved, so the file is written if they all were.
        draft = io.BytesIO()
        with open_writer(draft if may_fail else file) as writer:
            yield writer
        if may_fail:
            Path(file).write_bytes(draft.getbuffer())


def _wait_for_stream() -> None:
    """Wait for PyTorch's current stream, or raise the error of a failed transfer."""
    with suppress(UnsupportedOperation):  # the run has ended, or a graph is being captured
        arrays = cast(Arrays, device_arrays())
        if arrays.device.check is not None and "torch" in arrays.libraries:
            arrays.streams.synchronize("torch")


def _has_failed() -> bool:
    """Wait for PyTorch's current stream; return whether a transfer has failed instead."""
    try:
        _wait_for_stream()
    except BackendError, DeadlockError:
        return True
    return False
