"""Gathers of compressed messages among the ranks that are present.

Invariant: all members get the messages of the same ranks, in rank order, so that they can apply
bitwise the same update.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self, final

from torch import Tensor

from dectool import topology
from dectool.communicator import Communicator, Message
from dectool.communicator.arrays._devices import MOVED
from dectool.communicator.arrays._layout import Layout, same_layout
from dectool.communicator.arrays._packing import Buffer, own, stack
from dectool.communicator.operations import Operations

Parts = list[list[Tensor]]
"""A message: some arrays for each tensor of the model."""


def allgather_members(comm: Communicator, x: Any) -> Any:
    """Do :meth:`dectool.Communicator.allgather`, with a row for each rank that is present."""
    if not comm._operations.survives:
        return comm.allgather(x)
    # Ranks may fail in this run, so gather among the group of survivors.
    buffers, layout = comm._operations.pack_collective(x, MOVED)
    request = comm._start_collective(
        lambda members, mine, _: members.allgather(mine, layout), buffers, layout
    )
    return request.wait()


@final
class PendingGather:
    """Messages in flight from each member directly to every other.

    A checkpoint keeps the value sent, and sends it again.

    Args:
        comm: The communicator.
        value: This rank's message, of the same shapes on all ranks.

    Attributes:
        value: This rank's message.
        inserted: The message that completes those of :meth:`wait`: ``value``, or the message of
            the rank whose result this is a copy of.
        is_copy: Whether the result has come from another rank, so that sending the values of all
            ranks again may give another.
    """

    is_copy = False

    def __init__(self, comm: Communicator, value: Parts) -> None:
        """Start sending this rank's message to all other ranks, without waiting."""
        # Whether the run continues after a rank is lost. The gather then involves only the live
        # ranks (`members`); otherwise it is an exchange on the complete graph.
        survives = comm._operations.survives
        if survives:  # a collective of device arrays among the survivors would block
            value = [[part if part.is_meta else part.cpu() for part in parts] for parts in value]
        # `inserted` completes the others' messages. It differs from `value` only after
        # take_result() has replaced the result by that of another rank.
        self.value = self.inserted = value
        self._comm = comm
        # Set by wait(): the others' messages, and the index of `inserted` among them.
        self._result: tuple[Parts, int] | None = None
        self._survives = survives
        if survives:
            buffers, layout = comm._operations.pack(value, 0)
            self._request = comm._start_collective(
                lambda members, mine, _: _gather_others(members, mine, layout), buffers, layout
            )
        else:
            graph = topology.complete(comm.size)
            self._request = comm.ineighbor_allgather(value, graph, missing="error")

    def wait(self) -> tuple[Parts, int]:
        """Return the messages of the other members, and the place of ``inserted`` among them.

        Each array has a new leading axis over those members.
        """
        if self._result is None:
            others = self._request.wait()
            rank = self._comm.rank
            # If ranks may be lost, only the live ones have a row, so the place is not the rank.
            self._result = others, (self._comm.members.index(rank) if self._survives else rank)
        return self._result

    def finished(self) -> dict[str, Any]:
        """Wait, and return the arguments of :meth:`of_finished`."""
        others, place = self.wait()
        return {"value": self.value, "others": others, "place": place, "inserted": self.inserted}

    @classmethod
    def of_finished(cls, value: Parts, others: Parts, place: int, inserted: Parts) -> Self:
        """Return a completed gather from another rank's :meth:`finished`, for a rank that rejoins.

        ``value`` is that rank's message, ``others`` are those that it has received, and
        ``inserted`` is the one that belongs among them at the index ``place``.
        """
        # Bypass __init__, which would start a new gather.
        pending = cls.__new__(cls)
        pending.value = value
        pending.take_result(value, others, place, inserted)
        return pending

    def take_result(self, value: Parts, others: Parts, place: int, inserted: Parts) -> None:
        """Replace the complete result by that of a rank's :meth:`finished`; keep the own value."""
        self._result = others, place
        self.inserted = inserted
        self.is_copy = True


def _gather_others(ops: Operations, buffers: Sequence[Buffer], layout: Layout) -> list[Buffer]:
    """Send buffers to all other ranks at once; return theirs, with a row for each."""
    # The counter keeps the messages of successive gathers apart.
    channel = (*ops.context, "gather", ops.count("gather"))
    # own() gives the message buffers that the caller cannot change while it is in flight.
    message = Message(own(buffers), layout)
    for offset in range(1, ops.size):
        ops.post(message, (ops.rank + offset) % ops.size, channel)
    sources = [rank for rank in range(ops.size) if rank != ops.rank]
    received = ops.wait([ops.expect(source, channel) for source in sources])
    for source, other in zip(sources, received, strict=True):
        same_layout(layout, other.layout, f"rank {ops.rank} and rank {source}")
    return [
        stack([other.buffers[index] for other in received], buffer)
        for index, buffer in enumerate(message.buffers)
    ]
