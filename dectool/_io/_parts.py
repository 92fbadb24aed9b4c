"""The parts of a checkpoint whose ranks each write their own state.

A part has a name that no other has had, and a head names the parts of one step. So a head stays
valid until another replaces it, and only then are its parts deleted.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from dectool._io._atomic import flush_file, sync_directory


def name_folder(head: str | os.PathLike[str]) -> Path:
    """Return the folder of a head's parts, which lies beside it."""
    file = Path(os.path.realpath(head))
    return file.with_name(f"{file.name}.parts")


def name_part(head: Path, step: int, rank: int) -> Path:
    """Return a new file for a rank's state, in a folder that exists."""
    folder = name_folder(head)
    folder.mkdir(exist_ok=True)
    return folder / f"step-{step}.rank-{rank}.{os.urandom(4).hex()}.npz"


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
