"""One-sided windows in virtual time.

Writes are queued in a heap at their target. When the target next accesses the window, it applies
all writes that have arrived by its clock, ordered by (arrival, source, number). This costs one
event per operation of the owner and none per message: only requests (get, mutex) and awaited
arrivals are events. Writes that arrived before the engine's time are applied when the next write is
queued, so a window stores only its slots and the writes in flight, however rarely its owner
accesses it.

A blocking put completes on arrival; the acknowledgment takes no time.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast, final

from dectool.communicator import Channel, Message, Pending
from dectool.communicator.arrays._packing import Buffer, own
from dectool.communicator.operations import Missing
from dectool.communicator.operations._membership import Reliable
from dectool.communicator.windows._cells import (
    Cell,
    Opening,
    Remote,
    Store,
    apply,
    increase,
    look,
    update_mean,
)
from dectool.errors import UnsupportedOperation
from dectool.sim._event_loop import PASSED
from dectool.sim._mailbox import MISSING, Receipt
from dectool.sim._mass import Mass
from dectool.sim._task import RankState

if TYPE_CHECKING:
    from dectool.sim._operations import SimOperations
    from dectool.sim.faults._engine import FaultyEngine

_CHECK_EVERY = 64
"""Operations per rank, on average, between two checks of a push-sum window's mass."""

_NOT_OPEN = "which has not opened the window yet"


class Arriving(NamedTuple):
    """A write in flight to a rank's part; tuples sort in the order in which they are applied.

    Attributes:
        arrival: Time of arrival [s].
        source: Rank that sent it.
        number: Sequence number among the messages of the window.
        remote: Operation to apply to the target's cells.
        content: List with the value; emptied once a later put supersedes it.
    """

    arrival: float
    source: int
    number: int
    remote: Remote
    content: list[Message]


@final
class WindowParts:
    """The parts of all ranks in one window.

    Args:
        name: Name of the window.
        mass: Conservation check of a push-sum window, else ``None``.
        forget: Called when the last rank has closed the window.
    """

    def __init__(self, name: str, mass: Mass | None, forget: Callable[[], object]) -> None:
        self.name = name
        self.mass = mass
        self.parts: dict[int, SimStore] = {}
        self.vacancies: dict[int, _Vacancy] = {}
        self.opened_at: dict[int, float] = {}
        self._places: dict[int, int] = {}
        self.messages = 0
        self.losses = 0
        self._forget = forget
        self._left = 0
        self._operations = 0
        self._rests_until = 0

    def join(self, part: SimStore, rank: int, time: float) -> None:
        """Register a rank's part at a time [s], replacing the one from before a crash."""
        self.opened_at.setdefault(rank, time)
        self._places.setdefault(rank, len(self._places))
        former = self.parts.get(rank)
        if former is not None and former.closed:
            self._left -= 1
        self.parts[rank] = part

    def count(self) -> None:
        """Count an operation; check the mass at intervals."""
        self._operations += 1
        due = self._operations % (_CHECK_EVERY * len(self.parts)) == 0
        if due and self.mass is not None and self._operations >= self._rests_until:
            self.check()
            # A check visits all messages under way, so it comes less often while there are many.
            self._rests_until = self._operations + self.mass.flying

    def leave(self) -> None:
        """Count a rank that has closed its part; the last one removes the window.

        Raises:
            WindowError: Mass was created or lost.
        """
        self._left += 1
        if self._left == len(self.parts):
            # Parts close only after those of all neighbors have been opened, so none will follow.
            self.check()
            self._forget()
            for part in self.parts.values():
                part.part()
            self.parts.clear()

    def check(self) -> None:
        """Check the mass of a push-sum window.

        Raises:
            WindowError: Mass was created or lost.
        """
        if self.mass is not None:
            there = [part for part in self.parts.values() if part.gone is None]
            cells = [cell for part in there for cell in part.cells]
            self.mass.check(self.name, cells)

    def lose(self, rank: int, words: str, told: float) -> None:
        """Mark the part of a crashed rank as lost, and notify ranks that wait for it.

        Args:
            rank: Global rank.
            words: Text for error messages: what happened to the rank.
            told: Time at which other ranks detect the crash [s].
        """
        lost = self.parts.get(rank)
        if lost is None or lost.gone is not None:
            return
        self.losses += 1
        lost.go(words, told)
        neighbors = sorted(lost.neighbors & self.parts.keys(), key=self._places.__getitem__)
        for neighbor in neighbors:
            self.parts[neighbor].do_without(lost, told)

    def find(self, state: RankState, like: Cell, words: str, told: float) -> SimStore:
        """Return a rank's part, or a stand-in if the rank has never opened the window."""
        if state.rank in self.parts:
            return self.parts[state.rank]
        if state.rank not in self.vacancies:
            self.losses += 1
            self.vacancies[state.rank] = _Vacancy(state, like, (words, told))
        return cast(SimStore, self.vacancies[state.rank])


