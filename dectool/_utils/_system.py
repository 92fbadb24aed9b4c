"""What differs between Windows and POSIX systems, for the code that runs on both.

Other modules of the research side use neither ``sys.platform`` nor names that Windows lacks, except
for ``sim/_memory_files``. The rest of dectool calls :func:`require_posix` before it imports such
names.
"""

from __future__ import annotations

import errno
import mmap
import os
import re
import select
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from dectool.errors import BackendError

IS_WINDOWS = sys.platform == "win32"
NEEDS_POSIX = "needs Linux or macOS; on Windows, run it in WSL (Windows Subsystem for Linux)"

if sys.platform == "win32":
    import msvcrt

    USER_SIGNALS: tuple[signal.Signals, ...] = ()
    MOST_CONNECTIONS = 60  # that one call can wait for
else:
    import fcntl
    import resource

    USER_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
    MOST_CONNECTIONS = sys.maxsize

_LOCK_OFFSET = 1 << 30
"""Where locks lie on Windows: past the content, since others cannot read a locked byte."""
_DEVICE = re.compile(r"^(aux|con|nul|prn|com\d|lpt\d)(?=\.|$)", re.IGNORECASE)


def require_posix(feature: str) -> None:
    """Raise a ``BackendError`` on Windows, which says that ``feature`` is unavailable."""
    if IS_WINDOWS:
        raise BackendError(f"{feature} {NEEDS_POSIX}")


# -- files -----------------------------------------------------------------------------------------


def try_lock(descriptor: int, byte: int | None = None, *, is_shared: bool = False) -> bool:
    """Lock a file, or one byte of it, until it is closed; return false if it is locked already.

    On a file system without locks, such as some network file systems, it returns true. A shared
    lock of a whole file conflicts only with an exclusive one, and on Windows with none.
    """
    try:
        if sys.platform == "win32":
            if is_shared:
                return True
            position = os.lseek(descriptor, 0, os.SEEK_CUR)
            os.lseek(descriptor, _LOCK_OFFSET + (byte or 0), os.SEEK_SET)
            try:
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
            finally:
                os.lseek(descriptor, position, os.SEEK_SET)
        elif byte is None:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        else:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
    except OSError as error:
        if error.errno == errno.EACCES:  # only from flock does it not mean a conflict
            return byte is None and not IS_WINDOWS
        return error.errno != errno.EAGAIN
    return True


def unlock_byte(descriptor: int, byte: int) -> None:
    """End a lock of one byte, except on Windows."""
    if sys.platform != "win32":
        with suppress(OSError):
            fcntl.lockf(descriptor, fcntl.LOCK_UN, 1, byte)


def avoid_device_name(name: str) -> str:
    """Return a file name, altered if the system would take it for a device, as in "aux.lr=1"."""
    return _DEVICE.sub(r"\1-", name) if IS_WINDOWS else name


def has_directory(text: str) -> bool:
    """Return whether a text contains a separator of paths, of which Windows has two."""
    return os.sep in text or "/" in text


def split_path(text: str) -> tuple[str, str]:
    """Split "PATH:REST" at the first colon that is not part of a drive."""
    drive, tail = os.path.splitdrive(text)
    path, _, rest = tail.partition(":")
    return drive + path, rest


def wait_readable(pipe: int, milliseconds: int) -> bool:
    """Return whether a pipe has data or ends in time; always true on Windows, which cannot tell."""
    if sys.platform == "win32":
        return True
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    return bool(poll.poll(milliseconds))


# -- memory ----------------------------------------------------------------------------------------


def count_physical_bytes() -> int:
    """Return the size of this machine's memory."""
    if sys.platform == "win32":
        import psutil

        return psutil.virtual_memory().total
    return os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE


def read_resource_limits() -> dict[str, int]:
    """Return those of ``ulimit -v`` and ``-d`` that are set, by psutil's names for them [byte]."""
    if sys.platform == "win32":
        return {}
    kinds = {"vms": resource.RLIMIT_AS, "data": resource.RLIMIT_DATA}
    limits = {name: resource.getrlimit(kind)[0] for name, kind in kinds.items()}
    return {name: limit for name, limit in limits.items() if limit != resource.RLIM_INFINITY}


# -- processes -------------------------------------------------------------------------------------


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Call ``os.register_at_fork``, where processes can fork."""
    if sys.platform != "win32":
        os.register_at_fork(**hooks)


def share_connection(handle: int) -> dict[str, Any]:
    """Return the options of ``Popen`` for a child that inherits a connection, and gets no Ctrl-C.

    ``handle`` is the ``fileno()`` of one end of a ``multiprocessing.Pipe``.
    """
    if sys.platform == "win32":
        import subprocess

        os.set_handle_inheritable(handle, True)
        return {
            "startupinfo": subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]}),
            "creationflags": subprocess.CREATE_NEW_PROCESS_GROUP,
        }
    return {"pass_fds": [handle], "start_new_session": True}


def adopt_connection(handle: int) -> Any:
    """Return the connection that the parent has shared; this process's children do not get it."""
    from multiprocessing import connection

    if sys.platform == "win32":
        os.set_handle_inheritable(handle, False)
        return connection.PipeConnection(handle)
    os.set_inheritable(handle, False)
    return connection.Connection(handle)
