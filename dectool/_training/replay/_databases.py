"""Gives a run of a check or a study its own copies of the SQLite databases that it opens.

The run's processes list these databases in a journal, since a loader's worker has no other way to
report them. A replay does not divert them, since a connection could not return to the real file
afterwards. The functions that take :class:`DryFiles` must see the real ``os``.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

from dectool._training.replay._dry_files import DryFiles, Phase
from dectool._training.replay._overlay import Overlay, PathArg, is_below
from dectool._user_code._sqlite_files import LOG, find_log, is_empty_log, parse_database
from dectool.errors import DataError

_SUFFIXES = (LOG, "-journal", "")
"""Those of a database's files. Its logs may have committed rows, or undo incomplete changes."""
_SIDE_FILES = (LOG, "-journal", "-shm")
"""The suffixes of the logs, and of the index of the first."""
_JOURNAL = "databases.jsonl"
_ATTEMPTS = 5
_ATTACH = re.compile(r"(?is)(?:\s|--[^\n]*|/\*.*?\*/)*attach\b\s*(?:database\b)?(.+)\bas\b")

_journaled: set[tuple[str, str]] = set()
"""The lines that this process has written, each with its journal."""


def divert(files: DryFiles, name: PathArg) -> PathArg:
    """Return the path or the URI with which the run opens a database; copy it there if needed."""
    database = parse_database(os.fsdecode(name))
    if files.phase is not Phase.CHECK or files.view is None or database is None:
        return name
    _note_input(files, os.fsdecode(name))
    if database.is_read_only:
        location = os.fsdecode(files.find(database.path))
    else:
        location = _copy(files, files.view, database.path)
    if location == database.path:
        return name
    if database.query is None:
        return location
    return f"file:{quote(os.fsencode(location))}?{database.query}"


def _note_input(files: DryFiles, name: str) -> None:
    """List a database as an input, also a missing one: a later run would find what is put there."""
    if files.view is None or (database := parse_database(name)) is None:
        return
    if not is_below(os.path.realpath(database.path), files.temporary):
        # The first name notices a link that gets another target.
        for path in (os.path.abspath(database.path), os.path.realpath(database.path)):
            _write_journal(files.view, {"input": path})


def _write_journal(view: Overlay, entry: dict[str, object]) -> None:
    journal = os.path.join(os.path.dirname(view.scratch), _JOURNAL)
    line = json.dumps(entry) + "\n"
    if (journal, line) not in _journaled:  # a dataset may connect for each sample
        with open(journal, "ab", buffering=0) as file:
            file.write(line.encode())
        _journaled.add((journal, line))


def _copy(files: DryFiles, view: Overlay, path: str) -> str:
    """Return where a database is written, after copying the user's there."""
    import fcntl

    lock = os.open(view.scratch, os.O_RDONLY)
    try:
        with suppress(OSError):  # some network file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        run = {os.path.dirname(view.scratch)}
        if is_below(entry := view.resolve(path, follow=False), run):
            # The mirror has links to the user's files, also to the logs and their index.
            target = view.resolve(path)
            if not is_below(target, run) and os.path.isfile(source := view.locate(target)):
                _copy_files(view, source, entry)
            for suffix in (*_SIDE_FILES, ""):
                files.before_write(path + suffix, keep=True)
            return path
        # A new database is no download that the runs could share, so it is diverted too.
        if (real := files.claim(path, follow=True, creates=False)) is None:
            return path
        if not view.is_changed(real) and os.path.isfile(view.locate(real)):
            _copy_files(view, real, view.place(real))
        return view.locate(real) if view.is_changed(real) else view.place(real)
    finally:
        os.close(lock)


def _copy_files(view: Overlay, source: str, target: str) -> None:
    """Copy a database as one file, which other processes see only once it is complete.

    Raises:
        DataError: Another program keeps changing it.
    """
    draft = f"{target}.copy"
    # SQLite's backup would take its locks, but write to the index beside the user's file.
    for _ in range(_ATTEMPTS):
        _remove_side_files(draft)
        before = [_stamp(source + suffix) for suffix in _SUFFIXES]
        for suffix in _SUFFIXES:
            with suppress(FileNotFoundError):
                shutil.copyfile(source + suffix, draft + suffix)
        if before == [_stamp(source + suffix) for suffix in _SUFFIXES]:
            break
    else:
        _remove_side_files(draft)
        Path(draft).unlink(missing_ok=True)
        raise DataError(
            f"{source} changes while the run copies it; stop the program that writes it"
        )
    # The first reader applies the logs, which must not count as a change by the script.
    sqlite = sys.modules["_sqlite3"]
    with suppress(sqlite.Error), closing(sqlite.Connection(draft)) as connection:
        connection.execute("pragma schema_version")
    _remove_side_files(target)
    # With the original's date, even a write within the same tick of the clock shows.
    os.utime(draft, ns=(os.stat(draft).st_atime_ns, os.stat(source).st_mtime_ns))
    for suffix in _SUFFIXES:
        with suppress(FileNotFoundError):
            os.replace(draft + suffix, target + suffix)
    _write_journal(view, {"copy": target, "stamp": _stamp(target)})


