"""Errors and warnings on the terminal: one paragraph each, with a traceback on request."""

from __future__ import annotations

import functools
import os
import sys
import traceback
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import typer

from dectool._display._tracebacks import LIBRARIES
from dectool.errors import AdviceWarning, DectoolError

FAILED = 1
"""Exit status of a runtime failure: an exception in a program, divergence, a broken install."""

REFUSED = 2
"""Exit status of a usage error: invalid arguments or files, API misuse, a missing package."""

RETRY = 75
"""Exit status of a site whose command may succeed later; ``EX_TEMPFAIL`` of ``sysexits.h``."""

_NOT_USERS = (
    *LIBRARIES,
    *(os.path.realpath(Path(__file__).parents[1] / one) for one in ("", "sim", "backends")),
)

shows_tracebacks = False
"""Whether ``--debug`` was given before the command."""


def report_errors(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap a command so that it prints each error and warning as one paragraph.

    If the command's ``debug`` argument is true, errors are printed with their traceback.
    """

    @functools.wraps(command)
    def wrapped(*args: Any, **kwargs: Any) -> None:
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("always", category=RuntimeWarning)
                warnings.showwarning = functools.partial(_show_warning, set())
                command(*args, **kwargs)
        except typer.Exit:
            raise
        except Exception as error:
            print_error(error, debug=kwargs.get("debug", False))
            expected = isinstance(error, DectoolError | OSError)
            raise typer.Exit(REFUSED if expected else FAILED) from None

    return wrapped


def print_error(error: Exception, *, debug: bool) -> None:
    """Print an error as one paragraph, or with its traceback if any ``--debug`` asks for that."""
    if debug or shows_tracebacks:
        traceback.print_exception(error, file=sys.stderr)
    else:
        print_message("Error", describe(error))


def describe(error: Exception) -> str:
    """Return the message of an exception, followed by its notes.

    Example:
        >>> describe(FileNotFoundError(2, "No such file or directory", "data.csv"))
        'data.csv: No such file or directory'
    """
    if isinstance(error, DectoolError):
        text = str(error)
    elif isinstance(error, OSError) and error.filename is not None:
        text = f"{error.filename}: {error.strerror}"
    else:
        text = f"{type(error).__name__}: {error}"
    notes = getattr(error, "__notes__", [])
    return f"{text} ({'; '.join(notes)})" if notes else text


def print_message(kind: str, text: str, style: str = "bold red") -> None:
    """Write one paragraph to standard error, wrapped by the terminal."""
    from rich.console import Console
    from rich.text import Text

    paragraph = Text.assemble((f"{kind}: ", style), text)
    Console(stderr=True).print(paragraph, soft_wrap=True)


def _show_warning(
    shown_advice: set[str],
    message: Warning | str,
    category: Any = None,
    filename: str = "",
    lineno: int = 0,
    *more: Any,
    **named: Any,
) -> None:
    if category is AdviceWarning:
        if str(message) in shown_advice:
            return
        shown_advice.add(str(message))
    if filename.endswith(".py") and not os.path.realpath(filename).startswith(_NOT_USERS):
        message = f"{message} ({os.path.basename(filename)}, line {lineno})"
    print_message("Warning", str(message), "bold yellow")
