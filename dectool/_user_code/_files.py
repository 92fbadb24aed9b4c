"""The files that a user's code reads, and whether they have changed since.

A file's *digest* is the hash of its contents, followed by "@" and its size and dates. Equal dates
spare a check from reading the file, and the hash tells a copied or touched file from an edited one.
The digest of a missing file is empty, and that of a search is the hash of the names that it finds.

Environment variables (``_environment.py``), modules (``_imported_inputs.py``) and tests for a path
(``_path_tests.py``) count as input files too.
"""

from __future__ import annotations

import functools
import hashlib
import importlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import CodeType, FrameType
from typing import Any, final

from dectool._user_code._code import is_user_module
from dectool._user_code._environment import VariableWatch, digest_variable, is_variable
from dectool._user_code._error_handlers import catches_missing_file
from dectool._user_code._file_searches import EVENTS, MOST_NAMES, SEPARATOR, hash_names, read_search
from dectool._user_code._imported_inputs import (
    find_module_inputs,
    forget_input,
    note_execution,
    note_input,
)
from dectool._user_code._path_tests import digest_test, find_tester, is_test, report_tests
from dectool._user_code._sqlite_files import find_log, is_empty_log, parse_database
from dectool._utils._installed import is_installed
from dectool._utils._origin import is_dectool
from dectool._utils._patches import NAMED_IMPORTS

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
_EVENTS = frozenset({"open", "sqlite3.connect", "os.rename", "os.mkdir", *EVENTS})
_READERS = (
    "dectool._io",
    "dectool.problems.data",
    "dectool.topology.io",
    "dectool._training.replay",
)
"""The packages that read a file for their caller."""

_watching: list[ReadFiles] = []  # not a context variable, since a loader may read in threads
_guards: set[tuple[str, CodeType, int]] = set()
"""The tests, with their code and line, after which a block has created or removed the path."""


