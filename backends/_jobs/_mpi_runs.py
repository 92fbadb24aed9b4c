"""Lets a study see that the code it calls starts a run on MPI, before MPI is initialized."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from dectool.communicator import Settings

_watchers: ContextVar[tuple[Callable[[Settings], None], ...]] = ContextVar("watchers", default=())


@contextmanager
def watch_runs(watcher: Callable[[Settings], None]) -> Iterator[None]:
    """Call a function with the settings of each MPI run without hosts that starts in the block."""
    token = _watchers.set((watcher, *_watchers.get()))
    try:
        yield
    finally:
        _watchers.reset(token)


def report_run(settings: Settings) -> None:
    """Call the watchers; an exception of theirs prevents the run."""
    for watcher in _watchers.get():
        watcher(settings)
