"""Keeps ``torch.save`` from emptying a file that it can never fill.

It truncates the file before it waits for the GPU. After a failed transfer that wait lasts until the
process exits, which would cost the previous checkpoint. It also holds the GIL, so the watchdog
could not even end the process.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from types import ModuleType
from typing import Any, cast

from dectool._io._atomic import written_whole
from dectool._utils._patches import SAVED_FILES
from dectool.backends.devices._arrays import Arrays
from dectool.communicator.arrays._devices import device_arrays
from dectool.errors import BackendError, DeadlockError, UnsupportedOperation

_PRIORITY = 3
"""Below the priorities of PyTorch's own devices, and unlike that of a script's GPU."""


@cache
def guard_torch_save() -> None:
    """Make ``torch.save`` wait for the current stream before it opens a path or copies."""
    from dectool._utils._torch_compat import FILE_OPENERS  # lazy: imports PyTorch

    serialization = sys.modules["torch"].serialization
    process = os.getpid()  # a forked child cannot use CUDA

    def wait_before_copy(storage: Any) -> None:
        if storage.device.type == "cuda" and os.getpid() == process:
            _wait_for_stream()

    # PyTorch asks it for the location of each storage that it pickles, and then asks the next.
    serialization.register_package(_PRIORITY, wait_before_copy, lambda storage, location: None)
    for name in FILE_OPENERS:
        _guard_opener(serialization, name, process)


def _guard_opener(serialization: ModuleType, name: str, process: int) -> None:
    """Make a function that opens a path write to a draft, if the save may not finish."""
    open_file = getattr(serialization, name)

    @contextmanager
    def open_draft(path: str | os.PathLike[str], *args: str) -> Iterator[Any]:
        # Tensors on the host can still be saved, so the file is replaced if they all were.
        with written_whole(path) as draft, draft.open("wb") as file, open_file(file, *args) as to:
            yield to

    @SAVED_FILES.replace(serialization, name)
    def open_when_ready(file: Any, *args: str, **named: str) -> Any:
        is_writing = not named and args in ((), ("wb",))
        if not (is_writing and isinstance(file, (str, os.PathLike)) and os.getpid() == process):
            return open_file(file, *args, **named)
        # Another thread may save only host tensors, and its wait would break a graph's capture.
        is_safe = threading.current_thread() is threading.main_thread() and not _has_failed()
        return open_file(file, *args) if is_safe else open_draft(file, *args)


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