@final
class ReadFiles:
    """The files, variables and modules that some blocks have read through Python, and not written.

    Args:
        only_users: Whether to leave out what dectool and imports read, for a block with a run.
        with_sources: Whether a Python file counts if the user's code opens it, as for ``exec``.
        on_change: Gets the path and the digest of each new input, and ``None`` for each write.

    Attributes:
        digests: The digest that each of them, or a search, had at first, by path.
        is_partial: Whether there were more than :data:`MOST_FILES`, or too many names.
    """

    __slots__ = (
        "_budget",
        "_folder",
        "_missing",
        "_names_left",
        "_on_change",
        "_only_users",
        "_other_threads",
        "_relative",
        "_skipped",
        "_test_count",
        "_tests",
        "_with_sources",
        "digests",
        "is_partial",
    )  # fmt: skip

    def __init__(
        self,
        *,
        only_users: bool = False,
        with_sources: bool = False,
        on_change: Callable[[str, str | None], None] | None = None,
    ) -> None:
        self._with_sources = with_sources
        self._on_change = on_change
        self.digests: dict[str, str] = {}
        self.is_partial = False
        self._only_users = only_users
        self._skipped: set[str] = set()
        self._missing: list[str] = []
        self._tests: dict[str, tuple[str, CodeType, int]] = {}  # those of the running block
        self._test_count = 0
        self._other_threads: set[int | None] = set()
        self._relative: dict[str, str] = {}  # the path for which each relative name has stood
        self._folder = ""
        self._budget = _HASHED
        self._names_left = MOST_NAMES

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Add the files that this process reads during the block."""
        _install_hook()
        outer_folder = self._folder
        with suppress(OSError):  # it has been deleted
            self._folder = os.getcwd()
        # Threads that run already do other work, unless they belong to a pool.
        self._other_threads = {
            thread.ident
            for thread in threading.enumerate()
            if thread is not threading.current_thread() and not thread.name.startswith("ThreadPool")
        }
        _watching.append(self)
        try:
            with VariableWatch(self._note_variable, self._skipped):
                yield
        finally:
            _watching.remove(self)
            self._folder = outer_folder  # a pickle must not have it
            self._other_threads = set()
            for path in filter(os.path.exists, self._missing):  # a cache, written outside Python
                self._note_write(path)
            self._missing.clear()
            self._drop_guards()

    def _drop_guards(self) -> None:
        """Forget the tests of paths that the block has created or removed, also outside Python."""
        while self._tests:
            test, (digest, code, line) = self._tests.popitem()
            if digest_test(test) != digest:
                self._skip(test)
                forget_input(test)
                _guards.add((test, code, line))

    def find_changed(self) -> str | None:
        """Return a file that has other contents now; one that is gone or unreadable is no edit.

        Nor is the file of a module, since this process keeps the code that it has imported.
        """
        if not self.digests:
            return None
        with suppress(OSError):
            self._follow_working_directory()
        entries = [*self.digests.items()]  # a thread may add further ones
        path = find_edited({name: known for name, known in entries if not name.endswith(".py")})
        return os.path.normpath(path) if path else None

    def _follow_working_directory(self) -> None:
        """Expect the contents of each relative name in the file that it names now, if any."""
        for name, old in self._relative.items():
            if (new := _locate(name)) != old and old in self.digests and is_readable(new):
                self.digests[new] = self.digests.pop(old)
                self._relative[name] = new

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

    def add(self, name: str) -> None:
        """Add a file that a block may have read unseen, unless it has written that file."""
        path = _locate(name)
        is_new = path not in self.digests and path not in self._skipped
        if is_new and not self._is_full():
            with suppress(OSError):
                self._note_contents(path)

    def list_assigned(self) -> list[str]:
        """Return the paths of the environment variables that the blocks have assigned to."""
        return [*filter(is_variable, self._skipped)]

    def _note_variable(self, path: str, digest: str) -> None:
        self.digests.setdefault(path, digest)
        self._announce(path, digest)

    def _announce(self, path: str, digest: str) -> None:
        note_input(path, digest)
        if self._on_change is not None:
            self._on_change(path, digest)

    def _note_read(self, name: str, event: str, caller: FrameType) -> None:
        if self.is_partial and self._is_full():
            return
        path = _locate(name)
        if path in self.digests or path in self._skipped:
            return
        # Python reads a source through tokenize to print a warning or a traceback.
        counts_source = self._with_sources and caller.f_globals.get("__name__") != "tokenize"
        if (path.endswith((".py", ".pyc")) and not counts_source) or path.startswith(_NO_DATA):
            return
        is_missing = event not in EVENTS and not os.path.exists(path)
        is_search = event in EVENTS
        if (self._only_users or is_missing or is_search) and not _is_users_call(caller):
            return
        if not (is_missing or is_search or os.path.isfile(path)) or is_installed(path):
            return
        if self._is_full():
            self.is_partial = True
            return
        if name != path and os.getcwd() == self._folder:  # else the code has chosen the folder
            self._relative[name] = path
        if is_search:
            self._note_search(path)
        elif is_missing:
            self.digests[path] = ""
            self._missing.append(path)
        else:
            self._note_contents(path)
        if path in self.digests:
            self._announce(path, self.digests[path])
        if event == "sqlite3.connect" and not is_missing:
            log = find_log(path)
            self.digests[log] = digest(log)
            self._announce(log, self.digests[log])

    def _is_full(self) -> bool:
        return len(self.digests) - self._test_count >= MOST_FILES

    def _note_test(self, test: str, tester: FrameType) -> None:
        line = tester.f_code, tester.f_lineno
        if test in self.digests or test in self._skipped or (test, *line) in _guards:
            return
        if test.startswith(_NO_DATA) or is_installed(test):
            return
        if self._test_count >= MOST_NAMES:
            self.is_partial = True
            return
        self._test_count += 1
        self.digests[test] = digest = digest_test(test)
        self._tests[test] = digest, *line
        note_input(test, digest)

    def _skip(self, path: str) -> None:
        self.digests.pop(path, None)
        self._skipped.add(path)

    def _note_search(self, search: str) -> None:
        if self._names_left < 0:
            return
        names, count = _search(search)
        self._names_left -= count
        if self._names_left < 0:
            self.is_partial = True
        else:
            self.digests[search] = names

    def _note_contents(self, path: str) -> None:
        status = os.stat(path)
        # It is noted before it is hashed, which opens it again.
        self.digests[path] = dates = f"@{_stamp(status)}"
        if status.st_size <= self._budget:
            self._budget -= status.st_size
            dates = "@" if _is_recent(status) else dates
            self.digests[path] = _hash(path, status) + dates

    def _note_write(self, path: str) -> None:
        self._skip(path)
        self._skip(path + SEPARATOR)
        if self._on_change is not None:
            self._on_change(path, None)


@functools.cache
def _install_hook() -> None:
    sys.addaudithook(_audit)
    report_tests(_hear_test)
    bootstrap: Any = importlib._bootstrap
    import_by_name = bootstrap._gcd_import

    # A module that is loaded already raises no audit event.
    @NAMED_IMPORTS.replace(bootstrap, "_gcd_import")
    def note_import(name: str, package: str | None = None, level: int = 0) -> Any:
        module = import_by_name(name, package, level)
        if _watching:
            _note_modules(find_module_inputs([getattr(module, "__name__", name)]))
        return module


def _hear_test(path: Any, caller: FrameType) -> None:
    if not _watching:
        return
    with suppress(OSError, TypeError, ValueError):  # as in _audit
        tester = find_tester(caller)
        # A library such as NumPy opens no file that it has found to be missing.
        if tester is None and (catcher := _find_catcher(caller)) and not os.path.exists(path):
            tester = catcher
        _report_test(os.fsdecode(path), tester)


def _report_test(name: str, tester: FrameType | None) -> None:
    for files in _watching[:]:
        if tester is not None and threading.get_ident() not in files._other_threads:
            files._note_test(os.path.abspath(name) + SEPARATOR, tester)


def _note_modules(digests: Mapping[str, str]) -> None:
    for path, digest in digests.items():
        for files in _watching[:]:
            files.digests.setdefault(path, digest)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event == "exec" and type(args[0]) is CodeType:  # also a reload between two blocks
        _note_modules(note_execution(args[0]))
    if not _watching or event not in _EVENTS:
        return
    # A file that is opened with "r+", as by np.memmap, is data; logs and caches are created.
    is_write = event == "os.rename" or (event == "open" and args[2] & os.O_CREAT)
    # The user's own call reports an error, and a file descriptor has no name.
    with suppress(OSError, TypeError, ValueError):
        caller = sys._getframe(1)
        if event in EVENTS:
            name = read_search(event, args, caller)
        elif event == "sqlite3.connect":
            database = parse_database(os.fsdecode(args[0]))
            name = os.path.normpath(database.path) if database else None
        else:
            name = os.path.normpath(os.fsdecode(args[1] if event == "os.rename" else args[0]))
        if name is None:
            return
        if event == "open" and not is_write and not name.endswith((".py", ".pyc")):
            _report_test(name, _find_catcher(caller))
        for files in _watching[:]:
            if is_write:
                files._note_write(_locate(name))
            elif event == "os.mkdir":
                files._skip(_locate(name) + SEPARATOR)
            elif threading.get_ident() not in files._other_threads:
                files._note_read(name, event, caller)


def _is_users_call(frame: FrameType | None) -> bool:
    """Return whether a call comes from the user's code, rather than from dectool or an import."""
    return any(_is_users(module) for _, module in _walk_callers(frame))


