"""One-sided windows. The receiving thread applies each request, whatever the program is doing.

Invariant: the requests of one worker are applied in the order in which it has made them, and a lost
worker neither holds nor awaits a mutex.
"""

from __future__ import annotations

import itertools
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, cast, final

from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._peers import Peer, WorkerReceipt
from dectool.backends.elastic._wire import encode_channel
from dectool.communicator import Channel, Message, Pending
from dectool.communicator.arrays._packing import Buffer, own
from dectool.communicator.operations import Missing
from dectool.communicator.windows._cells import (
    Cell,
    Opening,
    Remote,
    Snapshot,
    Store,
    apply,
    look,
    update_mean,
)
from dectool.errors import WindowError

if TYPE_CHECKING:
    from dectool.backends._jobs._records import WallClock
    from dectool.backends.elastic._operations import ElasticOperations


@final
class _LockedCell(Cell):
    def __init__(self, buffers: tuple[Buffer, ...], weight: float) -> None:
        super().__init__(buffers, weight)
        self._lock = threading.Lock()

    def exclusive(self) -> AbstractContextManager[Any]:
        return self._lock


@final
class WindowServer:
    """Handles the requests to a worker's windows.

    A request names a window by its channel and, unless one of the two workers has restarted since
    it was opened, by a number that tells it from a later window of the same name.
    """

    def __init__(self, mailbox: WorkerMailbox) -> None:
        """Serve the peers' one-sided requests to this worker's windows, on the receiving thread."""
        self._mailbox = mailbox
        self.numbers = itertools.count()  # tell a window from a later one of the same name
        self.open: dict[str, MessageStore] = {}  # by the text of their channel
        mailbox.handlers["window"] = self._serve
        mailbox.observers.append(self._observe)  # releases the mutexes of lost peers

    def _serve(
        self, peer: Peer, message: Message, call: str, key: str, number: int | None, *request: Any
    ) -> None:
        """Apply a request to the window ``key``; a lock is answered when it is granted.

        ``number`` tells the window from a later one of the same name, and ``None`` matches any.
        Every successful answer has a value, which is the time of the content for a read and
        otherwise a placeholder. An answer without values means that the window was freed.
        """
        mailbox = self._mailbox
        store = self.open.get(key)
        if store is None or number not in (None, store.number):
            mailbox.answer(peer, call)  # without values: freed while the request was in flight
            return
        match request:
            case ["write", source, remote]:
                slot = store.slots[source]
                buffers = store.decode(message)
                apply(store.own, slot, Remote(*remote), buffers, store.layout.dtypes)
                mailbox.answer(peer, call, 0.0)
                # The program may be waiting for this write.
                mailbox.wake_all()
                self._answer_means(store)
            case ["mean", wanted]:
                with mailbox.lock:
                    store.mean_readers.setdefault(wanted, []).append((peer, call))
                self._answer_means(store)
            case ["read"]:
                snapshot = look(store.own)
                mailbox.answer(peer, call, snapshot.time, message=Message(snapshot.buffers, None))
            case ["lock"]:
                with mailbox.lock:
                    store.queue.append((peer, call))
                    # The mutex was free. Otherwise `_dequeue` answers when it is this peer's turn.
                    if len(store.queue) == 1:
                        mailbox.answer(peer, call, 0.0)
            case ["unlock"]:
                with mailbox.lock:
                    self._dequeue(store, peer)
                    mailbox.answer(peer, call, 0.0)

    def _answer_means(self, store: MessageStore) -> None:
        """Answer the requests for the means that are complete, with their time and number."""
        for number in list(store.mean_readers):
            if update_mean(store.own, store.slots, number, store.layout.dtypes):
                with self._mailbox.lock:
                    readers = store.mean_readers.pop(number, [])
                mean = look(store.own)
                message = Message(mean.buffers, None)
                for peer, call in readers:
                    self._mailbox.answer(peer, call, mean.time, mean.weight, message=message)

    def _dequeue(self, store: MessageStore, peer: Peer) -> None:
        """Remove a worker from the queue of a mutex, whose first entry is the holder.

        If it held the mutex, the next worker gets it, through the answer to its lock request.
        """
        held = bool(store.queue) and store.queue[0][0] is peer
        store.queue = deque(entry for entry in store.queue if entry[0] is not peer)
        if held and store.queue:
            self._mailbox.answer(*store.queue[0], 0.0)

    def _observe(self, peer: Peer) -> None:
        """Release the mutexes that a lost peer holds or awaits."""
        for store in [*self.open.values()] if peer.lost else ():
            self._dequeue(store, peer)


