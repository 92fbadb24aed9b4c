"""The paths whose existence a user's code tests, as with ``os.path.exists``.

A *test* is a search with an empty pattern. Its digest is the kind of file that the path names, and
is empty if there is none.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, final

from dectool._user_code._code import is_user_module
from dectool._user_code._file_searches import SEPARATOR
from dectool._utils._patches import TESTED_PATHS

_ON_BEHALF = frozenset({
    "exists", "lexists", "isfile", "isdir", "islink", "Path.exists", "Path.is_file", "Path.is_dir",
    "Path.is_symlink", "Path.stat", "Path.lstat", "getsize", "getmtime", "getctime", "getatime",
})  # fmt: skip
"""The functions of Python that test the path which their caller names."""


def is_test(path: str) -> bool:
    """Return whether the path of an input stands for a test."""
    return path.endswith(SEPARATOR)


def digest_test(test: str) -> str:
    """Return the present digest of a test."""
    path = test.removesuffix(SEPARATOR)
    return "folder" if os.path.isdir(path) else "file" if os.path.exists(path) else ""


def find_tester(frame: FrameType) -> FrameType | None:
    """Return the user's frame that has made a test itself; a library's tests precede its reads."""
    while (module := frame.f_globals.get("__name__") or "").partition(".")[
        0
    ] in sys.stdlib_module_names:
        if frame.f_back is None or frame.f_code.co_qualname not in _ON_BEHALF:
            return None  # this includes the tests that is_user_module makes
        frame = frame.f_back
    return frame if module not in sys.modules or is_user_module(module) else None


@final
class _Reporting:
    """A function of ``os`` that reports its path; like a built-in one, it binds to no instance."""

    def __init__(self, name: str, report: Callable[[Any, FrameType], None]) -> None:
        self._function = getattr(os, name)
        self._report = report
        functools.update_wrapper(self, self._function, updated=())
        self.__module__ = "os"  # where pickle looks it up

    def __call__(self, path: Any, *args: Any, **options: Any) -> Any:
        if options.get("dir_fd") is None:
            self._report(path, sys._getframe(1))
        return self._function(path, *args, **options)

    def __reduce__(self) -> str:
        return str(self._function.__name__)


def report_tests(report: Callable[[Any, FrameType], None]) -> None:
    """Wrap the functions behind all tests, which raise no audit event; call this once."""
    for name in ("stat", "lstat", "access"):
        original = getattr(os, name)
        TESTED_PATHS.set(os, name, _Reporting(name, report))
        # shutil chooses its implementations by looking for the functions in these sets.
        sets = os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks
        for functions in (*sets, os.supports_effective_ids):
            if original in functions:
                functions.add(getattr(os, name))
