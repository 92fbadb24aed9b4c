"""How a real process that steps at its own pace takes the records of given times.

Its clock rings whenever it waits, polls or sleeps. A rank that computes takes its records late, so
it keeps the state of its last step, and sets its costs aside before they grow.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, cast, final

from dectool._device_arrays._placement import is_device_array, to_host
from dectool._solve.execution._handles import read_value
from dectool.algorithms import State

if TYPE_CHECKING:
    from dectool._solve.arguments._duration import Duration
    from dectool._solve.execution._reporter import Reporter
    from dectool.backends._jobs._records import WallClock
    from dectool.communicator import Window

_TOLERANCE = 0.02
"""Time within which two events in a window count as simultaneous [s]."""


class _Spent(NamedTuple):
    sent: tuple[int, int]
    gradients: int


@final
class TimedReporter:
    """Implements :class:`dectool.backends._jobs._records.Alarm` for a solve.

    Args:
        reporter: The rank's reporter.
        report: Passes on a state as the record with a number.
        duration: The times of the records.
        x0: The starting point, (dim,), which stands for the rank until its ``init`` returns.
    """

    def __init__(
        self, reporter: Reporter, report: Callable[[int, State], None], duration: Duration, x0: Any
    ) -> None:
        assert reporter.windows is not None
        self._reporter = reporter
        self._windows = reporter.windows
        self._clock = cast("WallClock", reporter.comm._clock)
        self._report = report
        self._duration = duration
        self._state = State(x=x0.copy())
        self._is_in_init = True
        self._models: list[Window] = []
        self._models_found_at = -1  # the record that was due then
        self._due = 0
        if reporter.comm.rejoining:
            while self._due < duration.records and self._is_past(self._due):
                self._due += 1
        self._spent: dict[int, _Spent] = {}
        self._counted = self._due  # the first record whose costs may still grow
        reporter.hold_counts(0)
        reporter.grad._counts.on_evaluations = lambda count: self._clock.ring()

    @property
    def is_over(self) -> bool:
        """Whether the rank has taken its last record."""
        return self._due > self._duration.records

    def hold_costs(self) -> None:
        """Set the costs aside for the records whose times have passed; any thread may call it."""
        while self._is_past(record := self._counted):
            self._spent.setdefault(
                record, _Spent(self._clock.sent, self._reporter.grad.evaluations)
            )
            self._counted = record + 1

    def get_sent(self, record: int) -> tuple[int, int]:
        """Return the messages and payload bytes that the rank had sent at the time of a record."""
        return self._spent[record].sent

    def take_records(self) -> None:
        """Report the records whose times have passed."""
        self.hold_costs()
        # Record 0 waits for a brief init, and all do if a metric needs the fields of the state.
        awaited = self._duration.records if self._reporter.program.reports_state else 1
        if self._is_in_init and self._counted <= awaited:
            return
        while self._due < self._counted:
            self._take(self._due)
            self._due += 1

    def publish(self, step: int, state: State) -> None:
        """Show the state after a number of steps from now on; it must not change afterwards."""
        x = self._reporter.read_iterate(state)
        models = self._find_models(step, x)
        if self._is_in_init:
            self._is_in_init = False
            has_taken_time = bool(self._clock.work) or self._is_past(1)
            self._state = State(**{**state, "x": self._state.x if has_taken_time else x})
        self._clock.ring()
        self._state = state
        self._models = models
        self._reporter.hold_counts(step)

    def _is_past(self, record: int) -> bool:
        duration = self._duration
        return record <= duration.records and duration.is_past(record, self._clock.now())

    def _find_models(self, step: int, x: Any) -> list[Window]:
        if not self._windows.list_open():
            return []
        if is_device_array(x):  # a comparison waits for the GPU, so there is one for each record
            self.hold_costs()
            if step > 1 and self._models_found_at == self._counted:
                return self._models
            self._models_found_at = self._counted
        # A neighbor may have added between the step's last read and this comparison.
        since = self._clock.now() - _TOLERANCE
        known = self._models if step > 1 else []
        raced = [window for window in known if window._open and window._store.own.time > since]
        return self._windows.find_models(to_host(x), raced)

    def _take(self, record: int) -> None:
        for window in self._models:
            if window._open and window._store.own.has_adds:
                x, added_at = read_value(window)
                if min(added_at, self._clock.now()) <= self._duration.time_of(record) + _TOLERANCE:
                    self._state = State(**{**self._state, "x": x})
        self._reporter.held |= {
            "gradients": self._spent[record].gradients,
            "is_at_time": True,
            "is_blank": self._is_in_init,
            "stall": self._clock.stall if record == self._duration.records else "",
        }
        self._report(record, self._state)
