"""The progress of a study, with an estimate of the remaining time: a bar, or lines in a log."""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from textwrap import shorten
from typing import final

from dectool._display._progress import _in_notebook, progress_bar
from dectool.comparison._run import Run, label


@final
class StudyProgress:
    """Counts the runs of a study, which may be planned in several batches.

    Args:
        show: Whether to report; ``None``: on an interactive terminal and in a notebook.
        clock: Returns the time [s].
        name: The label of the bar.
    """

    def __init__(
        self, show: bool | None, clock: Callable[[], float] = time.monotonic, *, name: str
    ) -> None:
        self._name = name
        self._is_interactive = sys.stderr.isatty() or _in_notebook()
        self._show = self._is_interactive if show is None else show
        self._clock = clock
        self._stack = ExitStack()
        self._advance: Callable[..., None] | None = None
        self._expected = 0
        self._planned = 0
        self._done = 0
        self._unreported = 0  # stored runs, which share one line of a log
        self._starts = deque[float]()  # when each worker began its current run
        self._made = 0
        self._seconds = 0.0  # of all runs that were made

    @property
    def _total(self) -> int:
        return max(self._expected, self._planned)

    def close(self) -> None:
        """Remove the bar, or complete the log."""
        self._report_stored()
        self._stack.close()

    def expect(self, count: int) -> None:
        """Set the number of runs in all; those that have been planned count in any case."""
        self._expected = count
        self._draw()

    def say(self, text: str) -> None:
        """Print a line, above the bar if there is one."""
        if self._show:
            print(text, file=sys.stderr, flush=True)

    def plan(self, count: int, stored: int) -> None:
        """Add a batch of runs, some of which are stored."""
        self._planned = self._done + count
        if self._advance is None and self._is_interactive:
            bar = progress_bar(self._show, self._name, self._total, unit="runs")
            self._advance = self._stack.enter_context(bar)
        self.add_stored(stored)

    def add_stored(self, count: int) -> None:
        """Count runs that an earlier call or another process has made."""
        self._done += count
        self._unreported += count
        self._draw()

    def _report_stored(self) -> None:
        if self._advance is None and self._unreported:
            self.say(f"[{self._done}/{self._total}] {self._unreported} stored")
        self._unreported = 0

    def start(self, workers: int) -> None:
        """Note that runs start, a number of them at a time."""
        self._report_stored()
        self._starts = deque([self._clock()] * workers)

    def finish(self, run: Run, detail: str) -> None:
        """Report a run that has ended."""
        self._done += 1
        self._starts.append(self._clock())
        self._made += 1
        self._seconds += self._starts[-1] - self._starts.popleft()
        self._draw()
        if self._advance is None:
            name = ", ".join(filter(None, [label(run), detail]))
            status = "" if run.status == "completed" else f": {run.status}"
            error = f", {shorten(run.error, 80)}" if run.error else ""
            left = f" ({left})" if (left := self._estimate()) else ""
            self.say(f"[{self._done}/{self._total}] {name}{status}{error}{left}")

    def _draw(self) -> None:
        if self._advance is not None:
            self._advance(self._done, total=self._total, left=self._estimate())

    def _estimate(self) -> str:
        """Return the remaining time in words, from the runs that were not stored."""
        remaining = self._total - self._done
        if not (remaining and self._made):
            return ""
        mean = self._seconds / self._made
        seconds = mean * max(1.0, remaining / len(self._starts))
        if seconds < 90:
            return f"about {max(1, round(seconds))} s left"
        if seconds < 5400:
            return f"about {seconds / 60:.0f} min left"
        return f"about {seconds / 3600:.1f} h left"
