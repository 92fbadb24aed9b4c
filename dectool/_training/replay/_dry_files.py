"""Keeps files from a script that catches up after a restart, or that runs in a check or a study.

========  ==================================================  ====================================
phase     lasts                                               the script's changes
========  ==================================================  ====================================
set-up    until the script first calls its wrapped model      new paths are real; the others go to
                                                              an :class:`Overlay`
dry       until the rank has rejoined                         all go to the overlay
rejoined  until the next training pass, since the script      all are real, but for what is added
          has yet to log the last dry step                    to open files and logs
real      from then on                                        all are real
check     for the whole run of a check or a study             all go to an overlay that the run's
                                                              processes share; in a study, new
                                                              paths of the set-up are real
========  ==================================================  ====================================

Open files change sides by ``dup2``, which no file object notices. ``_file_routes`` routes calls.
"""

from __future__ import annotations

import enum
import functools
import os
import shutil
import stat
import sys
import tempfile
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from types import FrameType
from typing import IO, Any, final

from dectool._training.replay._earlier_versions import versions
from dectool._training.replay._overlay import Entry, Overlay, PathArg, is_below
from dectool._training.replay._partial_checkpoint import is_torn

_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_EMPTIES = os.O_CREAT | os.O_TRUNC
_CACHE_VARIABLES = (
    *("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE"),
    *("TORCH_HOME", "TORCHINDUCTOR_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "TRITON_CACHE_DIR"),
    "PYTHONPYCACHEPREFIX",
)
_LIBRARIES = ("huggingface", "torch", "torch_extensions")
"""The directories in ~/.cache whose files native code reads."""
_WRAPPERS = (
    *("_dry_files", "_exports", "_file_routes", "_last_save"),
    *("_overlay", "_patching", "_writers"),
)
"""The modules through which a script's own calls pass."""
_FOR_SCRIPTS = ("compat", "integrations.lightning", "integrations.transformers")
"""The parts of dectool whose files are the script's."""
_LISTED = 1000
"""Most entries of a directory that is searched for torn checkpoints; a larger one holds data."""


class Phase(enum.Enum):
    """See the table above."""

    SETUP = enum.auto()
    DRY = enum.auto()
    REJOINED = enum.auto()
    REAL = enum.auto()
    CHECK = enum.auto()


@dataclass
class _Handle:
    """A descriptor that the script writes to.

    Attributes:
        path: The real path of its file.
        flags: Those with which it was opened.
        status: Identifies what it refers to, as its number may have been reused.
        is_diverted: Whether that is a scratch file.
        is_log: Whether what is written after the rejoin belongs to the real file.
        file: The object that buffers it.
    """

    path: str
    flags: int
    status: os.stat_result
    is_diverted: bool
    is_log: bool
    file: weakref.ref[IO[Any]] | None = None


def _find_caches(*, only_libraries: bool = False) -> tuple[str, ...]:
    """Return the beginnings of the paths that hold no results; some scripts save in ~/.cache."""
    folders = [os.path.expanduser(f"~/{name}") for name in (".triton", ".nv")]
    folders += filter(None, map(os.environ.get, _CACHE_VARIABLES))
    for root in filter(None, (os.path.expanduser("~/.cache"), os.environ.get("XDG_CACHE_HOME"))):
        folders += [os.path.join(root, name) for name in _LIBRARIES] if only_libraries else [root]
    work = os.path.join(os.getcwd(), "")
    prefixes = [os.path.join(os.path.realpath(folder), "") for folder in folders]
    temporary = os.path.realpath(tempfile.gettempdir())
    return (
        *("/dev/", "/proc/", "/sys/", f"{temporary}/torchinductor_", f"{temporary}/pymp-"),
        *(folder for folder in prefixes if not work.startswith(folder)),
    )


def _is_internal_call() -> bool:
    """Return whether dectool uses a file for itself, as for its keys and checkpoints."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        name = str(frame.f_globals.get("__name__"))
        package, _, rest = name.partition(".")
        if package == "dectool":
            is_retry = frame.f_code is versions.write_with_space.__code__
            if rest.rpartition(".")[2] not in _WRAPPERS and not is_retry:
                return not rest.startswith(_FOR_SCRIPTS)
        elif package not in sys.stdlib_module_names and package not in ("torch", "safetensors"):
            return False
        frame = frame.f_back
    return False


@final
class DryFiles:
    """Decides where each file of a script is; its methods must see the real ``os``.

    Args:
        is_rejoining: Returns whether the rank is dry. Only the creating thread calls it.
        directory: Where to create scratch files.
        private: For a check or a study, the directory in which changes are real.
        shares_new: Whether new paths outside of ``private`` are real until the set-up ends, so that
            the runs of a study share their downloads.
        has_wrapped: Returns whether the script has wrapped its model or its optimizer.
        before_write: Called with a path that ``os.open`` or a save is about to write, and with
            ``keep``, whether its contents are still needed.
        after_load: Called with a path, where it was found, and what was loaded from it.
        get_restart_time: Returns :attr:`Training.restarted_at`.

    Attributes:
        phase: The current phase.
        view: The overlay, in the first two phases.
        temporary: The paths that ``tempfile`` has created in the system's directory.
    """

    def __init__(
        self,
        is_rejoining: Callable[[], bool],
        directory: str,
        private: str | None = None,
        *,
        shares_new: bool = False,
        has_wrapped: Callable[[], bool] = lambda: False,
        before_write: Callable[..., None] = lambda file, keep: None,
        after_load: Callable[[PathArg, PathArg, object], None] = lambda *_: None,
        get_restart_time: Callable[[], float | None] = lambda: None,
    ) -> None:
        self._get_restart_time = get_restart_time
        self.has_wrapped = has_wrapped
        self.before_write = before_write
        self.after_load = after_load
        self.shares_new = shares_new
        self._is_rejoining = is_rejoining
        self._directory = directory
        self._program = os.getpid(), threading.get_ident()
        self.phase = Phase.REAL
        self.view: Overlay | None = None
        self.temporary: set[str] = set()
        self._caches = _find_caches()
        self._handles: dict[int, _Handle] = {}
        self._created: set[str] = set()
        self._vanished: set[str] = set()
        self._has_begun = False
        if private is not None:
            os.makedirs(scratch := os.path.join(directory, "overlay"), exist_ok=True)
            self.view = Overlay(scratch, journal=f"{scratch}.hidden")
            self.phase = Phase.CHECK
            self._caches = (*_find_caches(only_libraries=True), os.path.join(private, ""))
            self._has_begun = True
        self.update()

    @property
    def sees_conflicts(self) -> bool:
        """Whether a path that exists is in the way of a new one, as in a script's first run."""
        return self.phase in (Phase.SETUP, Phase.CHECK)

    def _is_own_file(self) -> bool:
        """Return whether the caller gets the real file; a check diverts dectool's saves too."""
        return self.phase is not Phase.CHECK and _is_internal_call()

    def _make_directory(self) -> str:
        os.makedirs(self._directory, 0o700, exist_ok=True)  # hosts purge their temporary files
        return self._directory

    # -- phases ----------------------------------------------------------------------------------

    def update(self) -> None:
        """Follow the rank into or out of its dry steps."""
        if os.getpid() != self._program[0]:  # a loader's worker, which outlives the dry steps
            if self.view is not None and not os.path.isdir(self.view.scratch):
                self.view = None
                self.phase = Phase.REAL
        elif threading.get_ident() != self._program[1]:  # it must not call is_rejoining
            return
        elif not self._is_rejoining():
            if self.view is not None:
                self._drop_view(self.view)
        elif self.view is None:
            self.view = Overlay(tempfile.mkdtemp(prefix="dry-", dir=self._make_directory()))
            self._caches = _find_caches()
            self.phase = Phase.SETUP
            if self._has_begun:
                self.end_setup()

    def end_setup(self) -> None:
        """Note that what the script writes from here on may depend on the model."""
        self._has_begun = True
        if self.view is not None and (self.phase is Phase.SETUP or self.shares_new):
            self.phase = Phase.CHECK if self.shares_new else Phase.DRY
            self._created.clear()
            for descriptor, handle in self._flush():
                if not handle.is_diverted and not self._is_exempt(handle.path):
                    with suppress(FileNotFoundError):  # its directory was deleted
                        self._move(
                            descriptor, handle, self.view.before_write(handle.path, keep=True)
                        )
            self.shares_new = False

    def begin_pass(self, trains: bool) -> None:
        """Note a forward pass, a backward pass or an iteration of ``comm.steps``."""
        if (os.getpid(), threading.get_ident()) != self._program:
            return
        self.update()
        self.end_setup()
        if trains:
            versions.settle_deletions()
        if trains and self.phase is Phase.REJOINED:
            self._reopen_logs()

    def close(self) -> None:
        """End the script; if it is still dry, so is what it writes at exit."""
        versions.settle_deletions()
        self.update()
        if self.view is not None:
            shutil.rmtree(self.view.scratch, ignore_errors=True)
        elif self.phase is Phase.REJOINED:
            self._reopen_logs()

    def _drop_view(self, view: Overlay) -> None:
        """Delete the overlay after the rejoin, and note the paths that existed only in it."""
        was_dry = self.phase is Phase.DRY
        self.view = None
        self.phase = Phase.REJOINED
        for path, is_empty in [*view.find_new()]:
            self._vanished.add(path)
            if is_empty:  # it is meant for later files, which native code may write
                os.makedirs(path, exist_ok=True)
        shutil.rmtree(view.scratch, ignore_errors=True)
        if not was_dry:
            self._reopen_logs()

    # -- open files ------------------------------------------------------------------------------

    def _flush(self) -> list[tuple[int, _Handle]]:
        """Empty the buffers of the files that are still open, and return those."""
        for descriptor, handle in [*self._handles.items()]:
            file = None if handle.file is None else handle.file()
            with suppress(OSError, ValueError):
                is_open = handle.file is None or (file is not None and not file.closed)
                if is_open and os.path.samestat(os.fstat(descriptor), handle.status):
                    if file is not None:
                        file.flush()
                    continue
            self._handles.pop(descriptor, None)
        return [*self._handles.items()]

    def _move(self, descriptor: int, handle: _Handle, target: str) -> None:
        """Let a descriptor continue in another file, at its end unless the script edits it."""
        flags = handle.flags & ~(os.O_TRUNC | os.O_EXCL) | os.O_CREAT
        new = os.open(target, flags, 0o666)
        if handle.flags & (os.O_TRUNC | os.O_EXCL | os.O_APPEND):
            os.lseek(new, 0, os.SEEK_END)
        else:
            os.lseek(new, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        for alias in {descriptor, 1, 2}:  # a script may have sent its output to the file
            with suppress(OSError):
                if os.path.samestat(os.fstat(alias), handle.status):
                    os.dup2(new, alias, os.get_inheritable(alias))
        handle.status = os.fstat(new)
        handle.is_diverted = target != handle.path
        os.close(new)

    def _reopen_logs(self) -> None:
        """Let the logs that were diverted continue in their real files."""
        self.phase = Phase.REAL
        for descriptor, handle in self._flush():
            if handle.is_diverted and handle.is_log:
                os.makedirs(os.path.dirname(handle.path), exist_ok=True)
                self._move(descriptor, handle, handle.path)

    def open(
        self, file: PathArg, flags: int, mode: int, *, buffered: bool, text: bool = False
    ) -> int:
        """Do ``os.open``, for itself or for a ``buffered`` file object."""
        if not flags & _WRITES:
            return os.open(self.find(file), flags, mode)
        appends = bool(flags & os.O_APPEND)
        # Several processes share such a descriptor to say what they do, as they share their output.
        is_trace = appends and not buffered and not self._has_begun
        if is_trace or self._is_own_file():
            self._handles.pop(descriptor := os.open(file, flags, mode), None)
            return descriptor
        where: PathArg | None = file
        is_diverted = False
        if (path := self.claim(file, follow=not flags & os.O_NOFOLLOW)) is not None:
            assert self.view is not None
            exists = self.view.exists(path)
            is_exclusive = bool(flags & os.O_EXCL)
            if exists and is_exclusive and self.sees_conflicts:
                where = self.view.locate(path)  # which fails: the script looks for a free name
            else:
                keep = not (is_exclusive or flags & os.O_TRUNC)
                where = self.view.before_write(path, keep=keep)
                is_diverted = True
                flags |= os.O_CREAT if exists else 0
        elif appends and self.phase is Phase.REJOINED and not self._is_exempt(self._resolve(file)):
            # What is logged now describes the last dry step.
            where = None
            is_diverted = True
        if where is None:
            with tempfile.TemporaryFile(dir=self._make_directory()) as scratch:
                descriptor = os.dup(scratch.fileno())
        else:
            descriptor = self._open_keeping_version(where, flags, mode)
        if stat.S_ISREG((status := os.fstat(descriptor)).st_mode):
            path = path or self._resolve(file)
            # Another binary file is one save, perhaps by a thread; its end alone would be garbage.
            is_log = text or appends or self.phase is not Phase.DRY or "tfevents" in path
            self._handles[descriptor] = _Handle(path, flags, status, is_diverted, is_log)
        return descriptor

    def attach(self, file: IO[Any]) -> None:
        """Note the object that buffers a descriptor."""
        if (handle := self._handles.get(file.fileno())) is not None and handle.file is None:
            handle.file = weakref.ref(file)

    # -- earlier versions ------------------------------------------------------------------------

    def _find_result(self, file: PathArg) -> str | None:
        """Return the absolute path, if a change of it is real and may concern the run's results."""
        if self.view is not None or self._is_own_file():
            return None
        folder, name = os.path.split(os.fsdecode(file).rstrip("/"))
        path = os.path.join(self._resolve(folder), name)
        return None if not name.strip(".") or self._is_exempt(path) else path

    @contextmanager
    def replacing(self, file: PathArg) -> Iterator[str | None]:
        """Keep the earlier version of a file that the block replaces; yield its name, if any."""
        restarted_at = self._get_restart_time()
        if (path := self._find_result(file)) is not None:
            versions.watch(path)
        if path is None or restarted_at is None or os.path.isdir(path):
            yield None
            return
        with versions.replacing(path, restarted_at) as version:
            yield version

    def defer_deletion(self, file: PathArg) -> bool:
        """Do :meth:`EarlierVersions.defer_deletion` for a restarted script."""
        restarted_at = self._get_restart_time()
        if restarted_at is None or os.getpid() != self._program[0]:  # a child settles nothing
            return False
        path = self._find_result(file)
        return path is not None and versions.defer_deletion(path, restarted_at)

    def rename(self, src: PathArg, dst: PathArg, call: Callable[..., object]) -> None:
        """Rename a real path by ``call``, and keep the earlier version of its target."""
        source = self._find_result(src)
        target = self._find_result(dst)
        replaces_file = source != target and not os.path.isdir(src)
        with self.replacing(dst) if replaces_file else nullcontext():
            call(src, dst)
        if source and target and (restarted_at := self._get_restart_time()) is not None:
            versions.follow_rename(source, target, restarted_at)

    def _open_keeping_version(self, file: PathArg, flags: int, mode: int) -> int:
        """Do ``os.open``; an earlier file that it would empty is replaced by a new one."""
        create = functools.partial(os.open, file, flags, mode)
        empties = flags & (_EMPTIES | os.O_EXCL | os.O_NOFOLLOW) == _EMPTIES
        is_protected = empties and os.path.exists(file) and not os.access(file, os.W_OK)
        # The name counts before links are followed, since /dev/stdout may lead to a log.
        if not empties or is_protected or self._find_result(file) is None:
            return versions.write_with_space(create)
        try:
            with self.replacing(self._resolve(file)) as version:
                descriptor = create()
        except OSError:  # a quota may allow no further file
            return versions.write_with_space(create)
        if version is not None:
            with suppress(OSError):
                shutil.copymode(version, os.fsdecode(file))
        return descriptor

    # -- paths -----------------------------------------------------------------------------------

    def _resolve(self, file: PathArg) -> str:
        return os.path.realpath(os.fsdecode(file))

    def _is_exempt(self, path: str) -> bool:
        """Return whether a path is always real: a cache, a lock or a temporary file."""
        if f"{path}/".startswith(self._caches):
            return True
        if is_below(path, self.temporary):  # unless another rank has written there, in the view
            return self.view is None or not self.view.is_changed(path)
        has_real_locks = self.phase is not Phase.CHECK or self.shares_new
        return has_real_locks and ("/__pycache__" in path or path.endswith(".lock"))

    def find(self, file: PathArg, *, follow: bool = True) -> PathArg:
        """Return where a path is read."""
        if (
            self.view is None
            or (path := self._resolve_in_view(self.view, file, follow=follow)) is None
        ):
            return file
        location = self.view.locate(path)
        if (
            location == path
            and os.path.lexists(file)
            and (not follow or self._resolve(file) == path)
        ):
            return file
        return location

    def _resolve_in_view(self, view: Overlay, file: PathArg, *, follow: bool = True) -> str | None:
        """Return the path in the view, or ``None`` if the caller gets the real file."""
        if not os.fspath(file) or self._is_own_file():
            return None
        if self.phase is Phase.DRY:
            self.update()
        if self.view is None or self._is_exempt(path := view.resolve(file, follow=follow)):
            return None
        self._hide_if_torn(view, path)
        return path

    def _hide_if_torn(self, view: Overlay, path: str) -> None:
        """During the set-up, hide a checkpoint that a crash has left incomplete."""
        if self.phase is not Phase.SETUP or path in self._created:
            return
        if is_torn(path) and view.locate(path) == path:
            view.hidden.add(path)
            warnings.warn(
                f"{path} is incomplete, as after a crash during a save; the restarted script does "
                "not see it, and gets a peer's state",
                RuntimeWarning,
                stacklevel=1,
            )

    def scan(self, folder: PathArg) -> list[Entry] | None:
        """Return the entries of a directory, or ``None`` if they are the real ones."""
        view = self.view
        if view is None or (path := self._resolve_in_view(view, folder)) is None:
            return None
        if self.phase is Phase.SETUP and len(entries := view.scan(path, folder)) <= _LISTED:
            for entry in entries:
                self._hide_if_torn(view, os.path.join(path, os.fsdecode(entry.name)))
        return view.scan(path, folder)

    def claim(self, file: PathArg, *, follow: bool = False, creates: bool = True) -> str | None:
        """Return the path in the view that a change goes to, or ``None`` if the change is real."""
        if not os.fspath(file) or self._is_own_file():
            return None
        self.update()
        if (view := self.view) is None:
            if creates and self._vanished:
                folder = os.path.dirname(self._resolve(file))
                if folder in self._vanished:
                    os.makedirs(folder, exist_ok=True)
            return None
        if self._is_exempt(path := view.resolve(file, follow=follow)):
            return None
        if os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path)):
            return None  # a pipe or a socket
        if (self.phase is Phase.SETUP or self.shares_new) and view.locate(path) == path:
            folder = os.path.dirname(path)
            if creates and not os.path.lexists(path) and view.locate(folder) == folder:
                self._created.add(path)
            if is_below(path, self._created):
                return None
        return path

    def has_vanished(self, file: PathArg, *, to: PathArg | None = None) -> bool:
        """Return whether a path has existed only in dry steps; the script may still move it."""
        if self.view is not None or not self._vanished or os.path.lexists(file):
            return False
        if (path := self._resolve(file)) not in self._vanished:
            return False
        self._vanished.discard(path)
        if to is not None:
            self._vanished.add(self._resolve(to))
        return True
