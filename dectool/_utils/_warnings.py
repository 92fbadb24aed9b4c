"""Warnings that must reach the user before a long run starts, also from inside a study."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

adviser: ContextVar[Callable[[str], None] | None] = ContextVar("adviser", default=None)
"""Takes the advice of runs whose other warnings are collected until they end."""


def advise(text: str, stacklevel: int = 1) -> None:
    """Show a ``RuntimeWarning`` now; ``stacklevel`` is the one that the caller would use."""
    if (show := adviser.get()) is not None:
        show(text)
    else:
        warnings.warn(text, RuntimeWarning, stacklevel=stacklevel + 1)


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
                warnings.warn(text, RuntimeWarning, stacklevel=2)

    token = adviser.set(show)
    try:
        yield
    finally:
        adviser.reset(token)
