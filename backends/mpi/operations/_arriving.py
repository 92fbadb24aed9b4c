"""Neighbor averages between nodes, summed while the data are still arriving."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, final

import numpy as np

from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._receipts import BackgroundTask, MPIReceipt
from dectool.communicator import Message, NeighborPlan
from dectool.kernels import weighted_sum
from dectool.kernels._room import empty_message

SMALLEST = 1 << 19
"""Minimum size of a buffer that is summed while it arrives [byte]."""

STEP = 1 << 18
"""Bytes that are summed at a time."""


def so_far(
    engine: MPIEngine, receipt: MPIReceipt, itemsize: int
) -> tuple[Message, int | None] | None:
    """Return the part of a single-buffer message that has arrived so far.

    Returns:
        The message and the number of elements received (``None`` if all), or ``None`` if it has not
        started to arrive.
    """
    if receipt.complete:
        return receipt.content, None
    incoming = engine.arriving(receipt)
    return None if incoming is None else (incoming.message, incoming.bytes // itemsize)


@final
class ArrivingAverage(MPIReceipt):
    """The weighted average of one buffer with those of the in-neighbors.

    Args:
        engine: The engine of this rank.
        mine: This rank's message, of one buffer.
        receipts: Receipts for the messages of the sources, in ascending order.
        plan: Sources and weights.
        dtype: The logical dtype.
    """

    def __init__(
        self,
        engine: MPIEngine,
        mine: Message,
        receipts: Sequence[MPIReceipt],
        plan: NeighborPlan,
        dtype: str,
    ) -> None:
        super().__init__(receipts[0].source, receipts[0].channel, BackgroundTask(receipts), engine)
        self._engine = engine
        self._mine = mine
        own: Any = mine.buffers[0]
        self._own = own
        self._receipts = receipts
        self._plan = plan
        self._dtype = dtype
        self.agree = True
        self.result: Any = empty_message(own.shape, own.dtype)
        self._summed = 0

    @property
    def complete(self) -> bool:
        """Whether all data have arrived; as a side effect, sums what all sources have sent."""
        if self._summed == self._own.size:
            return all(receipt.complete for receipt in self._receipts)
        ready = self._own.size
        sources: list[Any] = []
        for receipt in self._receipts:
            begun = so_far(self._engine, receipt, self._own.itemsize)
            if begun is None:
                return False
            message, there = begun
            self.agree = self.agree and self._agrees(message)
            sources += message.buffers[:1]
            ready = ready if there is None else min(ready, there)
        complete = all(receipt.complete for receipt in self._receipts)
        enough = STEP // self._own.itemsize
        if self.agree and (complete or ready - self._summed >= enough):
            self._sum(sources, self._own.size if complete else ready)
        return complete

    def _agrees(self, message: Message) -> bool:
        layout, mine = message.layout, self._mine.layout
        return (
            message.sequence == self._mine.sequence
            and layout is not None
            and mine is not None
            and layout.signature == mine.signature
            and isinstance(message.buffers[0], np.ndarray)
        )

    def _sum(self, sources: list[Any], until: int) -> None:
        if self._plan.place is not None:
            sources.insert(self._plan.place, self._own)
        step = STEP // self._own.itemsize  # larger temporaries would need fresh pages
        for start in range(self._summed, until, step):
            part = slice(start, min(start + step, until))
            terms = [source[part] for source in sources]
            self.result[part] = weighted_sum(self._plan.weights, terms, self._dtype)
        self._summed = until
