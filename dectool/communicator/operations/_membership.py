"""Contract of a backend whose ranks can fail: what it adds to :class:`ByMessages`.

Invariant: a key has one value for all ranks, and every receive in a view ends, with its message or
with a :class:`Missing`. :mod:`._survivors` builds the agreement on this, so it is the same for
every backend.

An *incarnation* (``life`` in names) is one start of a rank's program; the first has number 0. The
backend detects failures, keeps the write-once keys, and passes requests to rejoin.
"""

from __future__ import annotations

import abc
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, NamedTuple, NoReturn, cast, final

from dectool.communicator.arrays._packing import Message
from dectool.communicator.operations._types import Channel
from dectool.errors import BackendError, UnsupportedOperation

if TYPE_CHECKING:
    from dectool.communicator.operations._operations import Operations

STEP = 1 << 20
"""Numbers reserved for the operations of each step."""

_TRAINING = STEP << 24
"""First number of the neighbor operations after an optimizer step; those of loops are lower."""

Lives = tuple[tuple[int, int], ...]
"""Ranks of a group, ascending, each with the number of its incarnation."""


def first_number(trained: int) -> int:
    """Return the number of the first neighbor operation after this many optimizer steps."""
    return _TRAINING + trained * STEP if trained > 0 else 0


class Numbered(NamedTuple):
    """Last part of a channel whose messages are matched by the number of the operation."""

    number: int


class MembershipError(BackendError):
    """The members have changed, and this rank cannot reach the keys to agree on that.

    Args:
        text: The message.
        directory: Where a rank that trains saves its state before it stops.
    """

    def __init__(self, text: str, directory: str = ".") -> None:
        super().__init__(text)
        self.directory = directory


@final
@dataclass(frozen=True)
class Reliable:
    """First part of a channel whose messages are retransmitted until they arrive.

    Attributes:
        name: Identifies the channels that :meth:`Membership.revoke` ends together.
        lives: For each rank of the whole run, the incarnation that sends. A receive ends with a
            :class:`Missing` once that one has ended or is cut off, even if the rank has restarted.
        is_renewed: Whether the channel is of a view that has replaced its group's first, as every
            view with a rank that has rejoined has.
    """

    name: Hashable = None
    lives: Mapping[int, int] | None = field(default=None, compare=False, repr=False)
    is_renewed: bool = field(default=False, compare=False, repr=False)


class Ticket(NamedTuple):
    """From which collectives on a restarted or late rank takes part.

    Attributes:
        first: Number of the first collective of any group that is not in ``numbers``.
        numbers: That number by the context of a group.
        donor: The rank of the whole run that has sent its state, if any.
    """

    first: int
    numbers: Mapping[Channel, int] = {}
    donor: int | None = None

    def start(self, context: Channel) -> int:
        """Return the number of the first collective of a group."""
        return self.numbers.get(context, self.first)


class Membership(abc.ABC):
    """Base class, beside :class:`ByMessages`, of the operations of a rank that can fail.

    Ranks are numbered as in the group of the operations.
    """

    shares_memory: ClassVar[bool] = True
    """Whether a state that :meth:`admit` has sent still is the memory of its sender."""

    @property
    @abc.abstractmethod
    def hazards(self) -> frozenset[str]:
        """What may happen in this run: "loss", "crash", "restart", "join", "loss of rank 0"."""

    @property
    @abc.abstractmethod
    def can_shrink(self) -> bool:
        """Whether this group can lose a member while this rank lives; the same on all members."""

    def reach_step(self, steps: int) -> None:  # noqa: B027
        """Note the steps that this rank has completed since its start, where nothing else does."""

    # -- agreement -------------------------------------------------------------------------------

    @abc.abstractmethod
    def roster(self, context: Channel, after: int, number: int) -> dict[int, int]:
        """Return the latest incarnation of each rank whose first collective is in (after, number].

        First incarnations start at -1, and those that have ended count too. The result must include
        those that this rank has admitted, and those admitted by a rank whose vote on collective
        ``number`` has arrived or is missing. ``context`` is the group's, as tickets name it.
        """

    @abc.abstractmethod
    def decide(self, key: Hashable, proposal: Lives | None, minority: bool) -> Lives | None:
        """Write a key unless it has a value, and return its value.

        A ``minority`` first gives the other ranks a moment. A rank that cannot reach the keys must
        :meth:`leave`.
        """

    @abc.abstractmethod
    def revoke(self, tag: Reliable) -> None:
        """End all ranks' present and future receives under a tag with a :class:`Missing`."""

    @abc.abstractmethod
    def leave(self) -> NoReturn:
        """End this incarnation, which the others go on without; the rank restarts."""

    @abc.abstractmethod
    def fail_together(self, ranks: Sequence[int]) -> None:
        """Make some ranks, including this one, a unit that fails and is admitted as a whole."""

    def hold_shards(self) -> None:
        """Let each rank of this rank's unit get its own state, from the same rank of another.

        Raises:
            UnsupportedOperation: This rank rejoins, and the backend cannot do that.
        """
        if cast("Operations", self).rejoining:
            raise UnsupportedOperation(
                "a simulated rank cannot rejoin a model that FSDP shards; omit restart_after, or "
                "use the elastic backend"
            )

    def list_joiners(self) -> list[int]:
        """Return the ranks that this one could admit now, after :meth:`hold_shards`."""
        return []

    def allow_joiners(self, ranks: Sequence[int]) -> None:  # noqa: B027
        """Let :meth:`admit` admit only these, until the next call."""

    # -- rejoining -------------------------------------------------------------------------------

    @abc.abstractmethod
    def advance(self, steps: int) -> None:
        """Number the neighbor operations of all groups anew, after this many optimizer steps.

        From the first call on, which has ``steps=0``, :meth:`Operations.enter` has no effect.
        """

    @abc.abstractmethod
    def is_behind(self, position: int) -> bool:
        """Return whether members would wait long for a rank at this :attr:`Training.position`."""

    @abc.abstractmethod
    def request_state(self, joins: bool) -> tuple[Ticket, Message | None]:
        """Block until a member admits this rank; return its state, or ``None`` if none is left.

        With ``joins=False`` it is not admitted, and gets only a description of the run.
        """

    @abc.abstractmethod
    def note_solo_collective(self) -> None:
        """Note a collective before this rank has rejoined; it is an error if it never does."""

    @abc.abstractmethod
    def resume(self) -> None:
        """End :attr:`Operations.rejoining`, at the step at which this rank was admitted."""

    @abc.abstractmethod
    def has_requests(self) -> bool:
        """Return whether :meth:`admit` would admit a rank now."""

    @abc.abstractmethod
    def admit(self, ticket: Ticket, state: Message) -> None:
        """Answer the open calls of :meth:`request_state`; those ranks join after this step."""

    def needs_state(self) -> bool:
        """Return whether a rank that :meth:`admit` would answer now asks to join."""
        return True

    @abc.abstractmethod
    def pause(self) -> bool:
        """Block until a rank returns, if fewer than ``min_workers`` are present; return whether.

        Raises:
            MembershipError: This rank must stop.
        """
