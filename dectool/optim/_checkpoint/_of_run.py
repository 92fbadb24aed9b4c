"""The checkpoint that an elastic run keeps by itself: one file per site, and a SIGTERM handler.

The file holds what a peer would send to a rank that rejoins. Its name has a key of the command, so
that another program in the same directory never resumes from it.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, final

from dectool._io._atomic import written_whole
from dectool.communicator.operations._membership import Site
from dectool.errors import DataError
from dectool.optim._checkpoint import _storage

FORMAT = 1

logger = logging.getLogger("dectool.elastic")

_STEP_WAIT_SECONDS = 5
"""Time after SIGTERM in which the state is saved only at the end of a step [s]."""
_GRACE_SECONDS = 25
"""Time after SIGTERM at which the process ends, saved or not [s]."""


@final
class RunCheckpoint:
    """The checkpoint of one command.

    Args:
        site: Where and how often it is written.
        about: What else tells this run from others.
    """

    def __init__(self, site: Site, about: Any) -> None:
        source = b""
        with suppress(OSError, TypeError):
            source = Path(getattr(sys.modules["__main__"], "__file__", None)).read_bytes()  # type: ignore[arg-type]
        key = hashlib.sha256(repr((site.command or sys.argv, about, source)).encode()).hexdigest()
        self._directory = Path(site.directory)
        self._stem = f"run-{key[:12]}"
        self._every = site.every
        self._written_at = time.monotonic()
        self._thread: threading.Thread | None = None

    def _list(self) -> list[tuple[int, Path]]:
        """Return the step and the path of each file of this command, the newest first."""
        paths = self._directory.glob(f"{self._stem}-step-*.safetensors")
        matches = ((re.search(r"(\d+)$", path.stem), path) for path in paths)
        return sorted(((int(match[1]), path) for match, path in matches if match), reverse=True)

    def find(self) -> tuple[int, Path] | None:
        """Return the step and the path of the newest readable file."""
        for step, path in self._list():
            try:
                _storage.read(path, names=())
            except DataError as error:
                logger.warning("%s; it is ignored", error)
            else:
                return step, path
        return None

    def describe(self) -> tuple[int, float, str] | None:
        """Return the step, age [s] and path of the newest file, without reading it."""
        for _ in range(2):  # the next file may replace it meanwhile
            with suppress(OSError):
                for step, path in self._list():
                    return step, max(0.0, time.time() - path.stat().st_mtime), str(path)
        return None

    def read(self, path: Path) -> dict[str, Any]:
        """Return the state in a file.

        Raises:
            DataError: It is corrupt, or has a later format.
        """
        state: dict[str, Any] = _storage.unflatten(*_storage.read(path))
        if state["format"] > FORMAT:
            raise DataError(
                f"{path} has format {state['format']}, but this version reads up to {FORMAT}; "
                "upgrade dectool"
            )
        return state

    @property
    def is_due(self) -> bool:
        """Whether the interval has passed, and the last file is complete."""
        is_busy = self._thread is not None and self._thread.is_alive()
        return time.monotonic() >= self._written_at + self._every and not is_busy

    def write(self, step: int, capture: Callable[[], Mapping[str, object]], *, last: bool) -> None:
        """Replace the file, in the background unless it is the ``last``; log any error."""
        self._wait()
        self._written_at = time.monotonic()
        try:
            flat = _storage.flatten({**capture(), "format": FORMAT}, lenient=True)
            if last:
                self._commit(step, flat, copy=True)
            else:
                arguments = step, _storage.copy_to_host(flat), False
                self._thread = threading.Thread(target=self._commit, args=arguments)
                self._thread.start()
        except Exception as error:  # training must not end for lack of a checkpoint
            logger.error("the checkpoint of step %d was not written: %s", step, error)

    def _commit(self, step: int, flat: _storage.Flat, copy: bool) -> None:
        """Write the file of a step and delete the older ones, unless a newer one exists."""
        path = self._directory / f"{self._stem}-step-{step}.safetensors"
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            # The workers of a site stop together, and one file serves them all.
            lock = os.open(self._directory, os.O_RDONLY)
            try:
                with suppress(OSError):  # some network file systems have no locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                if all(saved < step for saved, _ in self._list()):
                    with written_whole(path) as draft:
                        _storage.write(draft, flat, copy=copy, watched=False)
                    self._remove(but=path)
                    logger.log(logging.WARNING if copy else logging.INFO, "saved %s", path)
            finally:
                os.close(lock)
        except OSError as error:
            logger.error("the checkpoint of step %d was not written: %s", step, error)

    def _wait(self) -> None:
        if self._thread is not None:
            self._thread.join()

    def _remove(self, but: Path | None = None) -> None:
        for path in {path for _, path in self._list()} - {but}:
            path.unlink(missing_ok=True)

    def discard(self) -> None:
        """Delete the files of this command, and the directory if that leaves it empty."""
        self._wait()
        with suppress(OSError):
            self._remove()
            self._directory.rmdir()


@final
class SigtermHandler:
    """Postpones the end that SIGTERM brings until the state is saved, unless a program handles it.

    Args:
        save: Saves the state from wherever the program is; returns ``False`` during a step.

    Attributes:
        is_signaled: Whether the signal has come.
    """

    def __init__(self, save: Callable[[], bool]) -> None:
        self._save = save
        self._pid = os.getpid()
        self._seconds_since_signal = 0
        self.is_signaled = False
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._handle)

    def _handle(self, number: int, frame: object) -> None:
        """Note the signal, and repeat it every second until the process can end."""
        is_installed = signal.getsignal(signal.SIGTERM) == self._handle
        if (
            os.getpid() != self._pid or self._seconds_since_signal >= _GRACE_SECONDS
        ):  # a fork inherits the handler
            self.end()
        elif is_installed:  # else a framework has called this from its handler, and decides itself
            self.is_signaled = True
            self._seconds_since_signal += 1
            timer = threading.Timer(1.0, os.kill, (self._pid, signal.SIGTERM))
            timer.daemon = True
            timer.start()
            # No step may come in time, as during an evaluation.
            if self._seconds_since_signal > _STEP_WAIT_SECONDS and self._save():
                self.end()

    def end(self) -> None:
        """End the process as the signal would have."""
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGTERM)
