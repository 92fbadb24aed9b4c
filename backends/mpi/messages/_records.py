"""Recording the values that a program passes to the run's observer."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from dectool.backends._jobs._records import StepRecord, observation
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._objects import post_object, receive_objects
from dectool.communicator import Observer, StopRun

_CHANNEL = ("record",)


class StepRecorder:
    """Buffers records until the run ends; if it may stop early, rank 0 gathers each immediately.

    Args:
        engine: Sends the records, which do not count as messages.
        observer: Receives the records; ``None`` if nothing is recorded.
        reached: Called on rank 0 with each recorded step.
    """

    def __init__(
        self, engine: MPIEngine, observer: Observer | None, reached: Callable[[int], None]
    ) -> None:
        """Collect the values that a rank records at its steps, for the run's observer."""
        self._engine = engine
        self._observer = observer  # `None` if nothing is recorded
        self._reached = reached  # called on rank 0 with each recorded step, to show progress
        self.kept: list[StepRecord] = []  # records that the observer gets only after the run

    def take(self, step: int, value: Any, now: float, forget: Callable[[float], None]) -> None:
        """Record a value.

        A live observer may stop the run, so it gets the values of all ranks now, which is
        collective. For any other, the record is kept until the run ends.

        Args:
            step: The step.
            value: This rank's value.
            now: Time since the start of the run [s].
            forget: Called with the seconds that recording took, to exclude them from the run's
                time.

        Raises:
            StopRun: The observer ends the run.
        """
        if self._observer is None:
            return
        before = time.perf_counter()
        if self._engine.comm.rank == 0:
            self._reached(step)
        record = StepRecord(step, value, now, *self._engine.sent)
        if not self._observer.live:
            self.kept.append(record)
            return
        stops = self._gather(self._observer, record)
        forget(time.perf_counter() - before)
        if stops:
            raise StopRun

    def _gather(self, observer: Observer, record: StepRecord) -> bool:
        """Pass the records of all ranks to the observer on rank 0; return whether the run stops."""
        engine = self._engine
        size = self._engine.comm.size
        if engine.comm.rank:
            post_object(engine, record, 0, _CHANNEL)
            return bool(receive_objects(engine, [0], _CHANNEL)[0])
        records = [record, *receive_objects(engine, range(1, size), _CHANNEL)]
        stops = observer.collect(observation(records))
        for rank in range(1, size):
            post_object(engine, stops, rank, _CHANNEL)
        return stops
