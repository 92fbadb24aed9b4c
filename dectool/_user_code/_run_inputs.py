"""The files and environment variables that a rank of an elastic run has read, for its next start.

Each rank appends them to a *journal* in the run's directory, as lines of ``[name, digest]``. The
digest is null for a file that the rank has written, and such a file is an input of no rank. Nor is
one that is newer than the run, since native code or a subprocess may have written it unseen.
"""

from __future__ import annotations

import json
import os
import re
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import final

from dectool._io._run_directory import INPUTS
from dectool._user_code._environment import is_variable
from dectool._user_code._files import ReadFiles, digest, has_changed, is_readable

_BEGAN = ""
"""The name under which a journal has the time at which the run began [ns]."""
_OF_MACHINE = re.compile(r"/(etc|run|usr|var/lib|var/run)/|/.*/\.[^/]+/")
"""Matches absolute paths that differ between nodes, such as the caches and logins of libraries."""
_WRITTEN_NATIVELY = (".pt", ".pth", ".ckpt", ".safetensors", ".h5", ".db", ".sqlite")
"""The suffixes of files that a live run may have replaced unseen, as ``torch.save`` does."""


@final
class RunInputs:
    """The inputs of the program in this process."""

    def __init__(self) -> None:
        self._files = ReadFiles(only_users=True, with_sources=True, on_change=self._note)
        self._began = time.time_ns()
        self._folder = os.path.join(os.getcwd(), "")  # names are relative, so a run can be moved
        self._noted: dict[str, str | None] = {}
        self._journal: Path | None = None

    def watch(self) -> None:
        """Note inputs until this process ends; its forks, such as a loader's workers, do not."""
        stack = ExitStack()
        stack.enter_context(self._files.watch())
        os.register_at_fork(after_in_child=stack.close)

    def list_edits(self, directory: Path, rank: int, *, is_live: bool = False) -> list[str]:
        """Return the inputs of a rank's earlier processes that differ now.

        Args:
            directory: The run's directory.
            rank: The rank.
            is_live: Whether other ranks are training.
        """
        journals = {path.name: _read_journal(path) for path in directory.glob(f"{INPUTS}*")}
        everything = [self._noted, *journals.values()]
        return [
            name
            for name, known in journals.get(f"{INPUTS}{rank}", {}).items()
            if name != _BEGAN
            and not (is_live and name.endswith(_WRITTEN_NATIVELY))
            and all(entries.get(name, "") is not None for entries in everything)
            and self._has_changed(name, known or "")
        ]

    def record(self, directory: Path, rank: int, *, is_new: bool) -> None:
        """Accept the inputs as they are now, and keep the rank's journal from here on.

        A run that ``is_new`` has no checkpoint, so earlier inputs do not matter.
        """
        journal = directory / f"{INPUTS}{rank}"
        with suppress(OSError):  # a save reports a directory that cannot be written
            if is_new:
                journal.unlink(missing_ok=True)
            self._began = int(_read_journal(journal).get(_BEGAN) or self._began)
            edits = {name: self._digest(name) for name in self.list_edits(directory, rank)}
            self._journal = journal
            self._append({_BEGAN: str(self._began), **self._noted}, edits)

    def _note(self, path: str, known: str | None) -> None:
        """Hear of an input and its digest, or with ``None`` of a file that is being written."""
        name = path.removeprefix(self._folder)
        is_known = name in self._noted and (known is not None or self._noted[name] is None)
        if not (is_known or _OF_MACHINE.match(name)):
            self._noted[name] = known
            self._append({name: known}, {})

    def _append(self, noted: dict[str, str | None], edits: dict[str, str]) -> None:
        entries = {name: known for name, known in noted.items() if self._counts(name, known)}
        entries.update(edits)
        if self._journal is not None and entries:
            # Each write begins a line, since the last one may have been cut short.
            with suppress(OSError), open(self._journal, "a", encoding="ascii") as file:
                file.write("".join(f"\n{json.dumps(entry)}" for entry in entries.items()))

    def _counts(self, name: str, known: str | None) -> bool:
        """Return whether an entry belongs in the journal; a search or a missing file does not."""
        if known is None or name == _BEGAN or is_variable(name):
            return True
        dates = known.partition("@")[2].split()
        return bool(dates) and int(dates[1]) < self._began

    def _digest(self, name: str) -> str:
        """Return the present digest; for a variable, from before the program has assigned to it."""
        if is_variable(name):
            return self._files.digests.get(name, digest(name))
        return digest(os.path.join(self._folder, name))

    def _has_changed(self, name: str, known: str) -> bool:
        if is_variable(name):
            return self._digest(name) != known
        path = os.path.join(self._folder, name)
        if not is_readable(path):  # a program that needs it says so itself
            return False
        # A file that was too large to hash has new dates whenever a job copies it to its node.
        if " " in known.partition("@")[0] or known.startswith("@"):
            return os.path.getsize(path) != int(known.lstrip("@").split()[0])
        return has_changed(path, known)


def _read_journal(path: Path) -> dict[str, str | None]:
    """Return the latest digest of each name; ``None`` if it has ever been written."""
    entries: dict[str, str | None] = {}
    for line in path.read_bytes().splitlines() if path.exists() else ():
        with suppress(ValueError, TypeError):  # it is empty or cut short
            name, known = json.loads(line)
            entries[name] = None if entries.get(name, "") is None else known
    return entries
