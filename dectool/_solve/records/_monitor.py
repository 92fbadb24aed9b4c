"""Shows the records of a run to its caller while it goes on: to ``on_record``, and in the bar.

The recorder has a :class:`RecordFeed`, and the caller a :class:`Monitor`. They are in different
processes if dectool has launched MPI; the backend then relays the calls of the monitor.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any, final

import numpy as np

from dectool._display._live_curve import LiveCurve
from dectool._history_columns import main_column
from dectool._solve._rng_positions import SideStreams
from dectool._solve.records._records import Records
from dectool.history import History

Record = dict[str, Any]
Numbered = list[tuple[int, Record]]
"""Records, each with its position among those that this call has made."""

_PERIOD = 0.1
"""Least time between two records for the bar, and between two messages to another process [s]."""


@final
class RecordFeed:
    """Selects the records that the monitor gets: all of them, or only enough for a bar."""

    def __init__(self, *, takes_all: bool) -> None:
        self.takes_all = takes_all
        self._is_remote = False
        self._pending: Numbered = []
        self._count = 0
        self._sent_at = -math.inf

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_is_remote": True}

    def select(self, records: Records, *, is_urgent: bool) -> Numbered:
        """Note the latest record, and return those that are due."""
        now = time.monotonic()
        is_free = self.takes_all and not self._is_remote
        is_due = is_urgent or is_free or now >= self._sent_at + _PERIOD
        if (is_due or self.takes_all) and len(records.rows) > self._count:
            self._count = len(records.rows)
            self._pending.append((self._count - 1, records.complete_last()))
        if not is_due:
            return []
        self._sent_at = now
        due = self._pending
        self._pending = []
        return due


@final
class Monitor:
    """Receives the records in the caller's process, each once even if the run starts over.

    Args:
        on_record: The user's function, if any.
        streams: Keep its random numbers apart from those of the run.
        replaced: The built-in columns that the user's metrics replace.
        curve: The picture in a notebook, if any.

    Attributes:
        error: What ``on_record`` has raised.
    """

    def __init__(
        self,
        on_record: Callable[[Record], object] | None,
        streams: SideStreams,
        replaced: list[str],
        curve: LiveCurve | None,
    ) -> None:
        self._on_record = on_record
        self._streams = streams
        self._replaced = replaced
        self._curve = curve
        self._count = 0
        self._main = ""
        self._shown: Record = {}
        self.error: BaseException | None = None

    def receive(self, records: Numbered) -> bool:
        """Take some records; return whether the run is to end."""
        for position, record in records:
            if position < self._count or self.error is not None:
                continue
            self._count = position + 1
            self._show(record)
            if self._on_record is not None:
                try:
                    self._streams.call(partial(self._on_record, record))
                except BaseException as error:  # solve raises it once the ranks have ended
                    self.error = error
        return self.error is not None

    def finish(self, history: History, resume: History | None) -> None:
        """Take the records of a history that have not come yet."""
        first = 0 if resume is None else int(np.count_nonzero(history["step"] <= resume.step))
        rest = range(self._count, len(history) - first)
        for position in rest[-1:] if self._on_record is None else rest:
            self.receive([(position, history._record(first + position))])

    def get_status(self) -> str:
        """Return the latest main metric and accuracy as text."""
        return ", ".join(f"{name} {value:.4g}" for name, value in self._shown.items())

    def _show(self, record: Record) -> None:
        self._main = self._main or main_column(record, self._replaced)
        self._shown = {name: record[name] for name in (self._main, "accuracy") if name in record}
        if self._curve is not None:
            self._curve.add(record, self._main)
