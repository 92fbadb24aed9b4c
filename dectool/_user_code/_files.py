"""The files that a user's code reads, and whether they have changed since.

A file's *digest* is the hash of its contents, followed by "@" and its size and dates. Equal dates
spare a check from reading the file, and the hash tells a copied or touched file from an edited one.
"""

from __future__ import annotations

import functools
import hashlib
import os
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, final

from dectool._utils._installed import is_installed

MOST_FILES = 2000
"""Most files that are noted as read."""
WRITES = os.O_WRONLY | os.O_RDWR
"""The flags of ``os.open`` with which a file may change."""

_HASHED = 64 << 20
"""Size up to which hashing takes no noticeable time [byte]."""
_HASHED_TO_STORE = 1 << 30
"""Size up to which the files of a block are hashed for a stored run [byte]."""
_NO_DATA = ("/proc/", "/sys/", os.path.join(os.path.dirname(os.path.dirname(__file__)), ""))
_ABSENT = (FileNotFoundError, NotADirectoryError, IsADirectoryError)

_watching: list[ReadFiles] = []  # not a context variable, since a loader may read in threads


@final
class ReadFiles:
    """The data files that some blocks have read through Python's ``open``, and not written.

    Attributes:
        digests: The digest that each file had when it was first opened, by absolute path.
        is_partial: Whether there were more than :data:`MOST_FILES`.
    """

    __slots__ = ("_budget", "_skipped", "digests", "is_partial")

    def __init__(self) -> None:
        self.digests: dict[str, str] = {}
        self.is_partial = False
        self._skipped: set[str] = set()
        self._budget = _HASHED

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Add the files that this process reads during the block."""
        _install_hook()
        _watching.append(self)
        try:
            yield
        finally:
            _watching.remove(self)

    def find_changed(self) -> str | None:
        """Return a file that has other contents now; one that is gone or unreadable is no edit."""
        for path, known in self.digests.items():
            with suppress(OSError):
                if os.path.exists(path) and has_changed(path, known):
                    return path
        return None

    def complete_digests(self) -> dict[str, str]:
        """Return the digests, with the hashes that would have slowed a run that is not stored."""
        budget = _HASHED_TO_STORE
        for path, known in self.digests.items():
            with suppress(OSError):
                if known.startswith("@") and known[1:] == _stamp(status := os.stat(path)):
                    budget -= status.st_size
                    if budget >= 0:
                        self.digests[path] = _hash(path, status) + known
        return dict(self.digests)

    def _note_read(self, path: str) -> None:
        if self.is_partial or path in self.digests or path in self._skipped:
            return
        if path.endswith((".py", ".pyc")) or path.startswith(_NO_DATA) or is_installed(path):
            return
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            return
        if len(self.digests) >= MOST_FILES:
            self.is_partial = True
            return
        # It is noted before it is hashed, which opens it again.
        self.digests[path] = dates = f"@{_stamp(status)}"
        if status.st_size <= self._budget:
            self._budget -= status.st_size
            dates = "@" if _is_recent(status) else dates
            self.digests[path] = _hash(path, status) + dates

    def _note_write(self, path: str) -> None:
        self.digests.pop(path, None)
        self._skipped.add(path)


@functools.cache
def _install_hook() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if not _watching or event not in ("open", "sqlite3.connect", "os.rename"):
        return
    # A file that is opened with "r+", as by np.memmap, is data; logs and caches are created.
    is_write = event == "os.rename" or (event == "open" and args[2] & os.O_CREAT)
    with suppress(OSError, ValueError):  # the user's own call reports it
        if path := to_absolute(args[1] if event == "os.rename" else args[0]):
            for files in _watching[:]:
                if is_write:
                    files._note_write(path)
                else:
                    files._note_read(path)


def to_absolute(file: object) -> str | None:
    """Return the absolute path of an argument of ``open``; ``None`` for a file descriptor."""
    if isinstance(file, (str, bytes, os.PathLike)):
        return os.path.abspath(os.fsdecode(file))
    return None


def digest(path: str) -> str:
    """Return a file's hash, or the size and date of a large one; empty if it cannot be read."""
    with suppress(OSError):
        return _read_digest(path)
    return ""


def has_changed(path: str, known: str) -> bool:
    """Return whether a file differs from a result of :func:`digest` or :class:`ReadFiles`.

    Raises:
        OSError: The file may exist, but cannot be read.
    """
    if not known:
        return bool(digest(path))
    content, has_dates, dates = known.partition("@")
    try:
        if not has_dates:
            return _read_digest(path) != known
        status = os.stat(path)
        return _stamp(status) != dates and (not content or _hash(path, status) != content)
    except _ABSENT:
        return True


def _read_digest(path: str) -> str:
    status = os.stat(path)
    if status.st_size > _HASHED:
        return f"{status.st_size} {status.st_mtime_ns}"
    return _read_hash(path)


def _stamp(status: os.stat_result) -> str:
    return f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def _is_recent(status: os.stat_result) -> bool:
    """Return whether another edit could still fall into the same tick of the file's clock."""
    tick = 0.02 if status.st_ctime_ns % 10**9 else 2.0
    return abs(time.time() - max(status.st_ctime, status.st_mtime)) < tick


def _hash(path: str, status: os.stat_result) -> str:
    return _read_hash(path) if _is_recent(status) else _recall_hash(path, _stamp(status))


@functools.lru_cache(2 * MOST_FILES)
def _recall_hash(path: str, stamp: str) -> str:
    del stamp  # it is only a part of the cache's key
    return _read_hash(path)


def _read_hash(path: str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
