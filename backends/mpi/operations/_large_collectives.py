"""Pipelined collectives on a large array: ranks reduce and send while data still arrive."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool.backends.mpi.messages._outgoing import Outgoing
from dectool.backends.mpi.operations._arriving import STEP, so_far
from dectool.communicator import Channel, Message
from dectool.communicator.arrays._packing import Layout, same_layout, segment
from dectool.communicator.operations._collectives import place
from dectool.communicator.operations._rounds import Round
from dectool.kernels import empty
from dectool.kernels._room import empty_message

if TYPE_CHECKING:
    from dectool.backends.mpi.messages._receipts import MPIReceipt
    from dectool.backends.mpi.operations._operations import MPIOperations


@final
class LargeCollective:
    """A collective on one array, in place, round by round.

    Args:
        ops: The operations of this rank.
        array: The array, flat.
        dtype: Its logical dtype.
        op: The reduction, or ``None``.
        operation: Name of the operation, for the channel and for error messages.
        layout: Layout of the value.

    Attributes:
        data: The array.
    """

    def __init__(
        self,
        ops: MPIOperations,
        array: np.ndarray[Any, Any],
        dtype: str,
        op: str | None,
        operation: str,
        layout: Layout | None,
    ) -> None:
        self._ops = ops
        self._dtype, self._op = dtype, op
        self._operation = operation
        self._layout = layout
        self._channel: Channel = (*ops.context, operation, ops.count(operation))
        self.data = array
        # An all-reduce overwrites a segment that it has sent only with data that depend on that
        # message, which must therefore have arrived. It can thus send without a copy.
        self._lends = op is not None
        self._lent: list[Outgoing] = []

    def run(self, rounds: Iterable[tuple[Round, ...]]) -> None:
        """Take part in all rounds.

        Raises:
            ContractError: Another rank's array has a different layout.
        """
        for (step,) in rounds:
            outgoing = self._begin(step) if step.dest >= 0 else None
            if step.source >= 0:
                self._receive(step, outgoing)
            elif outgoing is not None:
                outgoing.send()
        if self._lent:
            self._ops.engine.block(lambda: all(one.has_left for one in self._lent), tuple)

    def _begin(self, step: Round) -> Outgoing:
        """Start sending a segment."""
        ops, (start, stop) = self._ops, step.send
        mine = self.data[start:stop]
        dest, changes = ops.world(step.dest), start < step.receive[1] and step.receive[0] < stop
        far = dest not in ops.engine.shared_buffers.near
        lends = self._lends and far and not changes
        sent = mine if lends else (empty_message if far else empty)(mine.shape, mine.dtype)
        outgoing = Outgoing(ops.engine, Message((sent,), self._layout), mine, [dest], self._channel)
        if lends:
            self._lent.append(outgoing)
        if changes:
            outgoing.send()  # before received data overwrite the segment
        return outgoing

    def _receive(self, step: Round, outgoing: Outgoing | None) -> None:
        """Store or reduce a segment as it arrives, and pace the outgoing message by it."""
        engine, itemsize = self._ops.engine, self.data.itemsize
        receipt: MPIReceipt = engine.expect(self._ops.world(step.source), self._channel)
        start, end = step.receive
        placed = start

        def progress() -> bool:
            nonlocal placed
            begun = so_far(engine, receipt, itemsize)
            message, there = begun or (None, 0)
            if outgoing is not None:
                outgoing.send(None if there is None else there * itemsize)
            if message is None:
                return False
            if placed == start:
                self._check(message, step.source)
            ready = end if there is None else start + there
            if there is None or (ready - placed) * itemsize >= STEP:
                part = step._replace(receive=(placed, ready))
                got = segment(message.buffers[0], placed - start, ready - start)
                first = step.source < self._ops.rank
                place(self.data, part, got, self._dtype, self._op, first)
                placed = ready
            return there is None

        engine.block(progress, lambda: [receipt])

    def _check(self, message: Message, source: int) -> None:
        if self._layout is not None and message.layout is not self._layout:
            who = f"rank {self._ops.rank} and rank {source} in {self._operation}"
            same_layout(self._layout, message.layout, who)
