"""A neighbor average that is summed while its packets arrive, since the link would idle after."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any, final

import numpy as np

from dectool._kernels._buffer_pool import empty_message
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._receipts import BackgroundTask, MPIReceipt
from dectool.communicator import Message, NeighborPlan
from dectool.communicator.arrays._packing import Layout, average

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
        """Create a future for a neighbor average that is summed while the arrays still arrive.

        ``mine`` is this rank's message, and ``receipts`` are the futures of the neighbors'
        messages.
        """
        # It has no source (-1) or channel of its own. The task lists the receipts for stall
        # reports.
        super().__init__(-1, (), BackgroundTask(receipts), engine)
        self._engine = engine
        self._receipts = receipts
        self._plan = plan
        self._layout = layout
        self._sequence = mine.sequence  # the call's number, which the neighbors' must match
        own: Any = mine.buffers[0]
        self._own = own
        self._result = empty_message(own.shape, own.dtype)
        self._summed_elements = 0  # length of the prefix of `_result` that is done
        self._thread = threading.get_ident()  # only this thread may sum
        self.content = None  # becomes `_result` once all of it is summed

    @property
    def complete(self) -> bool:
        """Whether all messages have arrived; asking sums what all sources have sent so far."""
        is_complete = all(receipt.complete for receipt in self._receipts)
        # Only the creating thread may sum: the program's thread also reads this property, when it
        # lists what a background operation waits for.
        if self.content is None and self._thread == threading.get_ident():
            self._sum_arrived()
        return is_complete

    def _sum_arrived(self) -> None:
        """Sum the chunks that all sources have sent by now; after the last, set the content.

        Nothing is summed until every message has begun to arrive and matches this rank's layout.
        """
        own = self._own
        terms = list[Any]()
        arrived_elements = self._own.size
        for receipt in self._receipts:
            message, missing_bytes = self._engine.peek(receipt)
            if message is None or not self._matches(message):
                return
            terms.append(message.buffers[0])
            arrived_elements = min(arrived_elements, own.size - missing_bytes // own.itemsize)
        # Terms are summed in the order of ranks, so that all backends round identically.
        if self._plan.place is not None:
            terms.insert(self._plan.place, own)
        # A chunk is summed only once all of it has arrived; the last one may be shorter.
        chunk_elements = STEP // own.itemsize
        while (
            stop := min(self._summed_elements + chunk_elements, own.size)
        ) <= arrived_elements and self._summed_elements < stop:
            part = slice(self._summed_elements, stop)
            self._result[part] = average(
                self._plan.weights, [term[part] for term in terms], self._layout.dtypes[0]
            )
            self._summed_elements = stop
        if self._summed_elements == own.size:
            self.content = self._result

    def _matches(self, message: Message) -> bool:
        """Return whether a message is an array of this call, with this rank's layout."""
        return (
            message.sequence == self._sequence
            and message.layout is not None
            and message.layout.signature == self._layout.signature
            and isinstance(message.buffers[0], np.ndarray)
        )
