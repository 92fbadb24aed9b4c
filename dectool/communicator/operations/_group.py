"""One rank in a group of ranks: subgroups, messages and their matching to calls, cached plans."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar, Self

from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Message,
    OwnedMessage,
    Phantom,
    average,
    own,
    pack,
    same_layout,
    scale,
)
from dectool.communicator.operations._lost_messages import Missing, present_terms
from dectool.communicator.operations._node_rounds import block_placement
from dectool.communicator.operations._operations import Operations
from dectool.communicator.operations._plans import (
    NeighborPlan,
    given_plan,
    kept_plan,
    pair_plan,
    plan_of,
)
from dectool.communicator.operations._types import Channel, Clock, Pending
from dectool.errors import ContractError

if TYPE_CHECKING:
    from dectool.topology import Topology


PAIR = "pair_gossip"
"""Operation of only two ranks, whose messages are not numbered because others do not call it."""


class GroupMember(Operations):
    """Groups, channels and the exchange of messages; :class:`ByMessages` adds the operations.

    Attributes:
        me: This rank in the whole run.
        first: Number of the first operation.
        counters: Channel and next number of each neighbor operation.
        kept: Cache for a backend's results about these ranks.
    """

    rank: int = 0

    loses: ClassVar[bool] = False
    """Whether :meth:`wait` may return a :class:`Missing` instead of a message."""

    def __init__(self, rank: int, size: int, clock: Clock, *, local_size: int = 1) -> None:
        self.me = rank
        self.rank = rank
        self.size = size
        self.clock = clock
        self.local_size = local_size
        self.placement = block_placement(size, local_size)
        self.context: Channel = ("world",)
        self._members: Sequence[int] | None = None
        self.first = 0
        self._begin()

    def _begin(self) -> None:
        self.kept: dict[Any, Any] = {}
        self._counts: dict[str, int] = {}
        self.counters: dict[str, tuple[Channel, Iterator[int]]] = {}
        self._plans: dict[int, tuple[Topology, NeighborPlan]] = {}
        self._pair_plans: dict[tuple[int, float, float], NeighborPlan] = {}
        self._groups: dict[str, Self] = {}

    # -- groups ----------------------------------------------------------------------------------

    def world(self, rank: int) -> int:
        """Return the rank in the whole run of a rank of this group."""
        return rank if self._members is None else self._members[rank]

    def _find_member(self, world: int) -> int:
        """Return the rank in this group of a rank of the whole run."""
        if self._members is None:
            return world
        if "group ranks" not in self.kept:
            self.kept["group ranks"] = {member: k for k, member in enumerate(self._members)}
        return int(self.kept["group ranks"][world])

    def subgroup(self, members: Sequence[int], context: Channel) -> Self:
        """Return the operations of a group of ranks, including this one, in the order given.

        Their channels start with ``context``, so their messages cannot match those of this group.
        """
        group = copy.copy(self)
        group._begin()
        group._members = [self.world(member) for member in members]
        group.rank = list(members).index(self.rank)
        group.size = len(members)
        group.context = context
        group.local_size = 1
        group.placement = None if self.placement is None else self.placement.of(members)
        return group

    @property
    def node(self) -> Self:
        """Operations of the ranks on this rank's node."""
        if "node" not in self._groups:
            number = self.rank // self.local_size
            first = number * self.local_size
            members = range(first, min(first + self.local_size, self.size))
            self._groups["node"] = self.subgroup(members, (*self.context, "node", number))
        return self._groups["node"]

    @property
    def peers(self) -> Self:
        """Operations of the ranks with this rank's local rank, one on each node."""
        if "peers" not in self._groups:
            local = self.rank % self.local_size
            members = range(local, self.size, self.local_size)
            self._groups["peers"] = self.subgroup(members, (*self.context, "peers", local))
        return self._groups["peers"]

    def twin(self) -> tuple[Self, int]:
        """Return operations of the same ranks for a background operation, and its number."""
        if self.survivors is None:
            number = self.count("background")
        else:  # like a neighbor operation, it must match on a rank that has rejoined
            number = self.numbered("background")[1]
        twin = copy.copy(self)
        twin._begin()
        twin.context = (*self.context, "background", number)
        return twin, number

    # -- matching --------------------------------------------------------------------------------

    def count(self, what: str) -> int:
        """Return the number of earlier calls with ``what``."""
        number = self._counts.get(what, 0)
        self._counts[what] = number + 1
        return self.first + number

    def count_from(self, first: int) -> None:
        """Restart the count of all operations at ``first``."""
        self.first = first
        self._counts.clear()
        self.counters.clear()

    def numbered(self, operation: str, peer: int | None = None) -> tuple[Channel, int]:
        """Return the channel of the next call of a neighbor operation, and its number.

        Args:
            operation: Name of the operation.
            peer: The other rank, if only two take part; such calls have number 0.
        """
        counter = self.counters.get(operation)
        if counter is None:
            channel = _shared_channel(self.context, operation)
            counter = channel, itertools.count() if peer is None else itertools.repeat(0)
            self.counters[operation] = counter
        return counter[0], next(counter[1])

    def next(self, operation: str, plan: NeighborPlan) -> tuple[Channel, int]:
        if plan.pair:
            return self.numbered(PAIR, plan.sources[0] if plan.sources else self.rank)
        return self.numbered(operation)

    def check(self, mine: Message, other: Message, source: int) -> None:
        """Raise if a neighbor's message belongs to another call, or has another layout.

        Raises:
            ContractError: Names both ranks.
        """
        if mine.layout is not None and other.layout is not None:
            who = f"rank {self.rank} and its in-neighbor, rank {source},"
            same_layout(mine.layout, other.layout, who)
        if mine.sequence != other.sequence:
            raise ContractError(
                f"rank {self.rank} is at neighbor operation number {mine.sequence}, but received "
                f"the message that rank {source} sent in operation {other.sequence}; every rank "
                "must call neighbor operations, and run backward passes through them, the same "
                "number of times, and each destination must list its source"
            )

    # -- messages ----------------------------------------------------------------------------------

    def exchange(
        self,
        sends: Sequence[tuple[int, Message]],
        likes: Sequence[tuple[int, Message]],
        channel: Channel,
        mine: Message,
    ) -> list[Pending]:
        """Send a message to each of some ranks; return the receipts of one from each of others.

        Args:
            sends: Destinations and their messages.
            likes: Sources, each with a message of the sizes that it sends. Devices need these, as
                they begin to send and to receive together.
            channel: Channel of all.
            mine: A message whose buffers are where those of all ranks are; by it a rank without
                neighbors knows that devices are to be connected.
        """
        for dest, message in sends:
            self.post(message, dest, channel)
        return [self.expect(source, channel) for source, _ in likes]

    def to_neighbors(self, message: Message, plan: NeighborPlan, channel: Channel) -> list[Pending]:
        """Send a message to all destinations, times their factors; return the receipts."""
        factors = plan.factors or (None,) * len(plan.destinations)
        sends = [
            (dest, message if factor is None else _scale_message(message, factor))
            for dest, factor in zip(plan.destinations, factors, strict=True)
        ]
        return self.exchange(sends, [(j, message) for j in plan.sources], channel, message)

    def swap(
        self,
        buffers: Sequence[Buffer],
        layout: Layout | None,
        plan: NeighborPlan,
        operation: str,
    ) -> tuple[Message, list[Pending]]:
        """Send this rank's value to all destinations; return the message and the receipts."""
        channel, number = self.next(operation, plan)
        message = Message(self.snapshot(buffers), layout, number)
        return message, self.to_neighbors(message, plan, channel)

    def reduce(
        self, message: Message, received: Sequence[Any], plan: NeighborPlan
    ) -> Sequence[Buffer]:
        """Return the weighted sum of this rank's and the received values, in the order of ranks."""
        if self.loses:
            policy = plan.missing or self.missing
            if plan.pair and policy != "error" and type(received[0]) is Missing:
                return own(message.buffers)
            received, plan = present_terms(message, received, plan, policy)
        layout, sequence = message.layout, message.sequence
        terms: list[Sequence[Buffer]] = []
        for other in received:
            if other.layout is not layout or other.sequence != sequence:
                self.check(message, other, plan.sources[len(terms)])
            terms.append(other.buffers)
        if self.clock.times_sums:
            self.clock.spend("sum", len(terms) * message.nbytes)
        if plan.place is not None:
            terms.insert(plan.place, message.buffers)
        weights = plan.weights
        if not terms:
            terms, weights = [message.buffers], (0.0,)
        reduced = []
        out = received[0].buffers if received and type(received[0]) is OwnedMessage else None
        for index, dtype in enumerate(layout.dtypes if layout is not None else ("float64",)):
            column = []
            for buffers in terms:  # a comprehension is slower here
                column.append(buffers[index])  # noqa: PERF401
            reduced.append(average(weights, column, dtype, None if out is None else out[index]))
        return reduced

    def check_rows(self, buffers: Sequence[Buffer], count: int, meaning: str) -> None:
        """Raise unless arrays have one row per neighbor.

        Raises:
            ContractError: Names the rank and both numbers.
        """
        for buffer in buffers:
            if buffer.shape[0] != count:
                raise ContractError(
                    f"rank {self.rank} has {count} {meaning}, but got an array with leading axis "
                    f"{buffer.shape[0]}; it must have one row for each"
                )

    # -- buffers and plans -------------------------------------------------------------------------

    def pack(self, x: Any, rows: int = 0) -> tuple[tuple[Buffer, ...], Layout]:
        """Return the flat buffers of ``x`` and their layout."""
        return pack(x, rows)

    def plan(self, topology: Topology) -> NeighborPlan:
        """Return this rank's plan for a topology."""
        return kept_plan(self._plans, topology, lambda: plan_of(topology, self.rank))

    def given_plan(
        self, topology: Topology | None, self_weight: Any, src_weights: Any, dst_weights: Any
    ) -> NeighborPlan:
        """Return the plan of weights given in a call."""
        return given_plan(self.rank, self.size, topology, self_weight, src_weights, dst_weights)

    def pair_plan(self, peer: Any, self_weight: float, peer_weight: float) -> NeighborPlan:
        """Return the plan of an average with one peer, or with none."""
        if (
            type(peer) is not int
            or type(self_weight) is not float
            or type(peer_weight) is not float
        ):
            # Not cached: True equals 1 but is not a rank, and an array of one weight has no hash.
            return pair_plan(self.rank, self.size, peer, self_weight, peer_weight)
        key = (peer, self_weight, peer_weight)
        plan = self._pair_plans.get(key)
        if plan is None:
            plan = pair_plan(self.rank, self.size, *key)
            if len(self._pair_plans) > 256:
                self._pair_plans.clear()
            self._pair_plans[key] = plan
        return plan


@lru_cache(maxsize=1024)
def _shared_channel(context: Channel, operation: str) -> Channel:
    """Return one tuple object for all ranks, so that dict look-ups compare by identity."""
    return (*context, operation)


def _scale_message(message: Message, factor: float) -> Message:
    dtypes = message.layout.dtypes if message.layout is not None else ("float64",)
    return Message(
        tuple(
            b if isinstance(b, Phantom) else scale(b, factor, d)
            for b, d in zip(message.buffers, dtypes, strict=True)
        ),
        message.layout,
        message.sequence,
    )
