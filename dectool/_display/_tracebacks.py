"""The lines of the user in a traceback, and the note on which rank has raised an error."""

from __future__ import annotations

import linecache
import os
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Sequence
from types import TracebackType
from typing import Any, NamedTuple

from dectool.errors import DectoolError

_MOST = 6
"""Calls that are shown; with the line of a call, its caller and the message they fill a screen."""
_WIDTH = 200
_OWN = ("dectool", "simpy", "contextlib")
"""Packages whose functions lie between a run and its program."""
_RELAY = ("dectool._training.processes._remote_calls", "follow")
"""The module and the function that raise the error of a script's process again."""
_SHELL = ("IPython", "ipykernel")
LIBRARIES = (
    *{os.path.join(sysconfig.get_path(name), "") for name in ("stdlib", "purelib", "platlib")},
    "<frozen ",
    "<__array_function__",
)
"""How names of files begin whose code the user did not write."""
_MARK = "_dectool_raised"


class SourceLine(NamedTuple):
    """A line of code that a call has reached."""

    file: str
    number: int
    function: str
    text: str


class Raised(NamedTuple):
    """Where an error comes from.

    Attributes:
        where: The rank, as in "rank 2 of 4".
        note: The note of the error that says so.
        lines: Lines of the program, outermost first, if the rank is another process.
        text: The whole traceback there.
    """

    where: str
    note: str
    lines: Sequence[SourceLine] = ()
    text: str = ""


def mark(
    error: BaseException, where: str, lines: Sequence[SourceLine] = (), text: str = ""
) -> None:
    """Note on an error which rank raised it.

    Args:
        error: The error.
        where: The rank, as in "rank 2 of 4".
        lines: Lines of the program, outermost first, if the rank is another process.
        text: The whole traceback there.
    """
    note = f"raised by {where}" + (f":\n{as_text(lines)}" if lines else "")
    error.add_note(note)
    vars(error)[_MARK] = Raised(where, note, lines, text)


def as_text(lines: Iterable[SourceLine]) -> str:
    """Return lines of code as Python writes them in a traceback.

    Example:
        >>> print(as_text([SourceLine("a.py", 3, "f", "return 1 / 0")]))
          File "a.py", line 3, in f
            return 1 / 0
    """
    shown = (
        f'  File "{line.file}", line {line.number}, in {line.function}'
        + (f"\n    {line.text}" if line.text else "")
        for line in lines
    )
    return "\n".join(shown)


def lines_of(error: BaseException) -> list[SourceLine]:
    """Return the lines of the user that an error has passed in this process, outermost first."""
    return [_line(place) for place in select_frames(error)]


def shell() -> Any:
    """Return the running IPython shell, if any, without importing IPython."""
    found = sys.modules.get("IPython")
    return None if found is None else found.get_ipython()


def find_origin(error: BaseException) -> Raised | None:
    """Return where an error comes from, if that was noted."""
    return vars(error).get(_MARK)


def chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that Python prints with it, the latest first."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def select_frames(error: BaseException) -> list[TracebackType]:
    """Return the places of an error's traceback to show, outermost first.

    These are the user's, and what they call of other libraries. If dectool fails otherwise than by
    an error of its own or an interrupt, the place where it does is among them.
    """
    kept: list[TracebackType] = []
    own: TracebackType | None = None
    place = error.__traceback__
    while place is not None:
        package = _package(place)
        if package in _OWN:
            own = place
        elif package not in _SHELL and (own is None or not _of_library(place)):
            own = None
            kept.append(place)
        place = place.tb_next
    origin = find_origin(error)
    elsewhere = origin is not None and origin.lines
    is_expected = isinstance(error, DectoolError | KeyboardInterrupt)
    if own is not None and not (elsewhere or _is_relay(own) or is_expected):
        kept.append(own)
    if len(kept) > _MOST:
        kept = [*(place for place in kept[:-1] if not _of_library(place)), kept[-1]]
    return kept if len(kept) <= _MOST else kept[:2] + kept[2 - _MOST :]


def _package(place: TracebackType) -> str:
    """Return the package of a place; programs that dectool has for tests count as a user's."""
    name = str(place.tb_frame.f_globals.get("__name__", ""))
    return name if name.startswith("dectool.testing") else name.partition(".")[0]


def _is_relay(place: TracebackType) -> bool:
    return (place.tb_frame.f_globals.get("__name__"), place.tb_frame.f_code.co_name) == _RELAY


def _of_library(place: TracebackType) -> bool:
    return place.tb_frame.f_code.co_filename.startswith(LIBRARIES)


def _line(place: TracebackType) -> SourceLine:
    code = place.tb_frame.f_code
    text = linecache.getline(code.co_filename, place.tb_lineno, place.tb_frame.f_globals)
    return SourceLine(code.co_filename, place.tb_lineno, code.co_name, text.strip()[:_WIDTH])
