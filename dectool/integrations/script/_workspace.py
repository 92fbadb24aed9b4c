"""A private working directory for each run of a study or a check, with the user's files in it.

Directories are recreated and files are linked, so a script finds its relative paths, and what it
writes stays in the run. A link is replaced by a copy when the script writes to it. Other
changes are diverted by ``_file_calls``.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, final

from dectool._display._tracebacks import LIBRARIES
from dectool._studies._storage import MARKER
from dectool._training.replay._file_routes import _real_files, check_connection
from dectool._user_code._code import is_user_module
from dectool._user_code._environment import VariableWatch
from dectool._user_code._files import MOST_FILES, WRITES, to_absolute
from dectool.integrations.script._resume_guard import CheckpointWatch

_ENTRIES = 1000
_BUDGET = 10_000
"""Entries above which a directory is linked as a whole, and the most that are recreated in all."""
_SMALL = 4 << 20
"""Size up to which a file may be copied [byte]."""


@contextmanager
def mirror_directory(origin: Path, tree: Path, copied: int = 0) -> Iterator[Path]:
    """Yield a private working directory in ``tree`` that has links to the files of ``origin``.

    A script finds its relative paths there, and its new files stay there. The links are removed at
    the end of the block.

    Small files are copied instead of linked, up to ``copied`` bytes in all.
    """
    work = tree / (origin.name or "root")
    work.mkdir(parents=True)
    try:
        for entry in _list_entries(origin.parent) or ():  # for paths such as ../data
            if entry.name != work.name:
                os.symlink(entry.path, f"{tree}/{entry.name}")
        _mirror(origin, work, copied)
        yield work
    finally:
        _remove_links(tree, os.path.join(origin.parent, ""))


def _remove_links(folder: Path, prefix: str) -> None:
    """Remove the links to paths that begin with ``prefix``, and then the empty directories."""
    for entry in _list_entries(folder, sys.maxsize) or ():
        if entry.is_dir(follow_symlinks=False):
            _remove_links(Path(entry.path), prefix)
        elif entry.is_symlink() and f"{os.readlink(entry.path)}/".startswith(prefix):
            os.unlink(entry.path)
    with suppress(OSError):  # it is not empty
        os.rmdir(folder)


def _list_entries(folder: Path, too_many: int = _ENTRIES + 1) -> list[os.DirEntry[str]] | None:
    """Return the entries of a directory; ``None`` if it has too many, or cannot be read."""
    with suppress(OSError), os.scandir(folder) as entries:
        listed = [*islice(entries, too_many)]
        return listed if len(listed) < too_many else None
    return None


def _mirror(origin: Path, work: Path, copied: int) -> None:
    """Recreate the directories of ``origin`` in ``work``, breadth first, and link the rest.

    Up to ``copied`` bytes of small files are copied instead. Large directories, hidden trees and
    virtual environments are linked as a whole, as is everything after ``_BUDGET`` entries.
    """
    pending = deque([(work, _list_entries(origin, sys.maxsize) or [])])
    budget = _BUDGET
    while pending:
        target, entries = pending.popleft()
        for entry in entries:
            inner = _list_entries(Path(entry.path)) if entry.is_dir() and budget > 0 else None
            names = {child.name for child in inner or ()}
            # MARKER identifies a directory of stored runs, which may contain this very mirror.
            if entry.name == "__pycache__" or MARKER in names:
                continue
            # Hidden trees are repositories and caches; a flat one, such as .hydra, is output.
            is_hidden = entry.name.startswith(".") and any(child.is_dir() for child in inner or ())
            if copied > 0 and (size := _copy_if_small(entry, target)) is not None:
                copied -= size
            elif inner is None or is_hidden or "pyvenv.cfg" in names:
                # A string, since building a Path would take as long as creating the link.
                os.symlink(entry.path, f"{target}/{entry.name}")
            else:
                (target / entry.name).mkdir()
                pending.append((target / entry.name, inner))
                budget -= len(inner) + 1


def _copy_if_small(entry: os.DirEntry[str], target: Path) -> int | None:
    """Copy a small file into a directory and return its size; ``None`` for any other entry."""
    with suppress(OSError):
        if entry.is_file(follow_symlinks=False) and (size := entry.stat().st_size) <= _SMALL:
            shutil.copy2(entry.path, target / entry.name)
            return size
    # A failed copy may have left a partial file.
    (target / entry.name).unlink(missing_ok=True)
    return None


@final
class FileWatch:
    """Follows the files and environment variables that this process uses, until it ends.

    Args:
        run: The run's directory, which contains the mirror.
        roots: The paths outside of it that hold the user's code and data.
        started: When the run began [s since the epoch]; see :class:`CheckpointWatch`.
    """

    def __init__(self, run: str, roots: Sequence[str], started: float = 0.0) -> None:
        """Record which of the user's files a run reads and writes, through an audit hook."""
        self._run = os.path.realpath(run)
        self._roots = roots
        self._read: set[str] = set()  # real paths of the user's files that were opened to read
        self._written: set[str] = set()  # those that were written, outside the run's directory
        self.checkpoints = CheckpointWatch(self._run, roots, started)
        self._variables: dict[str, str] = {}
        VariableWatch(self._variables.__setitem__, set()).__enter__()
        # Not the bound method, whose calls as a hook take twice as long.
        sys.addaudithook(lambda event, args: self._audit(event, args))

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        """Note the files that are read, and protect the user's from writes; an audit hook."""
        # The arguments of "open" are the path, the mode and the flags of os.open.
        if event == "open" and args[2] & WRITES:
            # The old contents are needed unless the file is truncated.
            self.before_write(args[0], keep=not args[2] & os.O_TRUNC)
        # A stored run is outdated once one of these inputs changes.
        elif event == "open" and len(self._read) < MOST_FILES and (path := to_absolute(args[0])):
            self._read.update(self._find_original(path))
        # These change a file without an "open" event.
        elif event == "os.truncate":
            self.before_write(args[0], keep=True)
        elif event == "sqlite3.connect":
            check_connection(args[0])
        elif event == "os.rename":
            self.checkpoints.check_write(args[1])
            self._follow_rename(*map(to_absolute, args[:2]))
        elif event in ("os.listdir", "os.scandir"):
            self.checkpoints.listed.add(to_absolute(args[0] or "."))
        elif event == "glob.glob/2":  # the pattern, whether it is recursive, and the root
            self.checkpoints.note_glob(args[2] or ".", args[0])
        elif event == "pathlib.Path.glob":
            self.checkpoints.note_glob(*args)

    def _follow_rename(self, old: str | None, new: str | None) -> None:
        """Note the new names of written files, or a cache would count as an input that changed."""
        if old is not None and new is not None:
            old, new = map(os.path.realpath, (old, new))
            moved = [path for path in self._written if f"{path}/".startswith(f"{old}/")]
            self._written.update(new + path.removeprefix(old) for path in moved)

    def _find_original(self, path: str) -> list[str]:
        """Return the real path of the user's file behind ``path``, as a list of one or none.

        It is empty for libraries, for paths outside the watched roots, and for the run's own files.
        """
        if "__pycache__" in path or "site-packages" in path:
            return []
        if not path.startswith((self._run, *self._roots)):
            return []
        real = os.path.realpath(path)
        return [] if real.startswith(self._run + os.sep) else [real]

    def before_write(self, file: object, *, keep: bool) -> None:
        """Keep a write to ``file`` from going through a link to the user's original.

        A link in the run's directory is replaced by a copy if ``keep`` says that the contents are
        needed, and is removed otherwise. A write to a user's file outside that directory is only
        recorded, since the overlay takes it.
        """
        self.checkpoints.check_write(file)
        if (path := to_absolute(file)) is None:
            return
        folder = os.path.realpath(os.path.dirname(path))
        if not folder.startswith(self._run + os.sep):
            self._written.update(self._find_original(path))
        elif os.path.islink(path) and os.path.isfile(path):
            # Ranks that write the same file race to replace its link.
            lock = os.open(self._run, os.O_RDONLY)
            try:
                with suppress(OSError):  # some network file systems have no locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                for original in self._find_original(path):  # unless another rank was first
                    if keep:
                        os.replace(shutil.copyfile(original, f"{path}.copy"), path)
                    else:
                        os.unlink(path)
            finally:
                os.close(lock)

    def files(self) -> tuple[set[str], set[str]]:
        """Return the files and variables that were read or imported, and the written files."""
        modules = [module for name, module in [*sys.modules.items()] if _is_users(name, module)]
        code = {os.path.realpath(module.__file__ or "") for module in modules}
        with _real_files():  # a file that only the overlay has is no input
            read = {path for path in self._read | code if os.path.isfile(path)}
        inputs = {path for path in read - self._written if not path.startswith(self._run)}
        return inputs | self._variables.keys(), self._written


def _is_users(name: str, module: object) -> bool:
    """Return whether a module was loaded from a file of the user's own code."""
    file = type(module) is type(sys) and vars(module).get("__file__")
    # A fast test first, as there are thousands of modules. site-packages may also belong to another
    # environment, or to the user's home directory.
    if not isinstance(file, str) or file.startswith(LIBRARIES) or "/site-packages/" in file:
        return False
    return os.path.isabs(file) and is_user_module(name)


active: FileWatch | None = None
"""Set when the script of a study starts."""