def _find_catcher(frame: FrameType) -> FrameType | None:
    """Return the user's frame that would go on if a call found no file, and thus tests for it."""
    for caller, module in _walk_callers(frame):
        # Judging a module tests paths itself, through Python's own modules.
        is_python = module.partition(".")[0] in sys.stdlib_module_names
        if not is_python and _is_users(module) and catches_missing_file(caller):
            return caller
    return None


def _is_users(module: str) -> bool:
    return module not in sys.modules or is_user_module(module)


def _walk_callers(frame: FrameType | None) -> Iterator[tuple[FrameType, str]]:
    """Yield the frames behind a call with their modules, up to one of dectool or of an import."""
    while frame is not None:
        module = frame.f_globals.get("__name__") or "__main__"
        if module.startswith("importlib."):
            return
        if is_dectool(module) and not module.startswith(_READERS):
            return
        yield frame, module
        frame = frame.f_back


def _locate(name: str) -> str:
    """Return the absolute form of a path or a search."""
    path, separator, pattern = name.partition(SEPARATOR)
    return os.path.abspath(path) + separator + pattern


def is_readable(path: str) -> bool:
    """Return whether this process can read a file, or finds any name in a search."""
    if is_variable(path) or is_test(path):  # for a test, the absence of a file is a result too
        return True
    return bool(_search(path)[0]) if SEPARATOR in path else os.access(path, os.R_OK)


