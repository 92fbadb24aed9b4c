"""The limit of a process's open files, which include its sockets."""

from __future__ import annotations

import resource
from contextlib import suppress


def raise_open_file_limit(wanted: int) -> int:
    """Raise the soft limit toward ``wanted``; return how many of these files it then allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    allowed = wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
    with suppress(ValueError, OSError):  # macOS may refuse less than its hard limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
        return allowed
    return soft