@final
class _Vacancy:
    """What the neighbors use of a lost part, for a rank that was down when they opened theirs."""

    _waiting = None
    _connected = False

    def __init__(self, state: RankState, like: Cell, gone: tuple[str, float]) -> None:
        self._state = state
        self.own = like
        self.gone = gone
        self.slots = defaultdict[int, Cell](lambda: Cell((), 0.0))


@final
class SimStore(Store):
    """One simulated rank's part of a window.

    Args:
        ops: Operations of the rank.
        opening: Settings and initial value of the window.
        channel: Channel of the window's messages.
        window: The parts of all ranks.
    """

    def __init__(
        self, ops: SimOperations, opening: Opening, channel: Channel, window: WindowParts
    ) -> None:
        self._ops = ops
        self._engine = ops.engine
        self._channel = channel
        self._window = window
        self._state = ops.task.state
        self._peers: dict[int, SimStore] = {}
        self._inbox: list[Arriving] = []
        self._seen: tuple[Buffer, ...] | None = None  # the value before adds that the rank missed
        self._newest: dict[int, float] = {}
        self._last: dict[int, list[Arriving]] = {source: [] for source in opening.sources}
        self._waiting: Receipt | None = None
        self._waits_for: Sequence[SimStore] = ()
        self._holder: SimStore | None = None
        self._queue: deque[tuple[SimStore, Receipt]] = deque()
        self._held: dict[int, SimStore] = {}
        self._has_means = opening.has_means
        self._mean_readers: dict[int, list[tuple[SimStore, Receipt]]] = {}  # by number of the mean
        # Other ranks read a mean of the slots at any time, so its writes are never applied early.
        self._reading = int(opening.has_means)
        self._connected = False
        self.closed = False
        self.gone: tuple[str, float] | None = None
        self._push_sum = opening.push_sum
        weight = 1.0 if opening.push_sum else 0.0
        self.own = Cell(opening.buffers, weight)
        self.slots = {source: Cell(opening.first_slot(), 0.0) for source in opening.sources}
        self.layout = opening.layout
        self.decode = opening.decode
        self._former = window.parts.get(self._state.rank)
        self._members = sorted({*opening.sources, *opening.destinations} - {ops.rank})
        self.neighbors = {*map(ops.world, self._members), self._state.rank}
        window.join(self, self._state.rank, ops.task.clock)
        if self._engine.sampler is not None:
            self._state.windows[channel] = self
        if window.mass is not None:
            window.mass.join(opening.buffers)

    @property
    def invitation(self) -> bytes:
        """Empty: all parts are in one process."""
        return b""

    def connect(self, invitations: dict[int, bytes]) -> None:
        """Look up the parts of the neighbors; one without an invitation may be down."""
        ops, window = self._ops, self._window
        for rank in self._members:
            state = self._engine.ranks[ops.world(rank)]
            self._peers[rank] = window.find(state, self.own, _NOT_OPEN, ops.task.clock)
        self._peers[ops.rank] = self
        self._connected = True
        former = self._former or window.vacancies.pop(self._state.rank, None)
        self._former = None
        if former is None:
            return
        for source, slot in self.slots.items():  # fences rely on the counts in the old cells
            kept = self.slots[source] = former.slots[source]
            kept.buffers = slot.buffers
            kept.weight = 0.0
        for peer in self._peers.values():
            if peer._connected:
                peer._peers[ops.rank] = self

    def reconnect(self) -> bool:
        """Connect without a handshake, if a neighbor has had its own while this rank was down.

        Raises:
            UnsupportedOperation: It is a push-sum window, and the rank had a part before.
        """
        former, opened_at = self._former, self._window.opened_at
        others = [*map(self._ops.world, self._members)]
        has_greeted = former is not None and former._connected
        is_late = any(opened_at.get(rank, math.inf) < self._state.started_at for rank in others)
        if not (has_greeted or is_late):
            return False
        if self._push_sum and former is not None:
            raise UnsupportedOperation(
                f"rank {self._ops.rank} restarted and cannot rejoin push-sum window "
                f"{self._window.name!r}, since its mass was lost; omit restart_after, or use an "
                "algorithm without push-sum windows"
            )
        self.connect({})
        for rank in () if has_greeted else others:
            part = self._window.parts.get(rank)
            if part is None or not part._connected:  # it must not wait for a handshake
                engine = cast("FaultyEngine", self._engine)
                engine.omit((self._state.rank, rank, self._channel), self._ops.task.clock)
        return True

    # -- what arrives --------------------------------------------------------------------------

    def settle(self) -> None:
        """Let all ranks catch up with this one's clock, then apply the writes that have arrived."""
        task = self._ops.task
        self._engine.catch_up(task)
        if self._inbox:
            self._drain(task.clock, by_owner=True)
        self._seen = None

    @property
    def seen(self) -> tuple[Buffer, ...]:
        """This rank's value when it last used the window; kept only in a sampled run."""
        return self._seen or self.own.buffers

    def _drain(self, until: float, *, by_owner: bool = False) -> None:
        keeps_seen = not by_owner and self._engine.sampler is not None
        inbox = self._inbox
        while inbox and inbox[0].arrival <= until:
            message = heapq.heappop(inbox)
            if keeps_seen and self._seen is None and message.remote.kind == "add":
                self._seen = own(self.own.buffers)
            last = self._last[message.source]
            if last and last[0].arrival == message.arrival:
                last.clear()
            self._take_in(message)

    def peek(self, time: float) -> Buffer | None:
        """Return the first array of the value at a time [s], if a rank has added to it by then.

        It applies no write, so the rank cannot tell that it was read.
        """
        adds = [
            write for write in self._inbox if write.remote.kind == "add" and write.arrival <= time
        ]
        if not (adds or self.own.has_adds):
            return None
        value = own(self.own.buffers)
        for write in sorted(adds):
            increase(value, self.decode(write.content[0]), write.remote.factor, self.layout.dtypes)
        return value[0]

    def _take_in(self, message: Arriving) -> None:
        slot = self.slots[message.source]
        if not message.content:
            slot.version += 1
            slot.received += 1
            return
        buffers = self.decode(message.content[0])
        apply(self.own, slot, message.remote, buffers, self.layout.dtypes)
        if self._window.mass is not None:
            self._window.mass.land(message.number)

    def _push(self, message: Arriving) -> None:
        """Apply a write if no rank can still observe it as pending; otherwise queue it."""
        arrival = message.arrival
        if self._inbox and not self._reading:
            self._drain(self._engine.env._now * PASSED)
        if message.remote.kind == "add":
            heapq.heappush(self._inbox, message)
        else:
            # A slot has one writer, whose writes come in order, and one reader, whose clock only
            # grows.
            last = self._last[message.source]
            if not last and not self._reading and arrival <= self._ops.task.clock:
                self._take_in(message)
            else:
                if last and last[0].arrival < arrival:
                    last.clear()
                if message.remote.kind == "put":
                    for hidden in last:
                        hidden.content.clear()
                    last.clear()
                last.append(message)
                heapq.heappush(self._inbox, message)
        if self._has_means:
            self._at_or_now(arrival, lambda: self._answer_means(arrival))
        if self._waiting is not None:
            self._engine.at(arrival, partial(self._wake, arrival))

    def _wake(self, arrival: float) -> None:
        if self._waiting is not None and self._waiting.content is MISSING:
            self._engine.complete(self._waiting, None, arrival)

    # -- operations ----------------------------------------------------------------------------

    def send(
        self, message: Message, shares: Sequence[tuple[int, Remote]], extra: int
    ) -> list[Pending]:
        """Send the value to each destination in turn; each receipt completes on arrival there."""
        kept, window = Message(own(message.buffers), message.layout), self._window
        first = window.messages
        window.messages += len(shares)
        if window.mass is not None:
            # Recorded together, since another rank may check the mass while these are being sent.
            values = self.decode(kept)
            for number, (_, remote) in enumerate(shares, first):
                window.mass.leave(number, remote, values)
        pending: list[Pending] = [
            self._send_one(kept, dest, remote, number, kept.nbytes + extra)
            for number, (dest, remote) in enumerate(shares, first)
        ]
        window.count()
        return pending

    def _send_one(
        self, message: Message, dest: int, remote: Remote, number: int, nbytes: int
    ) -> Receipt:
        target = self._peers[dest]
        receipt = Receipt((target._state.rank, self._state.rank, self._channel), 0.0)
        come = partial(self._land, target, receipt, number, remote, message)
        lost = partial(self._lose, target, receipt, number)
        self._engine.carry(self._ops.task, target._state.rank, nbytes, self._channel, come, lost)
        return receipt

    def _land(
        self,
        target: SimStore,
        receipt: Receipt,
        number: int,
        remote: Remote,
        message: Message,
        arrival: float,
    ) -> None:
        """Hand a write to its target, once the time of its arrival [s] is known."""
        if target.gone is not None:
            self._lose(target, receipt, number, *target.gone)
            return
        source = self._ops.rank
        # Messages between the same two ranks on one window never overtake each other.
        arrival = target._newest[source] = max(arrival, target._newest.get(source, 0.0))
        target._push(Arriving(arrival, source, number, remote, [message]))
        self._engine.complete(receipt, None, arrival)

    def _lose(
        self, target: SimStore, receipt: Receipt, number: int, words: str, told: float
    ) -> None:
        """Account for a write that never arrives, as this rank learns at time ``told`` [s]."""
        if self._window.mass is not None:
            self._window.mass.lose(number)
        target.slots[self._ops.rank].received += 1
        if target._waiting is not None:  # a fence may wait for this count
            self._engine.at(told, partial(target._wake, told))
        self._miss(receipt, words, told)

    def _miss(self, receipt: Receipt, words: str, told: float) -> None:
        """Complete a receipt with a :class:`Missing`, because no message will arrive."""
        target, me, channel = receipt.key
        missing = Missing((target, me, channel), words, told, peer=False)
        self._engine.complete(receipt, missing, max(told, receipt.arrival))

    def read(self, sources: Sequence[int]) -> list[Pending]:
        """Request the value of each source in turn, as it is when the request arrives."""
        self._reading += 1
        return [self._read_one(self._peers[source]) for source in sources]

    def on_answer(self) -> None:
        """Allow incoming writes to be applied early again.

        While a get is unanswered, writes that arrived after this rank last accessed the window must
        stay queued, since they apply after the answer.
        """
        self._reading -= 1

    def _read_one(self, source: SimStore) -> Receipt:
        nbytes = Message(source.own.buffers, None).nbytes

        def answer(receipt: Receipt, at: float) -> None:
            source._drain(at)
            source._reply(self, receipt, look(source.own), nbytes, at)

        return self._ask(source, answer, counted=nbytes)

    def read_mean(self, source: int, number: int, into: Sequence[Buffer]) -> Pending:
        """Request the mean of a rank's slots, which is sent when the last shard arrives there."""
        target = self._peers[source]

        def asked(receipt: Receipt, at: float) -> None:
            if target.gone is not None:
                self._miss(receipt, *target.gone)
                return
            target._mean_readers.setdefault(number, []).append((self, receipt))
            target._answer_means(at)

        nbytes = sum(buffer.nbytes for buffer in into)
        return self._ask(target, asked, None if target is self else nbytes)

    def _answer_means(self, at: float) -> None:
        """Answer the requests for the means that are complete at time ``at`` [s]."""
        self._drain(at)
        for number in list(self._mean_readers):
            if update_mean(self.own, self.slots, number, self.layout.dtypes):
                mean = look(self.own)
                nbytes = sum(buffer.nbytes for buffer in mean.buffers)
                for reader, receipt in self._mean_readers.pop(number):
                    self._reply(reader, receipt, mean, nbytes, at)

    def _at_or_now(self, time: float, call: Callable[[], None]) -> None:
        """Call a function at a time [s]; if that is now, before other ranks take their turn."""
        if time * PASSED <= self._engine.env.now:
            call()
        else:
            self._engine.at(time, call)

    def _ask(
        self,
        target: SimStore,
        answer: Callable[[Receipt, float], None],
        counted: int | None,
        *what: str,
        reliable: bool = False,
    ) -> Receipt:
        """Send a request; ``answer`` is called with the receipt and the time of arrival [s]."""
        engine, rank = self._engine, target._state.rank
        receipt = Receipt((rank, self._state.rank, (*self._channel, *what)), 0.0)

        def come(arrival: float) -> None:
            if target.gone is not None:
                self._miss(receipt, *target.gone)
            else:
                schedule = self._at_or_now if self._has_means else engine.at
                schedule(arrival, partial(answer, receipt, arrival))

        lost = partial(self._miss, receipt)
        engine.carry(self._ops.task, rank, 0, self._route(reliable), come, lost, counted)
        return receipt

    def _route(self, reliable: bool) -> Channel:
        """Return a message's channel; a lost grant or release would lock a mutex forever."""
        return (Reliable(), *self._channel) if reliable and self._ops.loses else self._channel

    def _reply(
        self,
        to: SimStore,
        receipt: Receipt,
        content: Any,
        nbytes: int,
        at: float,
        *,
        reliable: bool = False,
    ) -> None:
        """Send the answer to a request at time ``at`` [s]."""
        engine = self._engine
        engine.reply(
            self._state.rank,
            to._state.rank,
            nbytes,
            at,
            self._route(reliable),
            partial(engine.complete, receipt, content),
            partial(to._miss, receipt),
        )

    def wait(self, done: Callable[[], bool], sources: Sequence[int]) -> Missing | None:
        """Wait for arrivals until ``done()`` is true or one of the sources has crashed."""
        task, peers = self._ops.task, [self._peers[source] for source in sources]
        while True:
            self.settle()
            if done():
                return None
            first = peers[0] if peers else self
            receipt = Receipt((first._state.rank, self._state.rank, self._channel), 0.0)
            self._waiting, self._waits_for = receipt, peers
            for peer in peers if self._window.losses else ():
                if peer.gone is not None:
                    self._miss(receipt, peer.gone[0], max(task.clock, peer.gone[1]))
                    break
            if self._inbox:
                arrival = self._inbox[0].arrival
                self._engine.at(arrival, partial(self._wake, arrival))
            try:
                (content,) = self._engine.wait(task, [receipt])
            finally:
                self._waiting, self._waits_for = None, ()
            if isinstance(content, Missing):
                return content

    # -- mutex ---------------------------------------------------------------------------------

    def acquire(self, owner: int) -> Missing | None:
        """Request the mutex of a rank, and wait for the answer."""
        target = self._peers[owner]
        self.settle()

        def asked(receipt: Receipt, at: float) -> None:
            if target._holder is None:
                target._grant(self, receipt, at)
            else:
                target._queue.append((self, receipt))

        receipt = self._ask(target, asked, None, "lock")
        (content,) = self._engine.wait(self._ops.task, [receipt])
        if isinstance(content, Missing):
            return content
        self._held[owner] = target
        return None

    def release(self, owner: int) -> None:
        """Release the mutex of a rank."""
        target = self._held.pop(owner)
        self.settle()
        self._ask(target, lambda receipt, at: target._release_mutex(self, at), None, reliable=True)

    def _release_mutex(self, who: SimStore, at: float) -> None:
        if self._holder is who:
            self._holder = None
            if self._queue:
                self._grant(*self._queue.popleft(), at)

    def _grant(self, who: SimStore, receipt: Receipt, at: float) -> None:
        self._holder = who
        self._reply(who, receipt, None, 0, at, reliable=True)

    # -- faults --------------------------------------------------------------------------------

    @property
    def cells(self) -> tuple[Cell, ...]:
        """This rank's value and slots."""
        return (self.own, *self.slots.values())

    def go(self, words: str, told: float) -> None:
        """Mark this part as lost, along with its cells and the writes in flight to it."""
        self.gone = (words, told)
        mass = self._window.mass
        if mass is not None:
            for message in self._inbox:
                mass.lose(message.number)
            mass.bury(self.cells)
        for message in self._inbox:
            self.slots[message.source].received += 1
        self._inbox.clear()
        for who, receipt in itertools.chain(self._queue, *self._mean_readers.values()):
            who._miss(receipt, words, told)
        self._mean_readers.clear()

    def do_without(self, lost: SimStore, told: float) -> None:
        """Stop waiting for a lost part, and release its mutexes once the crash is detected."""
        waiting = self._waiting
        if waiting is not None and waiting.content is MISSING and lost in self._waits_for:
            assert lost.gone is not None
            self._miss(waiting, *lost.gone)
        self._queue = deque(entry for entry in self._queue if entry[0] is not lost)
        if self._holder is lost:
            self._engine.at(told, lambda: self._release_mutex(lost, told))

    def absent(self) -> dict[int, Missing]:
        """Return a :class:`Missing` for each neighbor whose crash has been detected.

        This queries the neighbors' parts rather than the fault plan, because a restarted rank is
        absent until it has opened the window again.
        """
        self.settle()
        if not self._window.losses:
            return {}
        clock, me = self._ops.task.clock, self._state.rank
        return {
            rank: Missing((part._state.rank, me, self._channel), *part.gone, peer=True)
            for rank, part in self._peers.items()
            if part.gone is not None and part.gone[1] <= clock
        }

    # -- accounts ------------------------------------------------------------------------------

    def on_inject(self, old: Sequence[Buffer], new: Sequence[Buffer]) -> None:
        """Account for a new value that the program has set."""
        if self._window.mass is not None:
            self._window.mass.inject(old, new)

    def on_collect(self) -> None:
        """Account for the rounding operations of a ``collect``."""
        if self._window.mass is not None:
            self._window.mass.move(len(self.slots) + 1)
        self._window.count()

    def record_ages(self, ages: dict[int, float]) -> None:
        """Record the age [s] of each neighbor value used."""
        trace = self._engine.trace
        if trace is not None:
            rank, now = self._state.rank, self._ops.clock.now()
            for source, age in ages.items():
                if age < math.inf:
                    trace.use(rank, self._ops.world(source), now, age, self._window.name)

    def close(self) -> None:
        """Close this part; neighbors may still read and write it until they have closed theirs."""
        # A part that is not connected yet stays for its neighbors to find. One that is still open
        # when the run ends stays for the final check of mass.
        if self._connected and not self.closed and not self._engine.over:
            self.closed = True
            self._state.windows.pop(self._channel, None)
            self._window.leave()

    def part(self) -> None:
        """Drop the references to neighbors, so that memory is freed early."""
        self._peers = {}