def is_deleted_data(path: str, digests: Mapping[str, str]) -> bool:
    """Return whether one of a run's inputs is a file that is gone, or a search for such files."""
    if is_readable(path):
        return False
    folder, is_search, _ = path.partition(SEPARATOR)
    inside = os.path.join(folder, "")
    files = (name for name in digests if name.startswith(inside) and SEPARATOR not in name)
    return not is_search or any(digests[name] and not is_readable(name) for name in files)


def is_data_file(path: str) -> bool:
    """Return whether an input is a file or a search, and no variable or module."""
    return not (is_variable(path) or path.endswith(".py"))


def to_absolute(file: object) -> str | None:
    """Return the absolute path of an argument of ``open``; ``None`` for a file descriptor."""
    if isinstance(file, (str, bytes, os.PathLike)):
        return os.path.abspath(os.fsdecode(file))
    return None


def digest(path: str) -> str:
    """Return a file's hash, or the size and date of a large one; empty if it cannot be read."""
    if is_variable(path):
        return digest_variable(path)
    if is_empty_log(path):
        return ""
    with suppress(OSError):
        return _read_digest(path)
    return ""


def find_edited(digests: Mapping[str, str]) -> str:
    """Return the path of one of some files that has changed and is readable, or nothing."""
    for path, known in digests.items():
        with suppress(OSError):
            if has_changed(path, known) and is_readable(path):
                return path
    return ""


def has_changed(path: str, known: str) -> bool:
    """Return whether a file differs from a result of :func:`digest` or :class:`ReadFiles`.

    Raises:
        OSError: The file may exist, but cannot be read.
    """
    if SEPARATOR in path:
        return _search(path)[0] != known
    if not known or is_variable(path):
        return digest(path) != known
    content, has_dates, dates = known.partition("@")
    try:
        if not has_dates:
            return _read_digest(path) != known
        status = os.stat(path)
        return _stamp(status) != dates and (not content or _hash(path, status) != content)
    except _ABSENT:
        return True


def _search(search: str) -> tuple[str, int]:
    """Return :func:`hash_names`; the dates of a single folder spare listing it again."""
    if is_test(search):
        return digest_test(search), 0
    folder, _, pattern = search.partition(SEPARATOR)
    with suppress(OSError):
        status = os.stat(folder)
        if not (os.sep in pattern or "**" in pattern or _is_recent(status)):
            return _recall_names(search, _stamp(status))
    return hash_names(search)


@functools.lru_cache(2 * MOST_FILES)
def _recall_names(search: str, stamp: str) -> tuple[str, int]:
    """Return what a search finds; the stamp is only a part of the cache's key."""
    return hash_names(search)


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
    """Return the hash of a file; the stamp is only a part of the cache's key."""
    return _read_hash(path)


def _read_hash(path: str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
