"""Replaces the file of ``checkpoint=``, so that a kill at any moment leaves a whole one."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import final

from dectool._history_file import list_parts, write_history
from dectool._io._atomic import remove_drafts, sync_directory
from dectool._io._checkpoint_parts import (
    await_parts,
    link_parts,
    list_leftovers,
    name_folder,
    remove_parts,
    set_aside,
)
from dectool._solve.arguments._checkpoint import name_backup
from dectool._solve.records._interrupt import attach_history
from dectool._utils._warnings import Advice, warn
from dectool.history import History


@final
class HistoryWriter:
    """The only writer of a file and of its parts; it deletes what killed jobs have left.

    Args:
        path: The file.
        first: The step at which the run starts or resumes.
        has_parts: Whether the ranks will write parts.
    """

    def __init__(self, path: Path, first: int, *, has_parts: bool = True) -> None:
        self._path = path
        self._first = first
        self._has_written = False
        self._parts: Sequence[Path] = ()  # those that the file names
        remove_drafts(path)
        if name_folder(path).is_dir():
            self._parts = list_parts(History, path)
            # The head may be an older copy, and the folder that of a later checkpoint.
            if any(part.exists() for part in self._parts) or not list_leftovers(path, ()):
                self.remove_leftovers()
            elif has_parts:  # another run leaves the folder alone
                warn(Advice(_describe_orphans(path, set_aside(path))), always=True)

    def remove_leftovers(self) -> None:
        """Delete the parts that the file does not name; no rank may be writing one."""
        remove_parts(list_leftovers(self._path, self._parts))

    def save(self, history: History) -> None:
        """Write a history; the first one keeps an unfinished run that has come further."""
        path = self._path
        try:
            await_parts(history._parts)
            if not self._has_written and (backup := name_backup(path, self._first)):
                if self._parts:
                    link_parts(self._parts, backup)
                os.replace(path, backup)
            write_history(history, path)
            if history._parts:
                sync_directory(path.parent)  # the old head must not outlive its parts
        except OSError as error:
            attach_history(error, history)
            raise
        self._has_written = True
        remove_parts({*self._parts} - {*history._parts})
        self._parts = history._parts


def _describe_orphans(path: Path, folder: Path) -> str:
    return (
        f"no checkpoint refers to the parts beside {path}, so their folder is now {folder.name}. "
        "If you have renamed that checkpoint to NAME, rename the folder to NAME.parts; otherwise "
        "delete it"
    )
