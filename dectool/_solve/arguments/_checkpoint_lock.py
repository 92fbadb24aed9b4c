"""The lock that gives a checkpoint one writer.

The caller of a solve holds it, or rank 0 among the tasks of a launcher. Ranks that the call starts
never do, so they cannot keep it after the death of their job. The lock has its own file, because
each write replaces the checkpoint.
"""

from __future__ import annotations

import os
import time
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any, final

from dectool._display._job_log import log_line
from dectool._io._atomic import _follow_link
from dectool._io._locks import FileLock
from dectool._solve.arguments._checkpoint import _check_path, has_stopped
from dectool.errors import ArgumentError, DataError
from dectool.history import UNFINISHED, History

_POLL = 0.2
"""Time between two attempts of a run that waits [s]."""


@final
class CheckpointLock:
    """Keeps other runs from writing a checkpoint, from :meth:`acquire` until :meth:`close`."""

    def __init__(self) -> None:
        self._lock: FileLock | None = None

    def acquire(
        self, checkpoint: Any, steps: int, stop: Any, *, resumes_own: bool, waits: bool = False
    ) -> bool:
        """Return whether the run may write its checkpoint; one that is finished need not.

        With ``waits``, it waits for another holder, which may be a process of the same job.

        Raises:
            ArgumentError: Another run holds the lock, and this one has steps to take.
        """
        if checkpoint is None:
            return True
        file = _check_path("checkpoint", checkpoint)
        self._lock = FileLock(_name_lock(file))
        has_waited = False
        while not self._lock.acquire():
            if resumes_own and _is_finished(file, steps, stop):
                return False
            if not waits:
                raise ArgumentError(
                    f"checkpoint={str(file)!r} is in use by another run; wait until that has "
                    "ended, or pass a different file to each run, such as one named after its "
                    "hyperparameters or SLURM_ARRAY_TASK_ID"
                )
            if not has_waited:
                log_line(f"waiting for another run that writes the checkpoint {file}")
            has_waited = True
            time.sleep(_POLL)
        return True

    def close(self) -> None:
        """Release the lock, if this process holds it."""
        if self._lock is not None:
            self._lock.release()


def _name_lock(file: Path) -> Path:
    """Return the lock's file; its name is short, even if the checkpoint's is at the limit."""
    with suppress(OSError):  # the first write reports it
        file = _follow_link(file)
    return file.with_name(f".{file.stem[:24]}.{zlib.crc32(os.fsencode(file.name)):08x}.lock")


def _is_finished(file: Path, steps: int, stop: Any) -> bool:
    try:
        stored = History._read(file, with_values=False)
    except OSError, DataError:
        return False
    return stored.status != UNFINISHED and (stored.step == steps or has_stopped(stored, stop))
