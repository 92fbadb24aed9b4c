"""Tracebacks of runs: the lines of the user, without those of dectool.

An error that leaves ``run``, ``solve`` or ``Cluster.run`` has passed a dozen functions of dectool,
and on real processes its lines are in another process. ``error.full_traceback`` has everything as
text. With the environment variable ``DECTOOL_TRACEBACK=full``, nothing is left out.

IPython shows every ``DectoolError`` in this way, also one that has left no run.
"""

from __future__ import annotations

import os
import platform
import traceback
from collections.abc import Sequence
from contextlib import AbstractContextManager
from types import TracebackType

from dectool._display._ipython_errors import Rendering
from dectool._display._tracebacks import (
    SourceLine,
    chain,
    find_origin,
    lines_of,
    mark,
    select_frames,
    shell,
)
from dectool.errors import DectoolError

_PASSED = "_dectool_passed"


class UsersTraceback(AbstractContextManager[object]):
    """Leaves dectool's own lines out of the traceback of an error that passes this context.

    Example:
        >>> with UsersTraceback():
        ...     raise KeyError("x")
        Traceback (most recent call last):
        KeyError: 'x'
    """

    def __exit__(
        self, kind: object, error: BaseException | None, place: TracebackType | None
    ) -> None:
        if not isinstance(error, Exception | KeyboardInterrupt) or _wants_all_frames():
            return
        origin = find_origin(error)
        text = "".join(traceback.format_exception(error))
        if origin is not None and origin.text:
            text += f"\nThe traceback of {origin.where}:\n{origin.text}"
        vars(error).setdefault("full_traceback", text)
        process, lines = vars(error).setdefault(_PASSED, (_process(), lines_of(error)))
        if process != _process():
            _bring(error, lines)
        for linked in chain(error):
            linked.__traceback__ = _link_frames(select_frames(linked))
        if shell() is not None:
            vars(error)["_render_traceback_"] = Rendering(error)


def _render_traceback(error: DectoolError) -> list[str]:
    """Return the lines that IPython shows. The error keeps its frames, for ``%debug``."""
    if _wants_all_frames() or shell() is None:
        return "".join(traceback.format_exception(error)).splitlines()
    vars(error).setdefault("full_traceback", "".join(traceback.format_exception(error)))
    rendering = Rendering(error)
    vars(error)["_render_traceback_"] = rendering  # which %tb calls again
    return rendering()


# Set here, because dectool.errors lies below all that a rendering needs.
DectoolError._render_traceback_ = _render_traceback  # type: ignore[attr-defined]


def _wants_all_frames() -> bool:
    return os.environ.get("DECTOOL_TRACEBACK") == "full"


def _process() -> tuple[str, int]:
    return platform.node(), os.getpid()


def _bring(error: BaseException, lines: Sequence[SourceLine]) -> None:
    """Note on an error the lines that it had passed in another process, which pickle has lost."""
    origin = find_origin(error)
    if origin is not None:
        error.__notes__.remove(origin.note)
    mark(error, "another process" if origin is None else origin.where, lines)
    if type(error.__cause__).__name__.endswith("RemoteTraceback"):
        error.__cause__ = None  # the same as text, with all of dectool's lines


def _link_frames(places: Sequence[TracebackType]) -> TracebackType | None:
    following = None
    for place in reversed(places):
        following = TracebackType(following, place.tb_frame, place.tb_lasti, place.tb_lineno)
    return following
