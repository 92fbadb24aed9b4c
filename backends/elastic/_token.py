"""The token of the runs on this machine that have none in the environment."""

from __future__ import annotations

import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from dectool.backends._cache import cache_folder
from dectool.errors import BackendError


def read_private_token() -> str:
    """Return the token in a file that only this user can read; the first call creates it.

    Raises:
        BackendError: Neither the cache directory nor the temporary one can hold such a file.
    """
    folders = cache_folder(), Path(tempfile.gettempdir())
    for file in (folder / f"dectool-token-{os.geteuid()}" for folder in folders):
        with suppress(OSError):
            if not file.exists():
                _create(file)
            status = file.lstat()
            is_private = status.st_uid == os.geteuid() and not status.st_mode & 0o077
            if is_private and stat.S_ISREG(status.st_mode):
                return file.read_text(encoding="ascii")
    raise BackendError(
        f"the run needs a token, but there can be no private file for it in {folders[0]} or "
        f"{folders[1]}; set XDG_CACHE_HOME to a directory of your own"
    )


def _create(file: Path) -> None:
    """Write a random token with mode 0600; of several processes, the first one's is kept."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=file.parent, buffering=0) as draft:
        draft.write(os.urandom(32).hex().encode())
        with suppress(FileExistsError):
            os.link(draft.name, file)
