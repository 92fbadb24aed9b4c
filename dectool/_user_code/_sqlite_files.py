"""The files behind the name of an SQLite database, which SQLite opens without an audit event."""

from __future__ import annotations

import os
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

LOG = "-wal"
"""The suffix of the write-ahead log, in which alone the newest rows may be."""


class Database(NamedTuple):
    """What the argument of ``sqlite3.connect`` says.

    Attributes:
        path: The main file.
        query: The parameters of a URI; ``None`` for a plain path.
        is_read_only: Whether these rule out changes.
    """

    path: str
    query: str | None = None
    is_read_only: bool = False


def parse_database(name: str) -> Database | None:
    """Return the database of a path or a URI; ``None`` if it is in memory or temporary."""
    database = Database(name)
    if name.startswith("file:"):
        uri = urlsplit(name)
        options = dict(parse_qsl(uri.query))
        if options.get("mode") == "memory" or options.get("vfs") == "memdb":
            return None
        is_immutable = options.get("immutable", "").lower() in ("1", "on", "true", "yes")
        is_read_only = is_immutable or options.get("mode") == "ro"
        database = Database(unquote(uri.path, errors="surrogateescape"), uri.query, is_read_only)
    return None if database.path in ("", ":memory:") else database


def find_log(path: str) -> str:
    """Return the path of a database's log, which SQLite keeps beside the target of a link."""
    return os.path.realpath(path) + LOG


def is_empty_log(path: str) -> bool:
    """Return whether a path is that of a log without rows, which readers create and delete."""
    if not path.endswith(LOG):
        return False
    try:
        return not os.path.getsize(path)
    except OSError:
        return True
