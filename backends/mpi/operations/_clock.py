"""The clock of one process of an MPI job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, final

from dectool.backends._jobs._records import WallClock
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._records import StepRecorder
from dectool.communicator import Settings


@final
class MPIClock(WallClock):
    """Wall-clock time.

    Args:
        engine: The engine of this rank.
        settings: The settings of the run.
        records: Records observed values.
    """

    def __init__(self, engine: MPIEngine, settings: Settings, records: StepRecorder) -> None:
        super().__init__(settings, engine.comm.rank)
        self._engine = engine
        self._records = records

    def elapse(self, seconds: float) -> None:
        """Sleep, and receive messages meanwhile."""
        self._engine.sleep(seconds)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent."""
        return self._engine.sent[1]

    def observe(self, step: int, value: Any) -> None:
        """Pass ``value`` to the run's observer; the time this takes is subtracted."""
        self._records.take(step, value, self.now(), self._exclude_time)

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Leave the messages of a block out of the run's counts."""
        messages = self._engine.messages
        nbytes = self._engine.bytes
        yield
        self._engine.messages = messages
        self._engine.bytes = nbytes

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave the duration of a block out of the run's time."""
        before = self.now()
        yield
        self._exclude_time(self.now() - before)

    def _exclude_time(self, seconds: float) -> None:
        self.start += seconds
