"""Keeps the output of ranks that compute at the same time in the order of simulated time.

A rank writes to files, and each of its messages says how long they are. The simulator copies that
much when it executes the message. A terminal is left alone, as programs check for one.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from typing import final

Files = Sequence[tuple[int, str, int]]
"""For each file: the descriptor that it stands for, its path and its size [byte]."""

_CHUNK = 1 << 20


@final
class OutputFiles:
    """The files that replace standard output and standard error in a rank's process."""

    def __init__(self) -> None:
        self._files: list[tuple[int, str, int]] = []

    def redirect(self, directory: str) -> None:
        """Write to files in a directory from now on."""
        self.measure()
        # One file for both if they have one destination, which keeps their order.
        for targets in [(1, 2)] if os.path.sameopenfile(1, 2) else [(1,), (2,)]:
            if not os.isatty(targets[0]):
                descriptor, path = tempfile.mkstemp(prefix="output-", dir=directory)
                os.close(descriptor)
                descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
                for target in targets:
                    os.dup2(descriptor, target)
                self._files.append((targets[0], path, descriptor))

    def measure(self) -> Files:
        """Flush Python's streams, and return the sizes of the files."""
        sys.stdout.flush()
        sys.stderr.flush()
        return [(target, path, os.fstat(own).st_size) for target, path, own in self._files]


@final
class OutputRelay:
    """Copies the files of one rank to the simulator's standard output and standard error."""

    def __init__(self) -> None:
        self._copied: dict[tuple[int, str], int] = {}

    def measure(self) -> Files:
        """Return the present sizes of the files."""
        return [(target, path, os.path.getsize(path)) for target, path in self._copied]

    def copy(self, files: Files) -> None:
        """Copy what has been written up to these sizes, and not yet been copied."""
        for target, path, size in files:
            start, self._copied[target, path] = self._copied.get((target, path), 0), size
            if size < start:  # open("/dev/stdout", "w") has truncated it
                start = 0
            if size > start:
                with open(path, "rb") as file, suppress(BrokenPipeError):
                    file.seek(start)
                    with open(target, "wb", closefd=False) as stream:
                        for position in range(start, size, _CHUNK):
                            stream.write(file.read(min(_CHUNK, size - position)))
