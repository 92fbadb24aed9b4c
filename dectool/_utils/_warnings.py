"""Warnings at the user's line, and those that must reach the user before a long run starts."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import final

from dectool._utils._origin import is_dectool
from dectool.errors import AdviceWarning

adviser: ContextVar[Callable[[str], None] | None] = ContextVar("adviser", default=None)
"""Takes the advice of runs whose other warnings are collected until they end."""


@final
class Advice(str):
    """The text of an :class:`AdviceWarning`, among messages that are collected for later."""

    __slots__ = ()


def get_category(text: str) -> type[RuntimeWarning]:
    """Return the class of a message's warning."""
    return AdviceWarning if isinstance(text, Advice) else RuntimeWarning


def warn(text: str, *, always: bool = False) -> None:
    """Issue a ``RuntimeWarning``, or :class:`Advice`, at the innermost line outside dectool.

    Python shows a text once for each line; with ``always``, it is shown at every call.
    """
    frame = sys._getframe()
    while frame.f_back is not None:
        module = frame.f_globals.get("__name__", "")
        if not (is_dectool(module) or module in ("contextlib", "functools")):
            break
        frame = frame.f_back
    names = frame.f_globals
    registry = None if always else names.setdefault("__warningregistry__", {})
    place = frame.f_code.co_filename, frame.f_lineno, names.get("__name__", "<string>")
    warnings.warn_explicit(str(text), get_category(text), *place, registry)


def advise(text: str) -> None:
    """Give advice now, also in a run whose other warnings are collected."""
    (adviser.get() or warn)(Advice(text))


@contextmanager
def advise_once() -> Iterator[None]:
    """Show only the first advice in the block, with the present filters and handler."""
    filters, handler, outer = warnings.filters[:], warnings.showwarning, adviser.get()
    shown: list[str] = []

    def show(text: str) -> None:
        shown.append(text)
        if len(shown) > 1:
            return
        if outer is not None:
            outer(text)
        else:
            with warnings.catch_warnings():
                warnings.filters, warnings.showwarning = filters, handler
                warn(text)

    with adviser.set(show):
        yield
