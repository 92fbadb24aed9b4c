"""Text for reports: the operation that a rank waits for, and the program line that called it."""

from __future__ import annotations

import contextlib
import linecache
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

from dectool.errors import BackendError

_PACKAGE_DIR = Path(__file__).resolve().parent
_OWN = [
    _PACKAGE_DIR.parent / name
    for name in (
        "communicator",
        "optim",
        "_seeds",
        "_utils",
        "_training",
        "testing/devices",
        "integrations/script",
    )
]
_MANAGERS = contextlib.__file__
"""Standard library module whose frames lie between a program and its context managers."""


EARLY = "early"
"""Part of the channel of messages that leave before it is known whether they will be needed."""

ANY_RANK = -2
"""The source of a receive from any rank; -1 stands for no rank."""


def is_point_to_point(channel: Sequence[Any]) -> bool:
    """Return whether a channel is one of ``send`` and ``recv``."""
    return len(channel) > 1 and channel[-2] == "message"


def describe_wait_for_any(channel: Sequence[Any]) -> str:
    """Return the text that follows "waits in" for a receive from any rank."""
    return f"recv_any(tag={channel[-1]}) for any rank"


def describe_channel(channel: Sequence[Any]) -> str:
    """Return the operation of a channel in words, with the tag of a message.

    Example:
        >>> describe_channel(("world", "message", 7))
        'recv(tag=7)'
    """
    for position, part in enumerate(channel):
        if part == "message":
            return f"recv(tag={channel[position + 1]})"
        if part == "exchange":
            return f"exchange(tag={channel[position + 1]})"
        if part == "window":
            name, *what = channel[position + 1 :]
            return f"{what[0] if what else 'an operation'} of window {name!r}"
    names = [part for part in channel if isinstance(part, str) and part != "world"]
    return names[-1] if names else "a message"


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        # A greenlet's stack ends with its function, which may name the frame that waits for it.
        continues = "__continues__" in frame.f_code.co_varnames
        frame = frame.f_locals["__continues__"] if continues else frame.f_back


def source_line(frame: FrameType | None, backend: Path) -> str:
    """Return file, line, function and text of the innermost frame outside dectool.

    Args:
        frame: Innermost frame of the rank.
        backend: Directory of the backend, whose frames are skipped like the communicator's.
    """
    last = None
    for last in _frames(frame):
        if "__waits_at__" in last.f_code.co_varnames:  # dectool waits, at no line of the program
            return str(last.f_locals["__waits_at__"])
        name = last.f_code.co_filename
        within = Path(name).resolve().parents
        # PyTorch's frames lie between a script and the hooks that communicate.
        between = name == _MANAGERS or str(last.f_globals.get("__name__")).startswith("torch.")
        if not between and not any(inside in within for inside in (*_OWN, backend)):
            break
    if last is None:
        return "an unknown line"
    name, number = last.f_code.co_filename, last.f_lineno
    text = linecache.getline(name, number, last.f_globals).strip()
    shown = f": {text}" if text else ""
    return f"{name}:{number} in {last.f_code.co_name}{shown}"


def left_by_exit(where: str, error: SystemExit) -> BackendError:
    """Return the error raised instead of a rank's ``sys.exit``, which would end the caller.

    Args:
        where: The rank, such as "rank 1 of 4".
        error: The exception of ``sys.exit``.
    """
    return BackendError(f"{where} called sys.exit({error.code!r}); return from the program instead")
