"""The versions of PyTorch that dectool is tested with, and what users of a newer one are told.

dectool uses private parts of PyTorch, which any minor release may change. ``pyproject.toml`` has
the range: the extra ``torch`` gives the lower bound, and the extra ``all`` the upper one.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata
from typing import NamedTuple

from dectool.errors import DectoolError

_Version = tuple[int, int]
"""A major and a minor version."""


class VersionRange(NamedTuple):
    """The minor versions of PyTorch from ``oldest`` to ``newest``, inclusive.

    Example:
        >>> tested = VersionRange((1, 2), (1, 10))
        >>> str(tested), tested.requirement
        ('1.2 to 1.10', 'torch<1.11')
        >>> tested.ends_before("1.10.3+cpu"), tested.ends_before("1.11.0.dev20210101")
        (False, True)
    """

    oldest: _Version
    newest: _Version

    def __str__(self) -> str:
        return "{}.{} to {}.{}".format(*self.oldest, *self.newest)

    @property
    def requirement(self) -> str:
        """What pip takes to install the newest version of the range."""
        major, minor = self.newest
        return f"torch<{major}.{minor + 1}"

    def ends_before(self, version: str) -> bool:
        """Return whether a version is newer than all of the range."""
        return _parse(version) > self.newest


def _parse(version: str) -> _Version:
    major, minor = re.findall(r"\d+", version)[:2]
    return int(major), int(minor)


def read_tested_range() -> VersionRange | None:
    """Return the tested versions, or ``None`` if dectool runs without being installed."""
    try:
        requirements = "\n".join(metadata.requires("dectool") or ())
    except metadata.PackageNotFoundError:
        return None
    bounds = dict(re.findall(r"^torch(>=|<)([\d.]+)", requirements, re.MULTILINE))
    if len(bounds) < 2:  # an editable installation keeps the metadata of an older commit
        return None
    major, minor = _parse(bounds["<"])
    return VersionRange(_parse(bounds[">="]), (major, minor - 1))


def note_untested_torch(error: Exception) -> None:
    """Add a note to an error if an untested PyTorch, or dectool's use of it, has raised it."""
    version = getattr(sys.modules.get("torch"), "__version__", None)
    if version is None or isinstance(error, DectoolError | OSError):
        return
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    # An error of PyTorch's C++ code has the frame of its caller.
    if str(frame.f_globals.get("__name__")).partition(".")[0] not in ("torch", "dectool"):
        return
    tested = read_tested_range()
    if tested is None or not tested.ends_before(version):
        return
    note = (
        f"dectool is tested with PyTorch {tested}, and this is {version}; if the script works "
        f"without dectool, install a tested version with: pip install '{tested.requirement}'"
    )
    if note not in getattr(error, "__notes__", ()):
        error.add_note(note)


@contextmanager
def noting_untested_torch() -> Iterator[None]:
    """Apply :func:`note_untested_torch` to the errors of a block that imports or patches it."""
    try:
        yield
    except Exception as error:
        note_untested_torch(error)
        raise
