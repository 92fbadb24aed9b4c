"""Gives a run of a check or a study its own copies of the SQLite databases that it opens.

A replay does not divert them, since a connection could not return to the real file afterwards.
All functions must see the real ``os``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from urllib.parse import parse_qs, quote, unquote, urlsplit

from dectool._training.replay._dry_files import DryFiles, Phase
from dectool._training.replay._overlay import PathArg

_SUFFIXES = ("-wal", "-journal", "")
"""Those of a database's files. Its logs may have committed rows, or undo incomplete changes."""


def divert(files: DryFiles, database: PathArg) -> PathArg:
    """Return the path or the URI with which the run opens a database; copy it there if needed."""
    text = os.fsdecode(database)
    uri = urlsplit(text) if text.startswith("file:") else None
    path = text if uri is None else unquote(uri.path)
    mode = None if uri is None else parse_qs(uri.query).get("mode")
    if files.phase is not Phase.CHECK or path in ("", ":memory:") or mode == ["memory"]:
        return database
    location = os.fsdecode(files.find(path)) if mode == ["ro"] else _copy(files, path)
    if location == path:
        return database
    return location if uri is None else f"file:{quote(location)}?{uri.query}"


def _copy(files: DryFiles, path: str) -> str:
    """Return where a database is written, after copying the user's there."""
    import fcntl

    # A mirror has links to the user's files, also to the index of the log.
    for suffix in (*_SUFFIXES, "-shm"):
        files.before_write(path + suffix, keep=True)
    # A new database is no download that the runs could share, so it is diverted too.
    if (real := files.claim(path, follow=True, creates=False)) is None or files.view is None:
        return path
    lock = os.open(files.view.scratch, os.O_RDONLY)
    try:
        with suppress(OSError):  # some network file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        if not files.view.is_changed(real):  # unless another rank was first
            for suffix in _SUFFIXES:
                files.view.before_write(real + suffix, keep=True)
    finally:
        os.close(lock)
    return files.view.locate(real) if files.view.is_changed(real) else files.view.place(real)


def connect(
    files: DryFiles, call: Callable[..., Any], database: PathArg, *args: object, **named: object
) -> object:
    """Do ``sqlite3.connect``. SQL cannot be diverted, so attached files become read-only."""
    connection = call(divert(files, database), *args, **named)
    sqlite = sys.modules["sqlite3"]
    changes = sqlite.SQLITE_INSERT, sqlite.SQLITE_UPDATE, sqlite.SQLITE_DELETE
    has_attached_file = False

    def authorize(action: int, first: str | None, _: object, schema: str | None, *rest: Any) -> Any:
        nonlocal has_attached_file
        # VACUUM attaches a database without a name. That of a bound parameter is unknown.
        has_attached_file |= action == sqlite.SQLITE_ATTACH and first not in ("", ":memory:")
        is_attached = has_attached_file and schema not in ("main", "temp")
        is_users = is_attached and not f"{schema}".startswith("vacuum_")
        return sqlite.SQLITE_DENY if is_users and action in changes else sqlite.SQLITE_OK

    if files.phase is Phase.CHECK:
        connection.set_authorizer(authorize)
    return connection
