"""The names that a user's code finds by listing a folder, or with a glob pattern.

A *search* is a folder and a pattern in one string, which stands among the paths of input files.
"""

from __future__ import annotations

import glob
import hashlib
import itertools
import os
from types import FrameType
from typing import Any

EVENTS = ("os.listdir", "os.scandir", "glob.glob/2", "pathlib.Path.glob", "pathlib.Path.rglob")
"""The audit events of searches."""
SEPARATOR = f"{os.sep}.{os.sep}"
"""Divides the folder from the pattern; no normalized path contains it."""
MOST_NAMES = 20_000
"""Number of names beyond which a search is too slow to repeat at each check."""


def read_search(event: str, args: tuple[Any, ...], caller: FrameType) -> str | None:
    """Return the search of an audit event; ``None`` for a listing that is a part of a glob.

    Raises:
        TypeError: The folder is a file descriptor.
    """
    if event.startswith("os."):
        if caller.f_globals.get("__name__") == "glob" or caller.f_code.co_name == "_scandir":
            return None
        root, pattern = args[0], "*"
    elif event == "glob.glob/2":
        root, pattern = args[2], os.fsdecode(args[0])
    else:
        root = args[0]
        pattern = os.path.join("**" if event.endswith("rglob") else "", args[1])
    folder, pattern = os.path.split(pattern)
    while any(wildcard in folder for wildcard in "*?[") and os.path.basename(folder):
        folder, last = os.path.split(folder)
        pattern = os.path.join(last, pattern)
    return os.path.normpath(os.path.join(os.fsdecode(root or ""), folder)) + SEPARATOR + pattern


def hash_names(search: str) -> tuple[str, int]:
    """Return the hash of the names that a search finds, empty for none, and their number."""
    folder, _, pattern = search.partition(SEPARATOR)
    found = glob.iglob(pattern, root_dir=folder, recursive=True)
    names = sorted(
        itertools.islice((name for name in found if "__pycache__" not in name), MOST_NAMES + 1)
    )
    return hashlib.sha256(ascii(names).encode()).hexdigest() if names else "", len(names)
