"""Keeps ``torch.save`` from emptying a file that it can never fill.

It truncates the file before it waits for the GPU. After a failed transfer that wait lasts until the
process exits, which would cost the previous checkpoint.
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


@cache
def guard_torch_save() -> None:
    """Make ``torch.save`` wait for the current stream before it opens a path."""
    from dectool._utils._torch_compat import OPEN_ARCHIVE  # lazy: imports PyTorch

    serialization = sys.modules["torch"].serialization
    open_writer = getattr(serialization, OPEN_ARCHIVE)
    process = os.getpid()

    @SAVED_FILES.replace(serialization, OPEN_ARCHIVE)
    @contextmanager
    def open_when_ready(file: Any) -> Iterator[Any]:
        # A forked child cannot use CUDA, and another thread's wait would break a graph's capture.
        is_program = (
            os.getpid() == process and threading.current_thread() is threading.main_thread()
        )
        is_in_doubt = is_program and isinstance(file, (str, os.PathLike)) and _has_failed()
        # Tensors on the host can still be saved, so the file is written if they all were.
        draft = io.BytesIO()
        with open_writer(draft if is_in_doubt else file) as writer:
            yield writer
        if is_in_doubt:
            Path(file).write_bytes(draft.getbuffer())


def _has_failed() -> bool:
    """Wait for PyTorch's current stream; return whether a transfer has failed instead."""
    try:
        with suppress(UnsupportedOperation):  # the run has ended, or a graph is being captured
            arrays = cast(Arrays, device_arrays())
            if arrays.device.check is not None and "torch" in arrays.libraries:
                arrays.streams.synchronize("torch")
    except BackendError, DeadlockError:
        return True
    return False
