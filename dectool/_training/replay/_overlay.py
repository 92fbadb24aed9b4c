"""A view of the file system whose changes stay in a scratch directory.

The scratch directory repeats the absolute path of everything that was written. A real path that was
deleted or replaced is *hidden*, with all that is below it.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Self, cast, final

type PathArg = str | bytes | os.PathLike[str] | os.PathLike[bytes]
type Entry = os.DirEntry[Any] | _Entry

_LINKS = 40
"""Most symbolic links in a path, as on Linux."""


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def is_below(path: str, tops: set[str]) -> bool:
    """Return whether an absolute path, or a directory above it, is one of ``tops``."""
    while tops and path != "/":
        if path in tops:
            return True
        path = os.path.dirname(path)
    return False


@final
class Overlay:
    """The real files, under those of a scratch directory. Methods take results of :meth:`resolve`.

    The changes were often made before, by an earlier run of the same code. So a real file or
    directory is never in the way of a new one.

    Args:
        scratch: An empty directory.
        journal: A file that lists the hidden paths, if several processes share the view.

    Attributes:
        hidden: The real paths that are not visible.
    """

    def __init__(self, scratch: str, journal: str | None = None) -> None:
        self.scratch = os.path.realpath(scratch)
        self.hidden: set[str] = set()
        self._created_directories: set[str] = set()
        self._journal = journal
        self._journal_size = 0

    def _read_journal(self) -> None:
        """Hide what other processes have deleted."""
        if self._journal is None or not os.path.exists(self._journal):
            return
        if os.path.getsize(self._journal) > self._journal_size:
            with open(self._journal, "rb") as file:
                data = file.read()
            self._journal_size = len(data)
            self.hidden.update(map(os.fsdecode, data.split(b"\0")[:-1]))

    def resolve(self, file: PathArg, *, follow: bool = True) -> str:
        """Return the absolute path without links; ``follow`` applies to its last part."""
        original = os.fsdecode(file)
        self._read_journal()
        absolute = original if os.path.isabs(original) else f"{os.getcwd()}/{original}"
        if absolute.startswith(f"{self.scratch}/"):  # the working directory exists only there
            absolute = absolute.removeprefix(self.scratch)
        parts = absolute.split("/")[::-1]
        path = "/"
        links = 0
        while parts:
            if (name := parts.pop()) in ("", "."):
                continue
            inner = os.path.dirname(path) if name == ".." else os.path.join(path, name)
            if inner in ("/dev", "/proc"):  # their links lead to pipes, and to open files
                return os.path.join(inner, *parts[::-1])
            if (follow or parts) and os.path.islink(location := self.locate(inner)):
                if (links := links + 1) > _LINKS:
                    raise _error(errno.ELOOP, original)
                parts += (target := os.readlink(location)).split("/")[::-1]
                path = "/" if os.path.isabs(target) else path
            else:
                path = inner
        return path

    def locate(self, path: str) -> str:
        """Return where a path is read; nothing is there if it does not exist."""
        upper = self.scratch + path
        if is_below(path, self.hidden):
            return upper
        if not os.path.lexists(upper) or (_is_folder(upper) and os.path.isdir(path)):
            return path
        return upper

    def exists(self, path: str) -> bool:
        """Return whether a path is visible."""
        return os.path.lexists(self.locate(path))

    def is_changed(self, path: str) -> bool:
        """Return whether a path, or anything below it, has been written."""
        return os.path.lexists(self.scratch + path)

    def place(self, path: str) -> str:
        """Return where a path is written, after creating the directories above it."""
        if not os.path.isdir(self.locate(os.path.dirname(path))):
            raise _error(errno.ENOENT, path)
        os.makedirs(os.path.dirname(upper := self.scratch + path), exist_ok=True)
        return upper

    def before_write(self, path: str, *, keep: bool) -> str:
        """Return where a file is written; with ``keep``, it starts as a copy of the real one."""
        location = self.locate(path)
        upper = self.place(path)
        if os.path.isdir(location):
            raise _error(errno.EISDIR, path)
        if keep and location != upper and os.path.exists(location):
            shutil.copyfile(location, upper)
        return upper

    def scan(self, path: str, folder: PathArg) -> list[Entry]:
        """Return the entries of a directory, as ``os.scandir(folder)`` does."""
        entries: dict[str, Entry] = {}
        location = self.locate(path)
        upper = self.scratch + path
        if location == path:
            with os.scandir(cast(str, folder)) as real:
                entries = {os.fsdecode(entry.name): entry for entry in real}
            for hidden in [*self.hidden]:
                if os.path.dirname(hidden) == path:
                    entries.pop(os.path.basename(hidden), None)
        for name in os.listdir(upper) if location == upper or os.path.isdir(upper) else ():
            entries[name] = _Entry(folder, name)
        return [*entries.values()]

    def mkdir(self, path: str) -> None:
        """Create a directory, unless this view has created it already."""
        # In a shared view, another process may have deleted it since.
        is_repeated = path in self._created_directories and self.exists(path)
        if is_repeated or os.path.isfile(self.locate(path)):
            raise _error(errno.EEXIST, path)
        os.makedirs(self.place(path), exist_ok=True)
        self._created_directories.add(path)

    def remove(self, path: str) -> None:
        """Delete a file, or a directory with all its contents."""
        if not self.exists(path):
            raise _error(errno.ENOENT, path)
        if _is_folder(upper := self.scratch + path):
            shutil.rmtree(upper)
        elif os.path.lexists(upper):
            os.unlink(upper)
        self._created_directories = {
            directory
            for directory in self._created_directories
            if not f"{directory}/".startswith(f"{path}/")
        }
        if os.path.lexists(path):
            self.hidden.add(path)
            if self._journal is not None:
                with open(self._journal, "ab", buffering=0) as file:
                    file.write(os.fsencode(path) + b"\0")

    def copy(self, path: str, target: str) -> None:
        """Copy what is visible at a path to a place outside of the view."""
        if not _is_folder(location := self.locate(path)):
            shutil.copy2(location, target, follow_symlinks=False)
            return
        os.makedirs(target, exist_ok=True)
        for entry in self.scan(path, path):
            self.copy(os.path.join(path, entry.name), os.path.join(target, entry.name))

    def rename(self, source: str, target: str) -> None:
        """Move a file or a directory over whatever is at the target."""
        if not self.exists(source):
            raise _error(errno.ENOENT, source)
        if source == target:
            return
        if self.exists(target):
            self.remove(target)
        if is_below(source, self.hidden) or not os.path.lexists(source):
            os.rename(self.scratch + source, self.place(target))
            self._created_directories.discard(source)
        else:
            self.copy(source, self.place(target))
            self.remove(source)

    def find_new(self) -> Iterator[tuple[str, bool]]:
        """Yield each path that exists only in this view, and whether it is an empty directory."""
        for folder, folders, files in os.walk(self.scratch):
            for name in (*folders, *files):
                upper = os.path.join(folder, name)
                if not os.path.lexists(path := upper.removeprefix(self.scratch)):
                    yield path, _is_folder(upper) and not os.listdir(upper)


@final
class _Entry:
    """An ``os.DirEntry`` of the scratch directory; it is used where ``os`` shows the view."""

    def __init__(self, folder: Any, name: str) -> None:
        folder = os.fspath(folder)
        self.name: Any = os.fsencode(name) if isinstance(folder, bytes) else name
        self.path = os.path.join(folder, self.name)

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self.path, follow_symlinks=follow_symlinks)

    def _is(self, kind: Callable[[int], bool], follow_symlinks: bool) -> bool:
        with suppress(OSError):
            return kind(self.stat(follow_symlinks=follow_symlinks).st_mode)
        return False

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._is(stat.S_ISDIR, follow_symlinks)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return self._is(stat.S_ISREG, follow_symlinks)

    def is_symlink(self) -> bool:
        return self._is(stat.S_ISLNK, False)

    def is_junction(self) -> bool:
        return False

    def inode(self) -> int:
        return self.stat(follow_symlinks=False).st_ino


@final
class ScandirIterator:
    """Entries of a directory, in the form that ``os.scandir`` returns."""

    def __init__(self, entries: list[Entry]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Entry:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Yield no more entries."""
        self._entries = iter(())
