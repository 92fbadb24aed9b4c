"""The clock of one process of an MPI job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, final

from dectool._utils._scopes import set_attribute
from dectool.backends._jobs._exit_states import PeerFailed
from dectool.backends._jobs._records import Alarm, WallClock
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._records import StepRecorder
from dectool.communicator import Settings


@final
class MPIClock(WallClock):
    """Wall-clock time.

    Args:
        engine: The engine of this rank.
        settings: The settings of the run.
        reached: Called on rank 0 with each recorded step.

    Attributes:
        records: Passes observed values to the run's observer.
        interrupts: Whether the run has had an alarm, which ends ranks within their operations.
    """

    def __init__(
        self, engine: MPIEngine, settings: Settings, reached: Callable[[int], None]
    ) -> None:
        super().__init__(settings, engine.comm.rank)
        self._engine = engine
        self.records = StepRecorder(engine, self, settings.observer, reached)
        self.interrupts = False

    def elapse(self, seconds: float) -> None:
        """Sleep, and receive messages meanwhile."""
        end = self.now() + seconds
        self.ring()
        self._engine.sleep(seconds)
        # A pause for records may have interrupted the sleep, and does not count toward it.
        while self._paused_at is None and (left := end - self.now()) > 0.0:
            self._engine.sleep(left)

    @property
    def sent(self) -> tuple[int, int]:
        """Messages and payload bytes that this rank has sent."""
        return self._engine.sent

    @property
    def has_stopped(self) -> bool:
        """Whether the observer has ended the run."""
        return self.records.has_stopped

    @contextmanager
    def ringing(self, alarm: Alarm) -> Iterator[None]:
        """Ring whenever the engine polls during a block."""
        engine = self._engine
        self.interrupts = True
        engine.meanwhile.append(self._ring_in_poll)
        engine.before_count = alarm.hold_costs
        if engine.progress_thread is not None:
            engine.progress_thread.engine.before_count = alarm.hold_costs
        with set_attribute(self, "alarm", alarm):
            yield

    def ring(self) -> None:
        """Poll, if there is an alarm; that takes its records, and joins a pause."""
        if self.alarm is not None and self._may_ring():
            self._engine.ready(())
            if self._engine.failed:
                raise PeerFailed("")

    def _may_ring(self) -> bool:
        engine = self._engine
        if self._is_ringing or self._paused_at is not None or engine.in_background:
            return False
        return engine.windows is None or not engine.windows.awaits_cell

    def _ring_in_poll(self) -> tuple[()]:
        engine = self._engine
        if self.alarm is None or engine.failed or not self._may_ring():
            return ()
        with set_attribute(self, "_is_ringing", True):
            self._note_wait(tuple if engine.is_receiving else engine.missing or tuple)
            self.alarm.take_records()
            if self.alarm.is_over:
                self.records.finish()
            elif engine.missing is None:  # a pause would restart the timeout of a wait
                self.records.flush_if_due()
            self.records.stop_if_due()
        return ()

    def _discount(self, nbytes: int, messages: int = 1) -> None:
        self._engine.messages -= messages
        self._engine.bytes -= nbytes

    def observe(self, step: int, value: Any) -> None:
        """Pass ``value`` to the run's observer; the time this takes is subtracted."""
        with self.paused():
            self.records.take(step, value)

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Leave the messages of a block out of the run's counts."""
        messages, nbytes = self.sent
        yield
        self._discount(self.sent[1] - nbytes, self.sent[0] - messages)
