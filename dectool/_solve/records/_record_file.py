"""The ``checkpoint`` of a timed run, which keeps its records although it cannot be resumed."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from typing import final

from dectool.history import UNFINISHED, History

_INTERVAL = 1.0
"""Least wall-clock time between two writes [s]."""
_SHARE = 0.02
"""Largest share of the time that writing may take."""


@final
class RecordFile:
    """Decides when to write the records and x; ``every`` is 0 if the time decides."""

    def __init__(self, every: int, save: Callable[[History], None]) -> None:
        self._every = every
        self._save = save
        self._due_at = 0.0

    def write_if_due(self, record: int, create: Callable[[], History]) -> None:
        """Write the history up to the record with this index, unless a write was recent."""
        every = self._every
        began = time.monotonic()
        if record and (record % every == 0 if every else began >= self._due_at):
            self.write(create())
            self._due_at = began + max(_INTERVAL, (time.monotonic() - began) / _SHARE)

    def write(self, history: History) -> None:
        """Write a history without the rest of its state, which may hold any object."""
        brief = copy.copy(history)
        if history._has_state:
            brief.state = {"x": history.state["x"]}
        else:
            brief._drop_state(history.mean, None)
        brief.about = history.about | {"partial_state": True}
        brief.status = UNFINISHED if history.status == "interrupted" else history.status
        self._save(brief)
