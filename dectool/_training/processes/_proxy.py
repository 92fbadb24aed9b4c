"""What the simulator does for a rank: it times the messages, and says where their values are.

A rank that runs ahead learns where values are as soon as their senders have posted them, or have
entered the collective. It then computes while the simulator is still timing the transfer, so ranks
whose waits end at different simulated times compute at the same real time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, cast, final

from dectool._training.processes._dispatch import SimulatorPeer
from dectool._training.processes._remote_calls import Proxy, Reference
from dectool._training.processes._values import Lease
from dectool.communicator import Channel, Message
from dectool.communicator.arrays._packing import Buffer, Layout, same_layout
from dectool.communicator.operations._rounds import Rounds
from dectool.errors import ContractError
from dectool.sim._mailbox import MISSING, Mailbox, Receipt
from dectool.sim._operations import SimClock, SimOperations
from dectool.sim.stacked._on_device import list_sizes


@final
class Entry:
    """A rank's call of a collective.

    Args:
        buffers: Its buffers, of which only the sizes are kept.
        layout: Their layout.
        channel: That of the collective.
        offsets: Where the other ranks find each buffer in the shared file.
        lease: Keeps those blocks from being reused.

    Attributes:
        is_different: Whether its arrays differ from those of the first rank that has entered.
    """

    def __init__(
        self,
        buffers: Sequence[Buffer],
        layout: Layout | None,
        channel: Channel,
        offsets: Sequence[Any],
        lease: Lease,
    ) -> None:
        self.buffers = list_sizes(buffers)
        self.layout = layout
        self.channel = channel
        self.offsets = offsets
        self.lease = lease
        self.is_different = False

    def describe_arrays(self) -> tuple[Any, ...]:
        """Return what must be equal on all ranks."""
        sizes = [(buffer.shape, buffer.itemsize) for buffer in self.buffers]
        return sizes, self.layout and self.layout.signature


@final
class Expectation:
    """A receive request, which tracks both the arrival and the posting of its message."""

    def __init__(self, arrival: Receipt, posting: Receipt | None) -> None:
        self.arrival = arrival
        self.posting = posting


class _PendingCollective(NamedTuple):
    """The ranks that have entered a collective, and how to answer those that wait for all."""

    entries: dict[int, Entry]
    answers: dict[int, Callable[[Any], None]]

    def describe(self) -> tuple[dict[int, Any], Reference]:
        """Return each rank's offsets, and what keeps them valid."""
        offsets = {rank: entry.offsets for rank, entry in self.entries.items()}
        return offsets, Reference([entry.lease for entry in self.entries.values()])


@final
class Exchange:
    """Matches the values of all ranks, regardless of the time at which they arrive.

    Attributes:
        mailbox: Has each message from the moment it is posted.
        watchers: What to call when the message of a pending receive is posted.
        collectives: Those that not all ranks have entered, by channel and first rank.
    """

    def __init__(self) -> None:
        self.mailbox = Mailbox(0.0)
        self.watchers: dict[Receipt, Callable[[], None]] = {}
        self.collectives: dict[tuple[Channel, int], _PendingCollective] = {}


def _to_arrival(pending: Receipt | Expectation) -> Receipt:
    return pending.arrival if isinstance(pending, Expectation) else pending


