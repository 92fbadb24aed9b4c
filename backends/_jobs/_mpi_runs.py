"""Lets a study see that the code it calls starts a run on MPI, before MPI is initialized."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar

from dectool.communicator import Settings

_watchers: ContextVar[tuple[Callable[[Settings], None], ...]] = ContextVar("watchers", default=())


def watch_runs(watcher: Callable[[Settings], None]) -> AbstractContextManager[object]:
    """Call a function with the settings of each MPI run without hosts that starts in the block."""
    return _watchers.set((watcher, *_watchers.get()))


def report_run(settings: Settings) -> None:
    """Call the watchers; an exception of theirs prevents the run."""
    for watcher in _watchers.get():
        watcher(settings)
