"""The clock of one process of an MPI job."""

from __future__ import annotations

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

    def _exclude_time(self, seconds: float) -> None:
        self.start += seconds