@final
class StandIn:
    """The calls of one rank's process that involve values; ``ops`` is the calling task's group.

    Args:
        peer: The simulator's end of the connection to that process.
        exchange: That of all ranks.
    """

    def __init__(self, peer: SimulatorPeer, exchange: Exchange) -> None:
        self._peer = peer
        self._exchange = exchange

    def read_stamp(self, clock: SimClock) -> None:
        """Send the values of a deferred stamp with the next message."""
        self._peer.stamps.append(clock.read_stamp())

    # -- background tasks --------------------------------------------------------------------------

    def start_task(
        self, ops: SimOperations, conversation: int, ops_key: int, clock_key: int
    ) -> Any:
        """Start the task of a conversation; the keys are the promises of its group and clock."""

        def follow(task_ops: SimOperations) -> None:
            self._peer.follow_task(conversation, {ops_key: task_ops, clock_key: task_ops.clock})

        return ops.background(follow)

    def read_numbers(self, ops: SimOperations) -> tuple[Channel, int]:
        """Return the context of a task's operations, and the number of the first."""
        return ops.context, ops.first

    # -- messages ----------------------------------------------------------------------------------

    def post(self, ops: SimOperations, message: Message, dest: int, channel: Channel) -> None:
        """Send a message, and tell a rank that watches for it."""
        if not ops.engine.faulty:  # where a message can be lost, only its arrival counts
            posting = self._exchange.mailbox.put((ops.me, ops.world(dest), channel), message, 0.0)
            if posting is not None:
                posting.content = message
                self._exchange.watchers.pop(posting, lambda: None)()
        ops.post(message, dest, channel)

    def expect(self, ops: SimOperations, source: int, channel: Channel) -> Expectation:
        """Begin to receive the next message from ``source`` on ``channel``."""
        posting = None
        if not ops.engine.faulty:
            (posting,) = self._exchange.mailbox.take([(ops.world(source), ops.me, channel)])
        return Expectation(cast(Receipt, ops.expect(source, channel)), posting)

    def watch(self, expectations: Sequence[Expectation], receive: Proxy) -> None:
        """Pass some messages to a function in the rank's process once all have been posted."""
        postings = [cast(Receipt, expectation.posting) for expectation in expectations]
        self._watch_from(0, postings, receive)

    def _watch_from(self, first: int, postings: Sequence[Receipt], receive: Proxy) -> None:
        for index in range(first, len(postings)):
            if postings[index].content is MISSING:
                watcher = partial(self._watch_from, index + 1, postings, receive)
                self._exchange.watchers[postings[index]] = watcher
                return
        self._peer.notify(receive, [posting.content for posting in postings])

    def wait(self, ops: SimOperations, pending: Sequence[Receipt | Expectation]) -> list[Any]:
        """Block until all have arrived."""
        return ops.wait([*map(_to_arrival, pending)])

    def ready(self, ops: SimOperations, pending: Sequence[Receipt | Expectation]) -> bool:
        """Return whether all have arrived at the task's clock."""
        return ops.ready([*map(_to_arrival, pending)])

    def arrived(self, ops: SimOperations, pending: Receipt | Expectation) -> bool:
        """Do :meth:`ready` without letting other ranks catch up."""
        return ops.arrived(_to_arrival(pending))

    # -- collectives -------------------------------------------------------------------------------

    def follow_rounds(
        self,
        ops: SimOperations,
        entry: Entry,
        is_ahead: bool,
        rounds: Rounds,
        dtypes: Sequence[str],
        op: str | None,
        cuts: Sequence[Any] | None,
    ) -> tuple[dict[int, Any], Reference]:
        """Time the rounds of a collective; return where the inputs are that its result needs."""
        collective = self._enter(ops, entry, is_ahead)
        try:
            ops.follow_rounds(rounds, entry.buffers, dtypes, op, entry.channel, entry.layout, cuts)
        finally:
            collective.answers.pop(ops.rank, None)
        return _conclude(collective, ops.rank)

    def trade_rows(
        self, ops: SimOperations, entry: Entry, is_ahead: bool
    ) -> tuple[dict[int, Any], Reference]:
        """Time the rounds in which each rank sends each other a row; return where those are."""
        assert entry.layout is not None
        collective = self._enter(ops, entry, is_ahead)
        try:
            ops.trade_rows(entry.buffers, entry.layout, entry.channel)
        finally:
            collective.answers.pop(ops.rank, None)
        return _conclude(collective, ops.rank)

    def _enter(self, ops: SimOperations, entry: Entry, is_ahead: bool) -> _PendingCollective:
        """Add a rank to a collective; the last one answers all that are ahead."""
        collectives = self._exchange.collectives
        key = entry.channel, ops.world(0)
        collective = collectives.setdefault(key, _PendingCollective({}, {}))
        collective.entries[ops.rank] = entry
        if is_ahead:
            collective.answers[ops.rank] = partial(
                self._peer.answer_early, self._peer.conversation()
            )
        first = next(iter(collective.entries.values()))
        if entry.describe_arrays() == first.describe_arrays():
            entry.layout = first.layout  # rounds compare identical layouts fastest
        else:
            entry.is_different = True
        if len(collective.entries) == ops.size:
            del collectives[key]
            # If the arrays differ, the rounds report it.
            if not any(other.is_different for other in collective.entries.values()):
                description = collective.describe()
                for answer in collective.answers.values():
                    answer(description)
        return collective


def _conclude(collective: _PendingCollective, rank: int) -> tuple[dict[int, Any], Reference]:
    """Return the answer of a rank whose rounds have ended; all that it depends on have entered.

    Raises:
        ContractError: Ranks have passed different arrays, which its own rounds have not shown.
    """
    local = collective.entries[rank]
    for other, entry in collective.entries.items():
        if (local.is_different or entry.is_different) and (
            entry.describe_arrays() != local.describe_arrays()
        ):
            description = f"rank {rank} and rank {other} in {local.channel[-2]}"
            if local.layout is not None:
                same_layout(local.layout, entry.layout, description)
            raise ContractError(f"{description} passed arrays of different sizes")
    return collective.describe()
