"""The parts of a checkpoint whose ranks each write their own state.

A part has a name that no other has had, and a head names the parts of one step. So a head stays
valid until another replaces it, and only then are its parts deleted.
"""

from __future__ import annotations

import itertools
import os
import shutil
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from dectool._io._atomic import flush_file, sync_directory

_PATIENCE = 20.0
"""Time that a network file system may take to show the file of another node [s]."""


def name_folder(head: str | os.PathLike[str]) -> Path:
    """Return the folder of a head's parts, which lies beside it."""
    file = Path(os.path.realpath(head))
    return file.with_name(f"{file.name}.parts")


def name_part(head: Path, step: int, rank: int) -> Path:
    """Return a new file for a rank's state, in a folder that exists."""
    folder = name_folder(head)
    folder.mkdir(exist_ok=True)
    return folder / f"step-{step}.rank-{rank}.{os.urandom(4).hex()}.npz"


def await_parts(parts: Sequence[Path]) -> None:
    """Wait until this process sees the parts of a head.

    Raises:
        OSError: It does not within 20 s.
    """
    deadline = time.monotonic() + _PATIENCE
    # A listing, unlike a lookup, is not served from NFS's cache of missing names.
    while parts and (unseen := {part.name for part in parts} - {*os.listdir(parts[0].parent)}):
        if time.monotonic() > deadline:
            raise OSError(
                f"rank 0 cannot see {parts[0].with_name(min(unseen))}, which another rank has "
                "written; with gather=False, put the checkpoint on a file system that all ranks "
                "share"
            )
        time.sleep(0.1)


def set_aside(head: Path) -> Path:
    """Give the folder of a head a free name, and return that."""
    folder = name_folder(head)
    names = (folder.with_name(f"{folder.name}.old-{number}") for number in itertools.count(1))
    return folder.rename(next(name for name in names if not name.exists()))


def link_parts(parts: Iterable[Path], head: Path) -> None:
    """Give another head its own names for some parts."""
    folder = name_folder(head)
    folder.mkdir(exist_ok=True)
    for part in parts:
        twin = folder / part.name
        twin.unlink(missing_ok=True)
        try:
            os.link(part, twin)
        except FileNotFoundError:
            continue  # the checkpoint was incomplete before
        except OSError:
            shutil.copyfile(part, twin)
            flush_file(twin)
    sync_directory(folder)


def remove_parts(parts: Iterable[Path]) -> None:
    """Delete some parts, and their folder if it is then empty."""
    for part in parts:
        with suppress(OSError):  # the next run tries again
            part.unlink()
            part.parent.rmdir()


def list_leftovers(head: Path, parts: Collection[Path]) -> list[Path]:
    """Return the parts and drafts of a head's folder, apart from some."""
    folder = name_folder(head)
    with suppress(OSError):
        names = {*os.listdir(folder)} - {part.name for part in parts}
        return [folder / name for name in names if name.startswith(("step-", ".step-"))]
    return []
