"""Looks for stored files, and tells an absent one from an error of the file system.

``Path.exists``, ``is_dir`` and ``glob`` hide some or all errors, depending on the version of
Python. A run that relied on them would start anew during an outage.
"""

from __future__ import annotations

import fnmatch
import os
import stat
from pathlib import Path

from dectool.errors import ArgumentError, DataError

ABSENT = (FileNotFoundError, NotADirectoryError)
"""The errors which mean that there is no such file."""


class UnreadableError(OSError, DataError, ArgumentError):
    """The file system has failed to read something, which may well be intact.

    Programs catch a file that cannot be loaded by any of the three base classes.
    """


def wrap_read_error(error: OSError, path: str | os.PathLike[str]) -> UnreadableError:
    """Return an error of the file system as one that ``except DataError`` catches too."""
    if error.errno is None:
        return UnreadableError(f"cannot read {os.fspath(path)}: {error}")
    return UnreadableError(error.errno, error.strerror, os.fspath(path))


def exists(path: Path) -> bool:
    """Return whether a path exists; raise an ``OSError`` if the file system cannot tell."""
    return _read_mode(path) is not None


def is_directory(path: Path) -> bool:
    """Return whether a path is a directory; raise an ``OSError`` if the file system cannot tell."""
    return stat.S_ISDIR(_read_mode(path) or 0)


def create_directory(path: Path) -> None:
    """Create a directory and its parents; ``mkdir`` alone may report an outage as "File exists"."""
    if not is_directory(path):
        path.mkdir(parents=True, exist_ok=True)


def _read_mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ABSENT:
        return None
    except OSError as error:
        if type(error) is not OSError:  # callers may catch it by its type, as PermissionError
            raise
        raise wrap_read_error(error, path) from None


def list_names(directory: Path, pattern: str = "*") -> list[str]:
    """Return the sorted names in a directory that match a pattern; none if it does not exist."""
    try:
        return sorted(fnmatch.filter(os.listdir(directory), pattern))
    except ABSENT:
        return []
    except OSError as error:
        raise wrap_read_error(error, directory) from None
