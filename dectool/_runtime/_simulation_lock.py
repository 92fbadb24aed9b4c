"""Lets one thread at a time simulate, since a run changes what all threads share.

It seeds the global generators, makes the user's arrays read-only, and replaces the user's variables
while a step runs. The lock is re-entrant. Its holder may also start a run in another thread and
wait for that, so a thread borrows the lock from a holder that is itself waiting for a thread.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from dectool._utils._system import register_at_fork

_PATIENCE = 0.1
"""Time for which the holder must wait in one call before the lock is borrowed [s]."""
_WAITING = ("threading", "queue", "selectors", "joblib.parallel")
"""The modules in which a thread waits for another."""

_changed = threading.Condition()
_holders: list[int] = []
"""The thread of each block that has been entered; the last one has the lock."""

on_borrow: list[Callable[[], None]] = []
"""What a thread calls before it borrows the lock."""


@contextmanager
def one_thread() -> Iterator[None]:
    """Return a block that holds the lock; it can also decorate a function."""
    _acquire(1)
    try:
        yield
    finally:
        _release(1)


@contextmanager
def other_threads() -> Iterator[None]:
    """Return a block without the lock, for a wait on other processes or threads."""
    count = _release(_holders.count(threading.get_ident()))
    try:
        yield
    finally:
        _acquire(count)


def is_borrowed() -> bool:
    """Return whether the blocks of two threads overlap."""
    return len({*_holders}) > 1


def _acquire(count: int) -> None:
    own = threading.get_ident()
    with _changed:
        earlier = None
        while count and _holders and own not in _holders:
            frame = _find_wait(_holders[-1])
            if frame is not None and frame is earlier:
                for call in on_borrow:
                    call()
                break
            earlier = None if _changed.wait(_PATIENCE) else frame
        _holders.extend([own] * count)


def _release(count: int) -> int:
    own = threading.get_ident()
    with _changed:
        for _ in range(count):
            _holders.remove(own)
        if count and own not in _holders:
            _changed.notify_all()
    return count


def _find_wait(thread: int) -> Any:
    """Return the frame in which a thread waits for another, if it does."""
    frame = sys._current_frames().get(thread)
    return frame if frame is not None and frame.f_globals.get("__name__") in _WAITING else None


def _forget_other_threads() -> None:
    global _changed
    _changed = threading.Condition()
    _holders[:] = [thread for thread in _holders if thread == threading.get_ident()]


register_at_fork(after_in_child=_forget_other_threads)
