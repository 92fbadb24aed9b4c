"""What a worker knows of another, and of the messages that it awaits.

Invariant: a :class:`Peer` stands for one worker, never for the next in its slot. Its ticket and its
loss are never taken back.
"""

from __future__ import annotations

import enum
import math
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypedDict, final

from dectool.backends.elastic import _wire
from dectool.backends.elastic._links import PeerAddress
from dectool.backends.elastic._protocol import Conversation
from dectool.communicator import Channel, Message, Pending
from dectool.communicator.operations._membership import Numbered, Reliable, Ticket

PENDING = object()

EncodedTicket = tuple[int, dict[str, int], int | None]
"""A :class:`Ticket` as JSON, with the text of each channel."""

Convert = Callable[[Any, Message | None], object]
"""Returns the content of a receipt from the JSON values and the message of an answer."""


class ChannelLabel(NamedTuple):
    """What the mailbox knows of a channel.

    Attributes:
        key: The text by which messages are matched.
        view: Name of its :class:`Reliable` tag, if it has one.
        number: Number of the neighbor operation, if it is gossip.
    """

    key: str
    view: str | None = None
    number: int | None = None

    @classmethod
    def of(cls, channel: Channel) -> ChannelLabel:
        """Return the label of a channel.

        In a run that survives losses, a collective's channel begins with a ``Reliable`` tag, which
        names its members (the view), and that of a neighbor operation ends in its number. Other
        channels have only a key.
        """
        key = _wire.encode_channel(channel)
        if type(channel[0]) is Reliable:
            return cls(key, repr(channel[0]))
        return cls(key, None, channel[-1].number if type(channel[-1]) is Numbered else None)


@final
class WorkerReceipt(Pending):
    """A message, an answer or the result of a background operation that is awaited.

    Attributes:
        content: The result, an exception to raise, or ``PENDING``.
        convert: For an answer, returns the content from its values and its message.
        is_urgent: Whether it is given up after the timeout of gossip.
        was_late: Whether a failure or a rejoin has delayed it.
    """

    __slots__ = (
        "channel",
        "content",
        "convert",
        "is_urgent",
        "label",
        "source",
        "waiter",
        "was_late",
    )

    def __init__(self, source: int, channel: Channel, label: ChannelLabel | None = None) -> None:
        """Stand for one message or answer that is awaited from the rank ``source``."""
        self.source = source
        self.channel = channel
        self.label = label or ChannelLabel("")  # empty if no packet completes it
        self.content: Any = PENDING  # then the result, a `Missing`, or an exception
        self.convert: Convert | None = None  # set for the answer to a call, or a transfer's end
        # Gossip, which has a number, is given up as soon as its sender is silent.
        self.is_urgent = self.label.number is not None
        self.was_late = False  # whether a failure or a rejoin has delayed it
        self.waiter: threading.Condition | None = None  # notified on completion

    def complete(self, content: object) -> None:
        """Set the content and wake the waiting thread; the caller holds the lock."""
        self.content = content
        if self.waiter is not None:
            self.waiter.notify()


class JoinRequest(NamedTuple):
    """What a joiner asks the members for.

    Attributes:
        number: Counts its requests.
        joins: Whether it asks for the state and for admission, or only for a description.
        ranks: Those that must be admitted together; the first speaks for them.
    """

    number: int
    joins: bool
    ranks: list[int]


class Status(TypedDict, total=False):
    """What a worker tells all others about itself, as JSON; its tuples arrive as lists.

    Attributes:
        generation: The one that it has entered; ``None`` until then.
        can_resume: Whether its site has a checkpoint, or was told to start without one.
        request: The fields of its open :class:`JoinRequest`.
        donor: The rank whose offer it has accepted for that.
        listens: Whether it wants gossip before it is admitted.
        holds: Whether members must not begin a step of a plain loop, since it is choosing one.
        awaits: Its first step in such a loop, until a running worker has begun that.
        begun: The latest step that it has begun while a worker awaited one.
        admitted: The number of its first neighbor operation, and its ticket.
        joined: Whether it has rejoined.
        steps: The steps of the run when it did.
        unit: The first of the ranks that fail together with it; only that one can be a donor.
        is_shard: Whether each of those instead gets and gives a state of its own.
        finished: Whether its program has returned.
        last_step: The step after which it did.
        step_count: Then, the count of a script's rank, if it must equal that of the others.
        unfinished_at: A step at which the run was not complete.
        reported: False during the collectives of a report, and true after them.
        save: The latest round of saving that it knows, and the earliest step that it can save then.
        stop_at: The step after which it means to stop.
        stopped: Whether it has.
    """

    generation: int | None
    can_resume: bool
    request: tuple[int, bool, list[int]] | None
    donor: int | None
    listens: bool
    holds: bool
    awaits: int | None
    begun: int
    admitted: tuple[int, EncodedTicket]
    joined: bool
    steps: int
    unit: int
    is_shard: bool
    finished: bool
    last_step: int
    step_count: int | None
    unfinished_at: int
    reported: bool
    save: tuple[int, int]
    stop_at: int
    stopped: bool


