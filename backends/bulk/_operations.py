"""The operations that a backend inherits for large arrays, with the bits of all others."""

from __future__ import annotations

import abc
from collections.abc import Sequence
from typing import Any, TypeGuard

import numpy as np

from dectool._kernels._buffer_pool import empty_message
from dectool.backends.bulk._collective import StreamedCollective
from dectool.backends.bulk._sending import Transfer
from dectool.backends.bulk._streams import SMALLEST, BorrowedMessage
from dectool.communicator import ByMessages, Channel, NeighborPlan
from dectool.communicator.arrays._joined import Joined, find_joined
from dectool.communicator.arrays._packing import Buffer, Layout, Scratch, own
from dectool.communicator.operations import Missing
from dectool.communicator.operations._collectives import Divided, steps
from dectool.communicator.operations._rounds import Rounds, rabenseifner, ring


class StreamingOperations(ByMessages):
    """Operations of a backend whose ``post`` can turn arrays into transfers."""

    @abc.abstractmethod
    def can_stream(self, dest: int) -> bool:
        """Return whether a large message to a rank becomes a transfer, which needs no copy."""

    @abc.abstractmethod
    def await_transfer(self, transfer: Transfer, peer: int, channel: Channel) -> Missing | None:
        """Block until a transfer to or from a rank is done, or return why it never will be."""

    def snapshot(self, buffers: Sequence[Buffer]) -> tuple[Buffer, ...]:
        """Return copies of the buffers for sending, so that the caller may change the originals.

        One large array is copied into pooled memory, since fresh pages cost more than the copy. The
        rest is left to ``own``, which makes ordinary copies, and none of scratch buffers.
        """
        if type(buffers) is Scratch or not is_large(buffers) or find_joined(buffers):
            return own(buffers)
        np.copyto(copy := empty_message(buffers[0].shape, buffers[0].dtype), buffers[0])
        return (copy,)

    def average_by_message(
        self,
        buffers: Sequence[Buffer],
        layout: Layout,
        plan: NeighborPlan,
        channel: Channel,
        number: int,
    ) -> Sequence[Buffer]:
        """Exchange messages with the neighbors, and return the weighted sum.

        A large array is sent from the caller's memory without a copy, if all destinations have
        streams. ``number`` is the sequence number of the message.
        """
        if not is_large(buffers):
            return super().average_by_message(buffers, layout, plan, channel, number)
        is_zero_copy = all(map(self.can_stream, plan.destinations))
        message = BorrowedMessage(
            buffers if is_zero_copy else self.snapshot(buffers), layout, number, is_streamed=False
        )
        try:
            # `trade` sends the message and returns those of the neighbors; `reduce` weights and
            # adds.
            return self.reduce(message, self.trade(message, plan, channel), plan)
        finally:
            # Gossip never waits for a destination, so what a slow one still lacks is copied.
            for transfer in message.transfers if is_zero_copy else ():
                transfer.detach()

    def run_rounds(
        self,
        rounds: Rounds,
        buffers: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        operation: str,
        layout: Layout | None = None,
        cuts: Sequence[Any] | None = None,
    ) -> Sequence[Buffer]:
        """Run the rounds of a collective, streaming them if the buffers are one large array.

        That array is overwritten only if it is ``Scratch``, which the caller has given up, or
        belongs to an all-gather. A result of the type ``Divided`` tells the caller that a mean is
        already divided by the number of ranks.
        """
        if not is_large(buffers):
            return super().run_rounds(rounds, buffers, dtypes, op, operation, layout, cuts)
        # An all-gather passes a new array, with only this rank's row in it.
        in_place = type(buffers) is Scratch or operation == "allgather"
        collective = StreamedCollective(
            self, buffers[0], dtypes[0], op, operation, layout, in_place
        )
        # The schedule has one entry for each buffer in each round, and there is one buffer.
        own_steps = [step for (step,) in steps(rounds, self.rank, self.size, buffers, cuts)]
        # In a ring, and in Rabenseifner's algorithm on a power of two, a rank's last reduction
        # completes its block. It is divided right then, while it is still in the cache.
        is_power_of_two = not self.size & (self.size - 1)
        if (
            op == "mean"
            and self.size > 1
            and (rounds is ring or (rounds is rabenseifner and is_power_of_two))
        ):
            return Divided((collective.run(own_steps, divisor=self.size),))
        return (collective.run(own_steps),)


def is_large(buffers: Sequence[Any]) -> TypeGuard[Sequence[np.ndarray[Any, Any]]]:
    """Return whether buffers are one array on the host whose segments are worth streaming."""
    if len(buffers) != 1 or not isinstance(buffers[0], np.ndarray | Joined):
        return False
    return buffers[0].nbytes >= 2 * SMALLEST
