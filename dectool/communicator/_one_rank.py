"""Base class for backends with one communicator object per rank."""

from __future__ import annotations

import abc
import copy
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Self

from dectool.communicator._communicator import Communicator
from dectool.communicator.arrays._packing import Message
from dectool.communicator.operations import ByMessages, Channel, Clock, Pending


class OneRankCommunicator(Communicator, abc.ABC):
    """A communicator whose subclass sends messages and keeps time.

    New backends subclass :class:`dectool.communicator.operations.ByMessages` instead, which
    documents the contract; this class adapts it to the methods below.

    Args:
        rank: Rank in the whole run.
        size: Number of ranks in the whole run.
        seed: Seed of the run.
        local_size: Ranks per node.
    """

    backend: ClassVar[str]

    _operations: _Adapted

    def __init__(self, rank: int, size: int, *, seed: int, local_size: int) -> None:
        clock = _AdaptedClock(seed, rank)
        super().__init__(_Adapted(rank, size, clock, local_size=local_size))
        self._operations.adapt(self)

    def _group(self, operations: Any) -> Self:
        group = super()._group(operations)
        group._operations.adapt(group)
        group._clock = group._operations.clock
        return group

    # -- what a subclass defines -----------------------------------------------------------------

    @abc.abstractmethod
    def _post(self, message: Message, dest: int, channel: Channel) -> None:
        """Send a message; returns at once."""

    @abc.abstractmethod
    def _expect(self, source: int, channel: Channel) -> Pending:
        """Return the receipt of the next message from ``source`` on ``channel``."""

    @abc.abstractmethod
    def _await(self, pending: Sequence[Pending]) -> list[Any]:
        """Block until all are complete; return their messages (or background results)."""

    @abc.abstractmethod
    def _ready(self, pending: Sequence[Pending]) -> bool:
        """Tell whether all are complete, without blocking."""

    @abc.abstractmethod
    def _background(self, operation: Callable[[Self], Any]) -> Pending:
        """Run a blocking operation beside the program, on a communicator from ``_twin``."""

    @abc.abstractmethod
    def now(self) -> Any:
        """This rank's time since the start [s]."""

    @abc.abstractmethod
    def elapse(self, seconds: Any) -> None:
        """Advance the clock by ``seconds`` of work."""

    @property
    @abc.abstractmethod
    def bytes_sent(self) -> Any:
        """Payload bytes that this rank has sent so far."""

    @abc.abstractmethod
    def _compute(self, flops: float | None = None) -> None:
        """Advance the clock by one computation."""

    @abc.abstractmethod
    def _observe(self, step: int, value: Any) -> None:
        """Pass ``value`` of a step to the run's observer."""

    # -- what a subclass finds here --------------------------------------------------------------

    @property
    def _me(self) -> int:
        return self._operations.me

    @property
    def _seed(self) -> int:
        return self._clock.seed

    @property
    def _context(self) -> Channel:
        return self._operations.context

    def _world(self, rank: int) -> int:
        """Return the rank in the whole run of a rank of this group."""
        return self._operations.world(rank)

    def _twin(self) -> tuple[Self, int]:
        """Return a communicator of the same ranks for a background operation, and its number."""
        operations, number = self._operations.twin()
        twin = self._group(operations)
        twin._topology, twin._schedule = self._topology, self._schedule
        return twin, number

    def _checked_seconds(self, seconds: Any) -> float:
        from dectool.communicator._checks import check_elapsed

        return float(check_elapsed(seconds, ()))


class _AdaptedClock(Clock):
    """Clock that forwards to a communicator."""

    owner: OneRankCommunicator

    def now(self) -> Any:
        return self.owner.now()

    def elapse(self, seconds: Any) -> None:
        self.owner.elapse(seconds)

    def compute(self, flops: float | None) -> None:
        self.owner._compute(flops)

    @property
    def bytes_sent(self) -> Any:
        return self.owner.bytes_sent

    def observe(self, step: int, value: Any) -> None:
        self.owner._observe(step, value)


class _Adapted(ByMessages):
    """Operations that forward messages to a communicator."""

    owner: OneRankCommunicator

    @property
    def backend(self) -> str:  # type: ignore[override]
        return type(self.owner).backend

    def adapt(self, owner: OneRankCommunicator) -> None:
        """Forward to this communicator from now on."""
        self.owner = owner
        self.clock = copy.copy(self.clock)
        assert isinstance(self.clock, _AdaptedClock)
        self.clock.owner = owner

    def subgroup(self, members: Sequence[int], context: Channel) -> Self:
        group = super().subgroup(members, context)
        self.owner._group(group)
        return group

    def post(self, message: Message, dest: int, channel: Channel) -> None:
        self.owner._post(message, dest, channel)

    def expect(self, source: int, channel: Channel) -> Pending:
        return self.owner._expect(source, channel)

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        return self.owner._await(pending)

    def ready(self, pending: Sequence[Pending]) -> bool:
        return self.owner._ready(pending)

    def background(self, work: Callable[[Self], Any]) -> Pending:
        return self.owner._background(lambda comm: work(comm._operations))  # type: ignore[arg-type]
