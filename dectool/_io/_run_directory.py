"""The directory in which a site keeps an elastic run: its identity, its lock and its checkpoints.

Invariant: nothing here deletes a checkpoint, and every change may be repeated, also by several
processes at once. Launchers use this module, so it does not import PyTorch.

``run.json`` says which run it is. Each ``step-N-SESSION`` is a checkpoint in the format of
``optim.save``; a *session* lasts from one start of all workers to their end.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, final

from dectool._io._atomic import write_text
from dectool._io._lookup import ABSENT, create_directory, exists, list_names
from dectool._utils._system import try_lock
from dectool.errors import ArgumentError, DataError

FORMAT = 2
"""Format of a run's directory; format 1 is a single file beside the directories."""

RECORD = "run.json"
MANIFEST = "checkpoint.json"
INPUTS = "inputs-"
"""Begins the name of the file that lists what a rank has read; the rank follows."""
FORMAT_1_FILE = re.compile(r"run-([0-9a-f]{12})-step-(\d+)\.safetensors")

RESUME = "--resume (resume='force')"
RESTART = "--restart (resume=False)"

VALUE = "value of "
"""Begins the name of a variable in :attr:`Command.sent_code`. Only a launcher compares those, since
its workers all get the values that it had at its start."""

UNSAVED = "has not saved step"
"""Part of each log message about a failed save, by which a launcher recognizes it."""

_LOCK = "lock"
_CHECKPOINT = re.compile(r"step-(\d+)-([0-9a-f]+)")


class ResumeError(ArgumentError):
    """Only the user can say whether a run continues; no line of the program is at fault."""


class Command(NamedTuple):
    """What a site runs.

    Attributes:
        name: The name that the run has unless the user gives one.
        settings: What else than its code and size tells it from others, such as "arguments".
        root: The directory of the user's code, which is no part of the identity; empty if none.
        script: The path under ``root`` of the file that each worker reads as it starts, if any.
        sent_code: Hashes of code that workers get from their launcher instead, by name. The first
            is the program's, and the only one in a record of version 0.5.
        format1_key: What names the file of format 1, besides size, seed and the main file.
        may_share_name: Whether it runs without checkpoints if a live run has the same name.
    """

    name: str
    settings: Mapping[str, str]
    root: str = ""
    script: str = ""
    sent_code: Mapping[str, str] = {}
    format1_key: str = ""
    may_share_name: bool = False

    def hash_code(self, names: Iterable[str]) -> dict[str, str]:
        """Return the present hashes of some files under ``root``; empty for one that is gone."""
        return {name: self.sent_code.get(name) or _hash_file(self.root, name) for name in names}


def _hash_file(root: str, name: str) -> str:
    try:
        return hash_text(Path(root, name).read_bytes())
    except OSError:
        return ""


def hash_text(text: bytes) -> str:
    """Return a short hash that does not depend on the line endings."""
    return hashlib.sha256(text.replace(b"\r\n", b"\n")).hexdigest()[:16]


class RunRecord(NamedTuple):
    """The content of ``run.json``.

    Attributes:
        id: Random; the same at all sites.
        replaces: The ids of earlier runs of this name, whose checkpoints are obsolete.
        workers: The number of ranks.
        settings: :attr:`Command.settings`.
        code: Hashes of the script and of the modules beside it that it has imported, by path.
        finished: Whether its members have ended together.
    """

    id: str
    replaces: Sequence[str]
    workers: int
    settings: Mapping[str, str]
    code: Mapping[str, str]
    finished: bool = False

    def list_edits(self, command: Command) -> list[str]:
        """Return the files and functions that have changed since the record was written."""
        now = command.hash_code(name for name in self.code if not name.startswith(VALUE))
        edited = [name for name, digest in now.items() if self.code[name] != digest]
        programs = command.script, next(iter(command.sent_code), "")
        return edited + [name for name in programs if name and name not in now]

    def list_differences(self, command: Command, workers: int) -> list[str]:
        """Return what the run had and a command has not, such as "4 workers"."""
        texts = [] if workers == self.workers else [f"{self.workers} workers"]
        for name, text in self.settings.items():
            is_implied = name == "topology" and workers != self.workers
            if command.settings.get(name, text) != text and not is_implied:
                texts.append(f"{name} {text}" if text else f"no {name}")
        return texts + [f"another {name}" for name in self.list_edits(command)[:3]]


