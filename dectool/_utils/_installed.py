"""Tells the files of Python and of installed packages from the user's own."""

from __future__ import annotations

import site
import sys
import sysconfig
from functools import cache
from pathlib import Path

_SITE_DIRECTORIES = ("site-packages", "dist-packages")
"""Names that also mark another environment's packages, found through a path file or PYTHONPATH."""


@cache
def _find_roots() -> set[Path]:
    paths = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")]
    # Windows has the standard extension modules in DLLs, and lists the whole environment as a site.
    paths.append(f"{sys.base_prefix}/DLLs")
    paths += [path for path in site.getsitepackages() if path != sys.prefix]
    return {Path(root).resolve() for root in paths}


@cache
def is_installed(file: str) -> bool:
    """Return whether a file belongs to the standard library or to an installed package."""
    folders = Path(file).resolve().parents
    return any(one in _find_roots() or one.name in _SITE_DIRECTORIES for one in folders)