def _stamp(path: str) -> list[int]:
    """Return what any write to a file changes; empty if it is missing."""
    with suppress(OSError):
        status = os.stat(path)
        return [status.st_size, status.st_mtime_ns]
    return []


def _remove_side_files(path: str) -> None:
    for suffix in _SIDE_FILES:
        Path(path + suffix).unlink(missing_ok=True)


def connect(
    real_files: Callable[[], AbstractContextManager[None]],
    files: DryFiles,
    call: Callable[..., Any],
    database: PathArg,
    *args: object,
    **named: object,
) -> object:
    """Do ``sqlite3.connect``. SQL cannot be diverted, so attached files become read-only.

    ``real_files`` returns a block that sees the real ``os``.
    """
    connection = call(divert(files, database), *args, **named)
    sqlite = sys.modules["sqlite3"]
    changes = sqlite.SQLITE_INSERT, sqlite.SQLITE_UPDATE, sqlite.SQLITE_DELETE
    has_attached_file = False

    def note_attached(name: str | bytes) -> None:
        with real_files():
            _note_input(files, os.fsdecode(name))

    def authorize(action: int, first: str | None, _: object, schema: str | None, *rest: Any) -> Any:
        nonlocal has_attached_file
        # VACUUM attaches a database without a name.
        if action == sqlite.SQLITE_ATTACH and first not in ("", ":memory:"):
            has_attached_file = True
            if first is not None:
                note_attached(first)
            else:  # a parameter or an expression, which is known once the statement runs
                _trace_attachments(connection, note_attached)
        is_attached = has_attached_file and schema not in ("main", "temp")
        is_users = is_attached and not f"{schema}".startswith("vacuum_")
        return sqlite.SQLITE_DENY if is_users and action in changes else sqlite.SQLITE_OK

    if files.phase is Phase.CHECK:
        connection.set_authorizer(authorize)
    return connection


def _trace_attachments(connection: Any, note: Callable[[str | bytes], None]) -> None:
    """Call ``note`` with the name of each database that a connection attaches from now on."""

    def trace(statement: str) -> None:
        if match := _ATTACH.match(statement):
            cursor = sys.modules["sqlite3"].Cursor(connection)  # without the script's row factory
            note(cursor.execute(f"select {match[1]}").fetchall()[0][0])

    connection.set_trace_callback(trace)


def _read_journal(run: Path) -> list[dict[str, Any]]:
    with suppress(FileNotFoundError):
        # A process that was killed may have left half a line.
        return [json.loads(line) for line in (run / _JOURNAL).read_text().split("\n")[:-1]]
    return []


def list_inputs(run: Path, mirror: Path, mirrored: Path) -> set[str]:
    """Return the files of the user's databases that a run has opened, with their logs.

    Args:
        run: The run's directory.
        mirror: The directory in it that stands for ``mirrored``.
        mirrored: A directory of the user's.
    """
    paths = [Path(entry["input"]) for entry in _read_journal(run) if "input" in entry]
    paths = [
        mirrored / path.relative_to(mirror) if path.is_relative_to(mirror) else path
        for path in paths
    ]
    originals = [str(path) for path in paths if not path.is_relative_to(run)]
    return {*originals, *map(find_log, originals)}


def delete_unchanged_copies(run: Path) -> None:
    """Delete the copies that a run has only read, and its journal; its processes have ended."""
    for entry in _read_journal(run):
        copy = entry.get("copy")
        if copy and _stamp(copy) == entry["stamp"] and is_empty_log(copy + LOG):
            _remove_side_files(copy)
            os.unlink(copy)
            with suppress(OSError):  # the first that is not empty; the journal keeps the run's
                os.removedirs(os.path.dirname(copy))
    (run / _JOURNAL).unlink(missing_ok=True)
