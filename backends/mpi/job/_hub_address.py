"""How the tasks of a Slurm step learn where their hub is, without other users learning it."""

from __future__ import annotations

import os
import socket
import stat
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dectool.backends._cache import cache_folder
from dectool.backends.mpi.job._hub import Invitation
from dectool.backends.mpi.job._pmi import parse_line

_POLL = 0.1
"""Time between two looks at a shared file system [s]."""


def share_by_pmi(descriptor: int, own: Invitation | None, deadline: float) -> Invitation:
    """Distribute the hub's address and secret through Slurm's PMI key-value store; collective.

    ``descriptor`` is the PMI socket. ``own`` is the invitation (address and secret) on the task
    that hosts the hub, and ``None`` on the others. All tasks return that invitation.

    Raises:
        TimeoutError: The reading of ``time.monotonic`` has passed the deadline.
    """
    with socket.socket(fileno=descriptor) as manager, manager.makefile() as answers:

        def ask(request: str) -> dict[str, str]:
            """Send a PMI request, and return the fields of the answer."""
            # A timeout of 0 would make the socket non-blocking, and a huge one would overflow.
            manager.settimeout(min(max(deadline - time.monotonic(), 1e-3), 1e7))
            manager.sendall(f"cmd={request}\n".encode())
            return parse_line(answers.readline())

        ask("init pmi_version=1 pmi_subversion=1")
        where = f"kvsname={ask('get_my_kvsname')['kvsname']} key=dectool"
        if own is not None:
            ask(f"put {where} value={own}")
        ask("barrier_in")
        invitation = Invitation.parse(ask(f"get {where}")["value"])
        ask("finalize")
    return invitation


def list_files(step: str, *, is_one_node: bool) -> list[Path]:
    """Return the files through which the tasks of a Slurm step may learn their hub's address.

    It is unknown which directories the nodes share, so there is one file in each directory that is
    usually shared. Tasks on a single node also share the temporary directory.
    """
    folders = [cache_folder(), Path.cwd()]
    if is_one_node:
        folders = [Path(tempfile.gettempdir()), *folders]
    return [folder / f".dectool-{step}" for folder in folders]


@contextmanager
def publish_in_files(files: list[Path], invitation: Invitation) -> Iterator[None]:
    """Keep an invitation in files that only this user can read, until the block ends."""
    for file in files:
        with suppress(OSError):  # one writable directory is enough
            file.parent.mkdir(parents=True, exist_ok=True)
            # mkstemp creates the file with mode 0600, and the rename hides partial content.
            descriptor, draft = tempfile.mkstemp(dir=file.parent, prefix=file.name)
            with open(descriptor, "w", encoding="utf-8") as stream:
                stream.write(str(invitation))
            os.replace(draft, file)
    try:
        yield
    finally:
        for file in files:
            with suppress(OSError):
                file.unlink()


def await_in_files(files: list[Path], deadline: float) -> Invitation:
    """Return the first invitation that this user publishes in one of some files.

    Raises:
        TimeoutError: The reading of ``time.monotonic`` has passed the deadline.
    """
    while time.monotonic() < deadline:
        for file in files:
            with suppress(OSError, ValueError):
                # NFS remembers that a file is missing until its directory is opened again.
                os.close(os.open(file.parent, os.O_RDONLY))
                # O_NONBLOCK keeps a FIFO with this name from blocking the call.
                with open(os.open(file, os.O_RDONLY | os.O_NONBLOCK), encoding="utf-8") as stream:
                    # Another user's file would lead the rank to that user's processes.
                    status = os.fstat(stream.fileno())
                    if status.st_uid == os.geteuid() and stat.S_ISREG(status.st_mode):
                        return Invitation.parse(stream.read())
        time.sleep(_POLL)
    raise TimeoutError
