"""Keeps what a restarted program first overwrites, as ``NAME.earlier-TIME`` beside it.

A restart resets the variables that are not registered, such as a best loss, so the program may
replace its best model by a worse one. An *earlier* path was last modified before ``restarted_at``,
a wall-clock time [s], and this process has not replaced it yet.

Invariant: a path whose version cannot be kept is not replaced, unless the disk is full.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import final

from dectool._utils._types import T
from dectool.errors import DataError

_logger = logging.getLogger("dectool.elastic")

_SUFFIX = re.compile(r"\.earlier-\d{8}-\d{6}-\d{6}$")
_NEWEST_KEPT = 2
"""Number of versions of a path that stay besides the oldest."""
_NO_SPACE = re.compile(
    r"No space|free space|[Qq]uota exceeded|file write failed|unexpected pos|iostream|requested and"
)
"""How safetensors, PyTorch and NumPy report a full disk; their errors have no ``errno``."""


def is_version(name: str | bytes) -> bool:
    """Return whether a name is that of an earlier version."""
    return _SUFFIX.search(os.fsdecode(name)) is not None


def _name_version(path: str, time: float) -> str:
    return f"{path}.earlier-{datetime.fromtimestamp(time, UTC):%Y%m%d-%H%M%S-%f}"


def _list_versions(folder: str) -> list[str]:
    """Return the versions in a directory; of one path, the oldest comes first."""
    with suppress(OSError):
        return sorted(os.path.join(folder, name) for name in os.listdir(folder) if is_version(name))
    return []


def _predates(path: str, time: float) -> bool:
    """Return whether a file, or any in a directory, has contents from before a time."""
    with suppress(OSError):
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            return any(_predates(os.path.join(path, name), time) for name in os.listdir(path))
        return stat.S_ISREG(status.st_mode) and status.st_size > 0 and status.st_mtime < time
    return False


def _read_time(path: str) -> float:
    with suppress(OSError):
        return os.path.getmtime(path)
    return float("inf")


def _refuse(path: str, error: OSError) -> DataError:
    return DataError(
        f"the restarted program would replace {path}, whose earlier version cannot be kept: "
        f"{error}. Move it away, or write to another path"
    )


def _is_out_of_space(error: Exception) -> bool:
    if isinstance(error, OSError) and error.errno is not None:
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return _NO_SPACE.search(str(error)) is not None


@final
class EarlierVersions:
    """The versions that one process keeps or has come across; paths are absolute."""

    def __init__(self) -> None:
        self._replaced: set[str] = set()
        self._origins: dict[str, str] = {}  # the first name of each earlier path that was moved
        self._deleted: dict[str, str] = {}  # versions of deleted paths, which may be written again
        self._folders: set[str] = set()  # those that the program has written to
        self._removable: set[str] = set()

    # -- keeping ---------------------------------------------------------------------------------

    @contextmanager
    def replacing(self, path: str, restarted_at: float) -> Iterator[str | None]:
        """Move an earlier path out of the block's way, and back if that raises; yield its name."""
        version = self._set_aside(path, restarted_at)
        try:
            yield version
        except BaseException:
            if version is not None:
                with suppress(OSError):
                    os.rename(version, path)
            raise
        self._replaced.add(path)
        if version is not None:
            self._keep(self._origins.pop(path, path), version)

    def defer_deletion(self, path: str, restarted_at: float) -> bool:
        """Move an earlier path aside until :meth:`settle_deletions`; return whether it has."""
        if (version := self._set_aside(path, restarted_at)) is None:
            return False
        self._replaced.add(path)
        self._deleted[version] = self._origins.pop(path, path)
        self._removable.add(version)
        return True

    def settle_deletions(self) -> None:
        """Keep the versions of the deleted paths that exist again, and remove the others."""
        for version, path in [*self._deleted.items()]:
            del self._deleted[version]
            if not os.path.lexists(path):
                self._remove(version, f"the program has deleted {path}")
            elif os.path.exists(version):
                self._keep(path, version)

    def follow_rename(self, source: str, target: str, restarted_at: float) -> None:
        """Note a rename, since a program may move its best model away and delete it there."""
        if not self._is_own(source) and _predates(target, restarted_at):
            self._origins[target] = self._origins.pop(source, source)
            self._replaced.add(source)

    def keep_files(self, folder: str, names: Sequence[str], restarted_at: float) -> None:
        """Keep a version of a directory that stays in use, with hard links to some of its files.

        The last file dates the version, so ranks that share the directory make only one.

        Raises:
            DataError: The version cannot be created.
        """
        self.watch(folder)
        last = os.path.join(folder, names[-1])
        if folder in self._replaced or not _predates(last, restarted_at):
            return
        # The parent of a mounted volume may be read-only.
        is_beside = os.access(os.path.dirname(folder), os.W_OK)
        stem = folder if is_beside else os.path.join(folder, os.path.basename(folder))
        version = _name_version(stem, min(_read_time(last), restarted_at))
        try:
            os.mkdir(version, os.stat(folder).st_mode)
            for name in names:
                paths = os.path.join(folder, name), os.path.join(version, os.path.basename(name))
                try:
                    os.link(*paths)
                except OSError:
                    shutil.copyfile(*paths)
        except FileExistsError:
            pass
        except OSError as error:
            shutil.rmtree(version, ignore_errors=True)
            if not _is_out_of_space(error):
                raise _refuse(folder, error) from error
            _logger.warning("kept no earlier version of %s, since a save needs its space", folder)
        else:
            self._keep(stem, version)
        self._replaced.add(folder)

    def _is_own(self, path: str) -> bool:
        return path in self._replaced and path not in self._origins

    def _set_aside(self, path: str, restarted_at: float) -> str | None:
        """Rename a path if it is an earlier one, and return its new name.

        Raises:
            DataError: It cannot be renamed.
        """
        if self._is_own(path) or is_version(path) or not _predates(path, restarted_at):
            return None
        version = _name_version(self._origins.get(path, path), restarted_at)
        try:
            os.rename(path, version)
            if _predates(version, restarted_at):
                return version
            os.rename(version, path)  # another rank was first, and this is its new file
        except FileNotFoundError:
            pass
        except OSError as error:
            raise _refuse(path, error) from error
        return None

    def _keep(self, path: str, version: str) -> None:
        """Log a new version, and remove the surplus ones."""
        self._removable.add(version)
        _logger.warning(
            "the restarted program replaces %s; the earlier version is %s. If a variable such as "
            "a best loss decides on this save, keep it in a dict and pass that to the register "
            "method of dectool's optimizer or DDP wrapper",
            path,
            os.path.basename(version),
        )
        siblings = _list_versions(os.path.dirname(path))
        of_path = [other for other in siblings if _SUFFIX.sub("", other) == path]
        for surplus in of_path[1:-_NEWEST_KEPT]:
            self._remove(surplus, f"only the oldest version and the {_NEWEST_KEPT} newest stay")

    # -- removing --------------------------------------------------------------------------------

    def watch(self, path: str) -> None:
        """Let the versions beside a path give way to saves, also those of other processes."""
        if (folder := os.path.dirname(path)) not in self._folders:
            self._folders.add(folder)
            self._removable.update(_list_versions(folder))

    def write_with_space(self, write: Callable[[], T]) -> T:
        """Call a function; while it fails for lack of space, remove a version and repeat it."""
        tried: set[str] = set()
        while True:
            try:
                return write()
            except Exception as error:
                if not _is_out_of_space(error):
                    raise
                self._removable.update(*map(_list_versions, [*self._folders]))
                if not (candidates := self._removable - tried):
                    raise
            # A best model tends to be older than the other files.
            version = max(candidates, key=lambda path: (path in self._deleted, _read_time(path)))
            tried.add(version)
            self._remove(version, "a save needs its space")

    def _remove(self, version: str, reason: str) -> None:
        self._removable.discard(version)
        with suppress(OSError):
            if os.path.isdir(version):
                shutil.rmtree(version, ignore_errors=True)  # other ranks may be removing it too
            else:
                os.unlink(version)
            _logger.warning("removed %s, since %s", version, reason)


versions = EarlierVersions()
"""Those of this process, whose saves all compete for the same space."""
