"""The work that a rank's process has done, and that its simulated clock does not show yet."""

from __future__ import annotations

import functools
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import final

_now = time.perf_counter

_PASS = 1.5
"""Duration of a forward and backward pass, relative to that of the backward part."""

_FREE_POLLS = 100
"""Number of polls without work in between after which the program counts as waiting."""


@functools.cache
def _scheduler_statistics(pid: int) -> int | None:
    try:
        return os.open(f"/proc/{pid}/schedstat", os.O_RDONLY)
    except OSError:
        return None


def own_time() -> float:
    """Return wall-clock time [s], less the time that this process has waited for a free core."""
    file = _scheduler_statistics(os.getpid())
    if file is None:
        return _now()
    while True:  # a wait between the two readings would be counted
        before, now, after = os.pread(file, 64, 0), _now(), os.pread(file, 64, 0)
        if (waited := before.split()[1]) == after.split()[1]:
            return now - 1e-9 * int(waited)


@final
class Stopwatch:
    """Collects a script's work until the rank next communicates.

    A distributed optimizer lets a backward pass elapse in parts, to send gradients in between. So
    a pass is set aside until the optimizer takes it, or until the script could notice.

    Attributes:
        script: Whether the rank runs a script; else the stopwatch does nothing.
        measured: Whether work takes its measured time, and not that of the compute model.
        owed: Time to add to the clock [s]; negative if a pass was charged in advance.
        read: Returns the time by which work is measured [s]: the processor's, or that of operators.
        read_pace: Returns the random factor on the times of operators in this step.
    """

    def __init__(self) -> None:
        self.script = self.measured = False
        self.owed = 0.0
        self.read: Callable[[], float] = own_time
        self.read_pace: Callable[[], float] = lambda: 1.0
        self._since: float | None = None
        self._total = self._began = self._latest = 0.0
        self._due: deque[float] = deque()
        self._paid = 0
        self._ahead = False
        self._polls, self._polled_at, self._polling_since = 0, 0.0, 0.0

    def start(self, *, measured: bool) -> None:
        """Begin to time a script."""
        self.script, self.measured = True, measured
        self.resume()

    def switch_to(self, read: Callable[[], float]) -> None:
        """Measure by another time [s], while paused."""
        self.read = read
        # The host's time until here varies from run to run, and would change how later sums round.
        self.owed = 0.0
        self._total = 0.0

    @property
    def times_host(self) -> bool:
        """Whether the processor's time counts."""
        return self.measured and self.read is own_time

    def pause(self) -> None:
        """Stop measuring, while the simulator or another rank runs."""
        since, self._since = self._since, None
        if since is not None:
            seconds = max(0.0, self.read() - since)
            self.owed += seconds
            self._total += seconds

    def resume(self) -> None:
        """Continue to measure."""
        if self.measured and self._since is None:
            self._since = self.read()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let a block take no simulated time."""
        self.pause()
        measured, self.measured = self.measured, False
        try:
            yield
        finally:
            self.measured = measured
            self.resume()

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Keep the running task's work apart while the process waits, or runs its other tasks."""
        owed = self.owed
        total = self._total
        since = self._since
        left_at = 0.0 if since is None else self.read()
        self.owed = 0.0
        self._since = None
        try:
            yield
        finally:
            self.owed = owed
            self._total = total
            # Unlike a pause, this leaves the rounding of the sum as it is without the wait.
            self._since = None if since is None else since + (self.read() - left_at)

    def exclude(self, seconds: float) -> None:
        """Leave out a real time [s] for which the program was blocked; any thread may call it."""
        if self.times_host and (since := self._since) is not None:
            self._since = min(since + seconds, self.read())

    def peek(self) -> float:
        """Return the time owed until now [s]; any thread may call it."""
        owed, since = self.owed, self._since
        return max(0.0, owed if since is None else owed + self.read() - since)

    def collect(self) -> float:
        """Pause, and return the time owed [s], which the caller adds to the clock."""
        self.pause()
        seconds = max(0.0, self.owed)
        self.owed -= seconds
        return seconds

    def poll(self, now: float, *, idle: float = 0.0) -> None:
        """Note a poll; in a loop, each takes 2% of the time that the loop has lasted.

        Args:
            now: The simulated time [s].
            idle: The most work [s] between two polls of a loop that only waits.
        """
        if self.script:
            if now > self._polled_at + idle + 1e-9:
                self._polls, self._polling_since = 0, now
            self._polls += 1
            waits = self._polls > _FREE_POLLS
            seconds = min(max(1e-6, (now - self._polling_since) / 50), 1.0) if waits else 0.0
            self.owed += seconds
            self._polled_at = now + seconds

    # -- backward passes ---------------------------------------------------------------------------

    def begin_pass(self) -> None:
        """Note the start of a backward pass."""
        self.pause()
        self._began = self._total
        self.resume()

    def end_pass(self) -> None:
        """Set the time of that pass, with its forward part, aside for :meth:`take`."""
        self.pause()
        self._latest = _PASS * (self._total - self._began)
        if not self._ahead:
            self._due.append(seconds := max(0.0, min(self.owed, self._latest)))
            self.owed -= seconds
        self._ahead = False
        self.resume()

    def take(self, draw: Callable[[], float]) -> float:
        """Return the duration of a computation [s], which the caller lets elapse.

        Args:
            draw: Returns a duration of the compute model.
        """
        if self._paid:
            self._paid -= 1
            return 0.0
        if self._due:
            seconds = self._due.popleft()
        else:  # the pass has only begun, and will take about as long as the previous one
            self._ahead, seconds = self.script, self._latest
            self.owed -= seconds
        return seconds if self.measured else draw()

    def settle(self, draw: Callable[[], float]) -> None:
        """Owe the passes that were set aside; :meth:`take` then returns zero for each."""
        while self._due:
            seconds = self._due[0] if self.measured else draw()
            self._due.popleft()
            self.owed += seconds
            self._paid += 1

    def end_step(self, draw: Callable[[], float]) -> None:
        """Owe the passes that no optimizer has taken in a step."""
        self.settle(draw)
        self._paid = 0