class WorkerPhase(enum.Enum):
    """Where a worker is in its life, which the others derive from the ``Status`` that it sends.

    ::

                     founds a generation
        WAITING ------------------------------------------------.
           |                                                    v
           | finds members   a donor admits it   ends its last dry step   its program returns
           '---> CATCHING_UP --------------> ADMITTED ------> TRAINING --------------> FINISHED

    From any phase, a worker is LOST if it dies, raises, leaves early, or is silent while needed.
    The slot's next worker begins in WAITING.
    """

    WAITING = "has not entered a generation"
    CATCHING_UP = "runs dry, and no member waits for it"
    ADMITTED = "is counted on, but has not reached the step of the others"
    TRAINING = "takes part in the steps"
    FINISHED = "serves the others until they have finished too"
    LOST = "has no link to this worker, for good"


@dataclass(eq=False)
class Peer:
    """A worker, as this one knows it; this worker is its own peer too.

    Attributes:
        start: Number of earlier workers in its slot.
        life: Its number in the agreement; 0 for a founder.
        conversation: The packets to and from it.
        status: What it last told everyone about itself; empty until its first message.
        ticket: Set once it is a member.
        floor: Number of the first neighbor operation that it takes part in.
        missed: Highest such number that it had begun before it sent gossip to this worker.
        lost: Why this worker has given it up, if it has.
        is_suspect: Whether it has been silent for the timeout of gossip.
        changed_at: When that, or its loss, last changed [s].
        needed_at: When its silence began to hold something up [s].
        was_reached, was_silent: Whether its link has ever been up, and ever down.
        is_judged: Whether the store has confirmed its loss.
        early: Messages that have arrived before their receive, by key.
        awaited: Receipts without a message, by key.
        abandoned: The labels of receipts that were given up, and whose messages may still come.
    """

    rank: int
    start: int
    address: PeerAddress | None
    life: int = -1
    conversation: Conversation | None = None
    status: Status = field(default_factory=Status)
    ticket: Ticket | None = None
    floor: float = math.inf
    missed: int = -1
    lost: str | None = None
    is_suspect: bool = False
    changed_at: float = 0.0
    needed_at: float = math.inf
    was_reached: bool = False
    was_silent: bool = False
    is_judged: bool = False
    early: dict[str, deque[tuple[ChannelLabel, Message]]] = field(default_factory=dict)
    awaited: dict[str, deque[WorkerReceipt]] = field(default_factory=dict)
    abandoned: dict[str, deque[ChannelLabel]] = field(default_factory=dict)

    @property
    def phase(self) -> WorkerPhase:
        """Where it is in its life, as far as this worker knows."""
        if self.lost is not None:
            return WorkerPhase.LOST
        if self.has_finished:
            return WorkerPhase.FINISHED
        # A ticket means that it was admitted; it has joined once it is at the others' step.
        if self.ticket is not None:
            return WorkerPhase.TRAINING if self.has_joined else WorkerPhase.ADMITTED
        return (
            WorkerPhase.WAITING
            if self.status.get("generation") is None
            else WorkerPhase.CATCHING_UP
        )

    @property
    def request(self) -> JoinRequest | None:
        """What it asks for while it catches up."""
        fields = self.status.get("request")
        return JoinRequest(*fields) if fields and self.phase is WorkerPhase.CATCHING_UP else None

    @property
    def unit(self) -> tuple[int, int] | None:
        """What only the members that fail together have in common; ``None`` if it fails alone."""
        first = self.status.get("unit")
        return None if first is None or self.ticket is None else (first, int(self.floor))

    @property
    def is_member(self) -> bool:
        """Whether it is alive and has been admitted; it may have finished."""
        return self.ticket is not None and self.lost is None

    @property
    def has_finished(self) -> bool:
        """Whether its program has returned."""
        return bool(self.status.get("finished"))

    @property
    def has_joined(self) -> bool:
        """Whether it has reached the step of the others."""
        return self.life == 0 or bool(self.status.get("joined"))

    @property
    def listens(self) -> bool:
        """Whether it wants gossip; one that is far behind would only pile it up."""
        return self.ticket is not None or bool(self.status.get("listens"))