class SavedStep(NamedTuple):
    """One checkpoint of a run; ``manifest`` is ``None`` until its first file is complete."""

    step: int
    session: str
    path: Path
    manifest: dict[str, Any] | None

    @property
    def has_model(self) -> bool:
        """Whether its manifest lists a whole model."""
        return bool(self.manifest and self.manifest.get("run", {}).get("has_model"))

    @property
    def is_damaged(self) -> bool:
        """Whether it has a corrupt manifest."""
        return self.manifest is None and exists(self.path / MANIFEST)


@final
class RunDirectory:
    """The directory of one run at one site; it need not exist."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)
        self._lock: int | None = None

    def __str__(self) -> str:
        with suppress(ValueError, OSError):
            return str(self.path.relative_to(Path.cwd()))
        return str(self.path)

    # -- reading ---------------------------------------------------------------------------------

    def read_record(self) -> RunRecord | None:
        """Return the content of ``run.json``; ``None`` if it is missing or corrupt.

        Raises:
            DataError: It has a later format.
        """
        content = read_json(self.path / RECORD)
        try:
            if content is None or content.pop("format") <= FORMAT:
                return None if content is None else RunRecord(**content)
        except KeyError, TypeError:
            return None
        raise DataError(f"{self} was written by a later version of dectool; upgrade dectool")

    def list_steps(self) -> list[SavedStep]:
        """Return the checkpoints, also those that were only begun, the newest first."""
        matches = [
            match for name in list_names(self.path) if (match := _CHECKPOINT.fullmatch(name))
        ]
        steps = [
            SavedStep(int(m[1]), m[2], self.path / m[0], read_json(self.path / m[0] / MANIFEST))
            for m in matches
        ]
        return sorted(steps, key=lambda saved: saved[:2], reverse=True)

    def find_newest(self) -> SavedStep | None:
        """Return the newest checkpoint that has a model, without verifying its files."""
        return next((saved for saved in self.list_steps() if saved.has_model), None)

    def describe_newest(self) -> tuple[int, float, str] | None:
        """Return the step, the age [s] and the path of the newest checkpoint."""
        if (newest := self.find_newest()) is None:
            return None
        age = time.time() - _read_time(newest.path / MANIFEST)
        return newest.step, max(0.0, age), str(self.path)

    def list_format1_files(self, *, beside: bool) -> list[tuple[int, Path]]:
        """Return step and path of the files of format 1 in or beside it, the newest first."""
        parent = self.path.parent if beside else self.path
        matches = map(FORMAT_1_FILE.fullmatch, list_names(parent))
        return sorted(((int(m[2]), parent / m[0]) for m in matches if m), reverse=True)

    def describe_others(self) -> list[str]:
        """Return a few words on each unfinished run beside this one, the most recent first."""
        others = []
        names = []
        with suppress(OSError):
            files = self.list_format1_files(beside=True)
            others = [(path, f"{path.name} of dectool 0.4") for _, path in files]
            names = list_names(self.path.parent)
        for name in names:
            other = RunDirectory(self.path.parent / name)
            with suppress(OSError):  # it may be another user's
                content = read_json(other.path / RECORD) or {"finished": True}
                # A run that was set aside has been mentioned, and one that is live is not waiting.
                is_paused = not (content.get("finished") or name.endswith(str(content.get("id"))))
                if name != self.path.name and is_paused and (newest := other.find_newest()):
                    others.append((newest.path, f'"{name}" at step {newest.step:,}'))
        others.sort(key=lambda other: _read_time(other[0]), reverse=True)
        return [text for _, text in others]

    def check_command(self, command: Command, workers: int, edits: Sequence[str] = ()) -> None:
        """Raise an ``ArgumentError`` if it holds an unfinished run of another command.

        ``edits`` names the inputs that the caller has found to differ from the run's.
        """
        record = self.read_record()
        newest = self.find_newest()
        if record is None or newest is None or record.finished:
            return
        differences = record.list_differences(command, workers)
        if differences := differences + [f"another {name}" for name in edits[:3]]:
            raise self.ask(newest.step, f"with {' and '.join(differences)}")

    def list_changed_values(self, command: Command) -> list[str]:
        """Return the Python variables of a command that had other values in the run."""
        record = self.read_record()
        return [
            name
            for name, digest in command.sent_code.items()
            if record and name.startswith(VALUE) and record.code.get(name, digest) != digest
        ]

    def ask(self, step: int, difference: str) -> ResumeError:
        """Return the error for a run that may or may not be the one that the user means."""
        return ResumeError(
            f'run "{self.path.name}" stopped at step {step:,} {difference}. Pass {RESUME} to '
            f"continue it, or {RESTART} to set its checkpoint aside and start from step 0"
        )

    def describe_ending(self, since: float, *, was_stopped: bool, failure: str = "") -> str | None:
        """Return what a site that has ended tells of its checkpoint.

        Args:
            since: Wall-clock time of the request to stop, or else of the site's start [s].
            was_stopped: Whether there was such a request.
            failure: A rank's report that its last save has failed, if any.
        """
        record = self.read_record()
        newest = self.find_newest()
        if newest is None or newest.manifest is None:
            text = f"{failure or 'no step was saved'}, and the run has no checkpoint"
            return text if was_stopped else None
        step = f"step {newest.step:,}"
        is_new = _read_time(newest.path / MANIFEST) >= since - 0.05  # a file's clock is coarse
        if record is not None and record.finished:
            return (
                f"the run has finished; its checkpoint of {step} stays in {self}"
                if is_new
                else None
            )
        if (
            is_new
            and not failure
            and (not was_stopped or newest.manifest["run"]["reason"] != "interval")
        ):
            return f"saved {step} in {self}; the same command continues it"
        if was_stopped:
            return (
                f"{failure or 'the last step was not saved'}; the checkpoint of {step} stays in "
                f"{self}, and the same command continues from it"
            )
        return None

    # -- changing --------------------------------------------------------------------------------

    def lock(self, rank: int) -> bool:
        """Take a rank's lock until this process ends; return false if another process has it.

        Sites may share the directory, so each rank locks its own byte of the file.

        Raises:
            OSError: The directory cannot be created.
        """
        create_directory(self.path)
        if self._lock is None:
            self._lock = os.open(self.path / _LOCK, os.O_RDWR | os.O_CREAT, 0o666)
        return try_lock(self._lock, rank)

    def unlock(self) -> None:
        """Release the lock, if this process has it."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def write_record(self, record: RunRecord) -> None:
        """Replace ``run.json``."""
        create_directory(self.path)
        write_json(self.path / RECORD, {"format": FORMAT, **record._asdict()})

    def name_step(self, step: int, session: str) -> Path:
        """Return the directory of a checkpoint."""
        return self.path / f"step-{step}-{session}"

    def set_aside(self, record: RunRecord | None, paths: Sequence[Path]) -> RunDirectory:
        """Move the checkpoints of a run to a directory of their own, and return that."""
        other = RunDirectory(f"{self.path}.{record.id if record else 'old'}")
        other.path.mkdir(exist_ok=True)
        if record is not None:
            other.write_record(record)
        for path in paths:
            with suppress(FileNotFoundError):
                path.rename(other.path / path.name)
        return other

    def retire(self, saved: SavedStep) -> bool:
        """Rename a checkpoint so that the run ignores it; false if another process was first."""
        with suppress(FileNotFoundError):
            saved.path.rename(saved.path.with_name(f"unused-{saved.path.name}"))
            return True
        return False

    def remove_if_unused(self) -> None:
        """Delete the directory, and then its parent, unless they have a checkpoint."""
        with suppress(OSError):
            names = list_names(self.path)
            if names and all(name in (RECORD, _LOCK) or name.startswith(INPUTS) for name in names):
                shutil.rmtree(self.path, ignore_errors=True)
                self.path.parent.rmdir()


def read_json(path: Path) -> dict[str, Any] | None:
    """Return the object in a file; ``None`` if it is missing or corrupt."""
    try:
        content = json.loads(path.read_bytes())
    except (*ABSENT, ValueError):
        return None
    return content if isinstance(content, dict) else None


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    """Replace a file atomically."""
    write_text(path, json.dumps(content, indent=1) + "\n")


def _read_time(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0
