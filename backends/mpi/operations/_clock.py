"""The clock of one process of an MPI job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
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
        reached: Called on rank 0 with each recorded step.

    Attributes:
        records: Passes observed values to the run's observer.
    """

    def __init__(
        self, engine: MPIEngine, settings: Settings, reached: Callable[[int], None]
    ) -> None:
        super().__init__(settings, engine.comm.rank)
        self._engine = engine
        self.records = StepRecorder(engine, self, settings.observer, reached)

    def elapse(self, seconds: float) -> None:
        """Sleep, and receive messages meanwhile."""
        end = self.now() + seconds
        self._engine.sleep(seconds)
        # A pause for records may have interrupted the sleep, and does not count toward it.
        while self._paused_at is None and (left := end - self.now()) > 0.0:
            self._engine.sleep(left)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent."""
        return self._engine.sent[1]

    def _discount(self, nbytes: int) -> None:
        self._engine.messages -= 1
        self._engine.bytes -= nbytes

    def observe(self, step: int, value: Any) -> None:
        """Pass ``value`` to the run's observer; the time this takes is subtracted."""
        with self.paused():
            self.records.take(step, value)

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Leave the messages of a block out of the run's counts."""
        engine = self._engine
        messages, nbytes = engine.sent
        yield
        engine.messages -= engine.sent[0] - messages
        engine.bytes -= engine.sent[1] - nbytes
