"""Paths as users give them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TypeVar, cast

_T = TypeVar("_T")


def expand_home(path: _T) -> _T:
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
    return cast(_T, expanded if isinstance(path, str) else Path(expanded))
