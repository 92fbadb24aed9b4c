"""Errors of programs as IPython and notebooks show them."""

from __future__ import annotations

import os
import re
import traceback

from dectool._display._tracebacks import LIBRARIES, SourceLine, chain, find_origin, lines_of, shell

_SCREEN = 25
_PLACE = re.compile(r"(\S+\.py):(\d+)")
"""File and line in a message."""


class Rendering:
    """What IPython calls, as ``error._render_traceback_()``, for the lines to show.

    The line that failed comes first, as a notebook is read from the top. The next time, by ``%tb``,
    all lines are shown, dectool's too.
    """

    def __init__(self, error: BaseException) -> None:
        self._error = error
        self._shown = False

    def __call__(self) -> list[str]:
        error, origin = self._error, find_origin(self._error)
        if self._shown:
            return str(vars(error)["full_traceback"]).splitlines()
        self._shown = True
        lines = lines_of(error)
        if origin is not None:
            lines += origin.lines
        lines.reverse()
        if isinstance(error, KeyboardInterrupt):  # nothing has failed in a library
            lines = [line for line in lines if not _foreign(line)]
        # What a library did with it comes after the line of the user.
        first = next((i for i, line in enumerate(lines) if not _foreign(line)), 0)
        order = [lines[first], *lines[:first], *lines[first + 1 :]] if lines else []
        shown = []
        for number, line in enumerate(order):
            link = "" if not number else "which failed in " if number <= first else "called from "
            rank = f", on {origin.where}" if origin is not None and not number else ""
            shown += [f"{link}{_place(line)}{rank}", f"    {line.text}"]
        for earlier in list(chain(error))[1:3]:
            where = [f", {_place(line)}" for line in lines_of(earlier)[-1:]]
            shown.append(f"after {_message(earlier)[0]}{''.join(where)}")
        message = _message(error)
        room = max(_SCREEN - len(shown) - 3, 5)
        if len(message) > room:
            message = [*message[: room - 1], f"... ({len(message) - room + 1} more lines)"]
        name, colon, rest = message[0].partition(":")
        message[0] = f"{_colorize(name.rpartition('.')[2], 31)}{colon}{rest}"
        return [
            *shown,
            "",
            *message,
            "",
            "%tb shows the full traceback, including dectool's frames",
        ]


def _foreign(line: SourceLine) -> bool:
    package = os.path.dirname(os.path.dirname(__file__))
    return line.file.startswith((*LIBRARIES, os.path.join(package, "")))


def _place(line: SourceLine) -> str:
    """Return file or cell, line number and function of a line, as IPython names them."""
    function = "" if line.function == "<module>" else f", in {line.function}"
    return f"{_colorize(f'{_file(line.file)}, line {line.number}', 32)}{function}"


def _file(name: str) -> str:
    """Return the name of a file, or the cell that IPython compiled under this name."""
    return " ".join(shell().compile.format_code_name(name) or [name])


def _message(error: BaseException) -> list[str]:
    """Return the lines that Python ends a traceback with, without the note about the rank."""
    text = "".join(traceback.format_exception_only(error))
    origin = find_origin(error)
    if origin is not None:
        text = text.replace(f"{origin.note}\n", "")
    return _PLACE.sub(lambda found: f"{_file(found[1])}:{found[2]}", text).splitlines()


def _colorize(text: str, color: int) -> str:
    plain = str(getattr(shell(), "colors", "nocolor")).lower() == "nocolor"
    return text if plain else f"\x1b[{color}m{text}\x1b[0m"
