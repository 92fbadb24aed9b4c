"""The one device of a rank, on which its computation, compression and sums take turns.

Compression and sums queue in the order of their start, and interrupt a computation, which ends that
much later. This keeps a rank with many buckets in flight from compressing them all at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, final

from dectool.communicator import Channel
from dectool.sim._mailbox import MISSING, Receipt

if TYPE_CHECKING:
    from dectool.sim._engine import Engine
    from dectool.sim._task import Task
    from dectool.sim.gpu import GPU


@final
class SimDevice:
    """The device of one rank.

    Args:
        engine: Engine of the run.
        gpu: The rank's GPU, if the compute model has one.
    """

    def __init__(self, engine: Engine, gpu: GPU | None) -> None:
        self._engine = engine
        self.gpu = gpu
        self.shared_launches = 0  # of the next kernels, those that need no launch of their own
        self._interference = getattr(engine.network, "interference", 0.0)
        if gpu is not None:
            self._interference = self._interference or gpu.interference
        self._free = 0.0
        self._used = 0.0
        self._in_flight: list[Receipt] = []
        self._last: dict[Channel, Receipt] = {}

    def use(self, task: Task, seconds: float, kind: str) -> None:
        """Compress or sum, after what is queued already."""
        self._take_turn(task)
        self._free = task.clock + seconds
        self._used += seconds
        self._engine.elapse(task, seconds, kind)

    def compute(self, task: Task, seconds: float) -> None:
        """Compute for the program, and for as much longer as its other tasks take the device."""
        engine = self._engine
        if task.name or (task.state.tasks == 1 and not self._in_flight):
            engine.elapse(task, seconds, "compute")
            return
        self._take_turn(task)
        start, used = task.clock, self._used
        engine.elapse(task, seconds, "compute")
        engine.catch_up(task)
        if self._in_flight:
            ends = (task.clock if r.content is MISSING else r.arrival for r in self._in_flight)
            overlap = max(0.0, min(max(ends), task.clock) - start)
            self._prune(task)
            used -= self._interference * overlap
        while self._used > used:
            delay, used = self._used - used, self._used
            task.clock += delay
            engine.catch_up(task)

    def is_free(self, task: Task) -> bool:
        """Return whether a computation of the program would take exactly its own time."""
        now = task.clock
        busy = (r.content is MISSING or r.arrival > now for r in self._in_flight)
        return task.state.tasks == 1 and self._free <= now and not any(busy)

    def _take_turn(self, task: Task) -> None:
        if task.state.tasks > 1:
            self._engine.catch_up(task)
        task.clock = max(task.clock, self._free)

    def watch(self, task: Task, receipts: Iterable[Any]) -> None:
        """Note communication that the program may overlap with."""
        if self._interference and not task.name:
            if len(self._in_flight) > 64:
                self._prune(task)
            self._in_flight += receipts

    def _prune(self, task: Task) -> None:
        now = task.clock
        self._in_flight = [r for r in self._in_flight if r.content is MISSING or r.arrival > now]

    def in_order(
        self, group: Channel, overhead: float, work: Callable[[Task], Any]
    ) -> Callable[[Task], Any]:
        """Return a collective that starts ``overhead`` seconds after the group's last has ended."""
        engine, before = self._engine, self._last.get(group)
        done = self._last[group] = Receipt((0, 0, group), 0.0)

        def run(task: Task) -> Any:
            try:
                if before is not None:
                    before.key = (task.state.rank, task.state.rank, ("the previous collective",))
                    engine.wait(task, [before])
                task.clock += overhead
                return work(task)
            finally:
                if not engine.over and (done.waiter is None or not done.waiter.greenlet.dead):
                    engine.complete(done, None, task.clock)

        return run