@final
class MessageStore(Store):
    """A rank's part of a window.

    Attributes:
        number: Tells it from other windows of this worker.
        queue: The holder of the mutex and the workers that wait for it, each with its call.
        mean_readers: Likewise those that wait for a mean, by its number.
    """

    def __init__(self, ops: ElasticOperations, opening: Opening, service: WindowServer) -> None:
        """Create this rank's part of a one-sided window, and let ``service`` serve it."""
        self._ops = ops
        self._mailbox = ops.mailbox
        self._service = service
        self._channel: Channel = (*ops.context, "window", opening.name)
        self._key = encode_channel(self._channel)
        self._neighbors = {ops.rank, *opening.sources, *opening.destinations}
        # Each rank numbers its windows. Requests carry the receiver's number, so that they do not
        # reach a later window of the same name.
        self._numbers: dict[Peer, int] = {}
        self.number = next(service.numbers)
        # The holder of the mutex, then those that wait for it, each with the id of its call.
        self.queue: deque[tuple[Peer, str]] = deque()
        self.mean_readers: dict[int, list[tuple[Peer, str]]] = {}
        # This rank's value with its push-sum weight, and a slot for what each source writes.
        self.own = _LockedCell(opening.buffers, 1.0 if opening.push_sum else 0.0)
        self.slots = {source: _LockedCell(opening.first_slot(), 0.0) for source in opening.sources}
        for slot in self.slots.values():
            # A fence's message arrives after the sender's earlier writes have been applied, so
            # there is nothing to count; counts would not survive a restart either.
            slot.received = sys.maxsize
        self.layout = opening.layout
        self.decode = opening.decode
        service.open[self._key] = self

    @property
    def invitation(self) -> bytes:
        """The number of the window."""
        return self.number.to_bytes(8, "little")

    def reconnect(self) -> bool:
        """Return whether the neighbors have opened the window with an earlier worker."""
        return self._ops.rejoining

    def connect(self, invitations: dict[int, bytes]) -> None:
        """Remember the neighbors' numbers."""
        for rank, invitation in invitations.items():
            self._numbers[self._find(rank)] = int.from_bytes(invitation, "little")

    def settle(self) -> None:
        """Let the receiving thread apply what has arrived, if the program only polls."""
        cast("WallClock", self._ops.clock).ring()
        time.sleep(0)

    def _find(self, rank: int) -> Peer:
        return self._mailbox.find(self._ops.world(rank), self._channel)

    def _explain_absence(self, rank: int) -> Missing | None:
        """Return why a neighbor cannot serve requests, or ``None`` if it can."""
        peer = self._find(rank)
        me = self._mailbox.me
        # A restarted worker has not joined until it has caught up with the others' step.
        if peer is me or (peer.is_member and peer.has_joined and me.has_joined):
            return None
        reason = f"which {peer.lost or 'does not take part in the same step'}"
        return Missing(
            (peer.rank, me.rank, self._channel), reason, self._ops.clock.now(), peer=True
        )

    def _request(
        self, rank: int, kind: str, *args: object, message: Message | None = None
    ) -> WorkerReceipt:
        """Send a request to a rank's part of the window; return the receipt of its answer.

        ``kind`` is "write", "read", "mean" or "lock". If the rank cannot serve requests, nothing is
        sent and the receipt already holds a :class:`Missing`.
        """
        mailbox = self._mailbox
        peer = self._find(rank)
        start = time.perf_counter()
        channel = (*self._channel, kind) if kind == "lock" else self._channel
        if (absent := self._explain_absence(rank)) is not None:
            (receipt := WorkerReceipt(peer.rank, channel)).content = absent
            return receipt
        sent_bytes = None if message is None else message.nbytes

        def convert(values: list[float], answer: Message | None) -> Snapshot | WindowError | None:
            """Return the result of an answer; one without values comes from a freed window."""
            if not values:
                text = f"window {self._channel[-1]!r} was freed by rank {peer.rank}"
                # A write to a freed window is dropped, as its caller needs no result.
                return WindowError(text) if kind in ("read", "lock") else None
            if mailbox.recorder is not None and sent_bytes is not None:
                mailbox.recorder.record_transfer(
                    mailbox.me.rank, peer.rank, sent_bytes, start, channel
                )
            if mailbox.recorder is not None and answer is not None:
                ends = peer.rank, mailbox.me.rank
                mailbox.recorder.record_transfer(*ends, answer.nbytes, start, channel)
            # Only a read is answered with arrays; its first value is the time of their content.
            return None if answer is None else Snapshot(answer.buffers, *values)

        # Wait if too many bytes are in flight to this peer.
        mailbox.throttle(peer, channel)
        request = self._key, self._numbers.get(peer), kind, *args
        return mailbox.call(
            peer,
            "window",
            *request,
            message=message,
            channel=channel,
            convert=convert,
            is_urgent=kind != "lock" or peer.is_suspect,  # a late grant would never be returned
        )

    def send(
        self, message: Message, shares: Sequence[tuple[int, Remote]], extra: int
    ) -> list[Pending]:
        """Send the value to each destination; each receipt completes once it is applied.

        ``shares`` pairs each destination with the operation to apply there, and ``extra`` is the
        number of bytes to count for each besides those of the message.
        """
        self._mailbox.count(len(shares), len(shares) * (message.nbytes + extra))
        # Neighbors may add to this rank's own cell meanwhile, so `look` copies it under its lock.
        is_live = message.buffers is self.own.buffers
        snapshot = Message(look(self.own).buffers if is_live else message.buffers, None)
        # A write to this rank itself bypasses serialization, so it is given copies.
        if any(dest == self._ops.rank for dest, _ in shares):
            snapshot = Message(own(snapshot.buffers), None)
        return [
            self._request(dest, "write", self._ops.rank, remote, message=snapshot)
            for dest, remote in shares
        ]

    def read(self, sources: Sequence[int]) -> list[Pending]:
        """Request the value of each source."""
        nbytes = sum(buffer.nbytes for buffer in self.own.buffers)
        self._mailbox.count(len(sources), len(sources) * nbytes)
        return [self._request(source, "read") for source in sources]

    def read_mean(self, source: int, number: int, into: Sequence[Buffer]) -> Pending:
        """Request the mean of a rank's slots, which is sent when the last shard arrives there."""
        if source != self._ops.rank:
            self._mailbox.count(1, sum(buffer.nbytes for buffer in into))
        return self._request(source, "mean", number)

    def wait(self, done: Callable[[], bool], sources: Sequence[int]) -> Missing | None:
        """Block until ``done()``, or until one of the sources is gone or has finished.

        Returns ``None`` if it is done, and otherwise the :class:`Missing` of such a source.
        """
        # No message completes these. They name the awaited ranks, and `is_over` fills them in.
        receipts = [WorkerReceipt(self._ops.world(source), self._channel) for source in sources]

        def is_over() -> bool:
            """Return whether the wait is done, or a source cannot write; its receipt says why."""
            for source, receipt in zip(sources, receipts, strict=True):
                receipt.content = self._explain_absence(source)
                if self._find(source).has_finished:
                    key = (receipt.source, self._ops.me, self._channel)
                    now = self._ops.clock.now()
                    receipt.content = Missing(key, "whose program has returned", now, peer=True)
            return done() or any(receipt.content for receipt in receipts)

        self._mailbox.block(is_over, lambda: receipts)
        return None if done() else next(filter(None, self._ops.wait(receipts)))

    def acquire(self, owner: int) -> Missing | None:
        """Lock the mutex of a rank."""
        missing: Missing | None = self._ops.wait([self._request(owner, "lock")])[0]
        return missing

    def release(self, owner: int) -> None:
        """Unlock the mutex of a rank, even if that is suspected of having failed."""
        peer = self._find(owner)
        self._mailbox.send(peer, "window", "", self._key, self._numbers.get(peer), "unlock")

    def absent(self) -> dict[int, Missing]:
        """Return a :class:`Missing` for each neighbor without a member."""
        if not self._ops.loses:  # the run tolerates no missing messages
            return {}
        return {
            rank: missing for rank in self._neighbors if (missing := self._explain_absence(rank))
        }

    def record_ages(self, ages: dict[int, float]) -> None:
        """Record the age [s] of each neighbor value used.

        This is for the trace. ``ages`` is by rank in the group, and infinite ages are left out.
        """
        if (recorder := self._mailbox.recorder) is not None:
            recorder.record_ages(ages, self._ops.world, window=self._channel[-1])

    def close(self) -> None:
        """Stop serving the window, and refuse those that wait for its mutex or a mean."""
        with self._mailbox.lock:
            if self._service.open.get(self._key) is self:
                del self._service.open[self._key]
            # The first entry holds the mutex. An answer without values says that the window is
            # freed.
            for peer, call in itertools.chain([*self.queue][1:], *self.mean_readers.values()):
                self._mailbox.answer(peer, call)
