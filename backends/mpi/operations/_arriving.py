"""A neighbor average that is summed while its packets arrive, since the link would idle after."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any, final

import numpy as np

from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._receipts import BackgroundTask, MPIReceipt
from dectool.communicator import Message, NeighborPlan
from dectool.communicator.arrays._packing import Layout, average
from dectool.kernels._room import empty_message

STEP = 1 << 18
"""Bytes that are summed at a time."""


@final
class ArrivingAverage(MPIReceipt):
    """The weighted sum of one flat array and those of the in-neighbors.

    Its content is the sum, or ``None`` if that was not formed, as for a message unlike ``mine``.

    Args:
        engine: The engine of this rank.
        mine: This rank's message.
        layout: Its layout.
        receipts: Those of the sources' messages, in ascending order of ranks.
        plan: Sources and weights.
    """

    def __init__(
        self,
        engine: MPIEngine,
        mine: Message,
        layout: Layout,
        receipts: Sequence[MPIReceipt],
        plan: NeighborPlan,
    ) -> None:
        super().__init__(-1, (), BackgroundTask(receipts), engine)
        self._engine = engine
        self._receipts = receipts
        self._plan = plan
        self._layout = layout
        self._sequence = mine.sequence
        own: Any = mine.buffers[0]
        self._own = own
        self._result = empty_message(own.shape, own.dtype)
        self._summed = 0
        self._thread = threading.get_ident()
        self.content = None

    @property
    def complete(self) -> bool:
        """Whether all messages have arrived; asking sums what all sources have sent so far."""
        is_complete = all(receipt.complete for receipt in self._receipts)
        # The program's thread also asks for what a background operation waits for.
        if self.content is None and self._thread == threading.get_ident():
            self._sum_arrived()
        return is_complete

    def _sum_arrived(self) -> None:
        own = self._own
        terms = list[Any]()
        until = self._own.size
        for receipt in self._receipts:
            message, missing = self._engine.peek(receipt)
            if message is None or not self._is_alike(message):
                return
            terms.append(message.buffers[0])
            until = min(until, own.size - missing // own.itemsize)
        if self._plan.place is not None:
            terms.insert(self._plan.place, own)
        step = STEP // own.itemsize
        while (stop := min(self._summed + step, own.size)) <= until and self._summed < stop:
            part = slice(self._summed, stop)
            self._result[part] = average(
                self._plan.weights, [term[part] for term in terms], self._layout.dtypes[0]
            )
            self._summed = stop
        if self._summed == own.size:
            self.content = self._result

    def _is_alike(self, message: Message) -> bool:
        return (
            message.sequence == self._sequence
            and message.layout is not None
            and message.layout.signature == self._layout.signature
            and isinstance(message.buffers[0], np.ndarray)
        )
