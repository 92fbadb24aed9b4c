"""Paths as users give them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import cast

from dectool._utils._types import T


def expand_home(path: T) -> T:
    """Replace a leading ``~`` or ``~user`` of a path; return any other value as it is.

    A string stays a string. What exists only under the literal name, such as a study that dectool
    0.5 has stored in a directory named ``~``, is used where it is.
    """
    text = os.fspath(path) if isinstance(path, os.PathLike) else path
    if not isinstance(text, str) or not text.startswith("~"):
        return path
    expanded = os.path.expanduser(text)
    if os.path.exists(text) and not os.path.exists(expanded):
        return path
    return cast(T, expanded if isinstance(path, str) else Path(expanded))
