"""A worker's peers, the packets between them, and sleeping until something changes.

Invariant: packets between two workers arrive in order, also through outages, until one marks the
other as *lost*; then the two never talk again.

A peer is lost when its port is closed, or when it stays silent while it is needed. One lock guards
all state, and waiting threads sleep on it until a receiving thread wakes them. Code without the
lock iterates over a copy of ``peers``, to which a receiving thread may add.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Unpack

from dectool.backends._jobs._deadlock_report import deadlock, waiting
from dectool.backends._jobs._exit_states import GRACE
from dectool.backends._jobs._trace import TraceRecorder
from dectool.backends.bulk._sending import OutgoingTransfer
from dectool.backends.elastic import _wire
from dectool.backends.elastic._events import logger
from dectool.backends.elastic._links import LinkState, PeerAddress, Sockets
from dectool.backends.elastic._options import ElasticOptions
from dectool.backends.elastic._peers import Peer, Status, WorkerReceipt
from dectool.backends.elastic._protocol import Conversation
from dectool.backends.elastic._stalls import StallWatch
from dectool.communicator import Channel, Message, Settings, _ambient, _stop
from dectool.communicator._step_counts import count_steps, explain_deadlock
from dectool.errors import DeadlockError


class Mesh:
    """The links of one worker to all others; ranks are those of the whole run.

    Attributes:
        me: This worker.
        peers: The latest known worker of each slot, including this one.
        bases: For each slot, the start of the worker with life 0; empty until the run has begun.
        origin: Wall-clock time at which it began [s].
        generations: Those whose workers it has heard from.
        unit: The ranks that fail together with this one.
        handlers: By the kind of a packet, a function of its sender, its message and its arguments.
            Receiving threads call it one at a time, without the lock.
        stalls: Finds deadlocks between ranks whose step counts differ.
        observers: Called with the lock and a peer that was met or lost or has a new status.
        on_delay: Called with the lock, while a wait lasts, with its peers and its duration [s].
        error: Raised by every wait.
        version: Counts the changes of peers.
        active_at: When the program last communicated; ``inf`` while it waits [s].
    """

    links: Sockets

    def __init__(self, rank: int, options: ElasticOptions, settings: Settings) -> None:
        """Hold one worker's view of its peers, its links to them, and its waiting threads."""
        self.options = options
        self.settings = settings
        self.survives = settings.missing != "error"  # whether the run outlives a lost worker
        self.lock = threading.RLock()
        self.me = Peer(rank, -1, None)  # `register` sets its start number and its address
        self.peers = {rank: self.me}
        self.generations: set[int] = set()  # the starts of the program that peers are in
        self.unit: Sequence[int] = ()  # the ranks that fail together with this one
        self.handlers: dict[str, Callable[..., object]] = {
            "status": self._on_status,
            "exclude": lambda peer, message, rank, start: self.exclude(rank, start),
            "confirm": self._on_confirm,
            "hello": lambda peer, message, address, status: self._on_status(peer, message, status),
            "lost": lambda peer, message: self.mark_lost(
                peer, "has closed its link to this worker"
            ),
        }
        self.stalls = StallWatch(self)
        # Called with the lock and with what a thread waits for; returns how long it may sleep [s].
        self.on_wait: Callable[[Callable[[], Sequence[WorkerReceipt]]], float] = lambda _: 1.0
        self.observers: list[Callable[[Peer], None]] = []
        self.on_delay: Callable[[list[Peer], float], None] = lambda peers, seconds: None
        self.recorder: TraceRecorder | None = None
        self.error: BaseException | None = None  # once set, every wait raises it
        self.version = 0  # counts the changes of peers
        # When the program last communicated, or `inf` while it waits; this reveals a hang.
        self.active_at = time.monotonic()
        # By rank, the `start` of the worker that counts as the first of this generation.
        self.bases: Sequence[int] = ()
        self.origin = time.time()  # when the generation began
        self._excluded: dict[int, int] = {}  # by rank, the highest `start` that is left out
        # The condition of each blocked thread, with a function that returns the receipts that it
        # lacks; `None` if it waits for news of any peer.
        self._waiters: dict[threading.Condition, Callable[[], Sequence[WorkerReceipt]] | None] = {}
        self._delivery_lock = threading.RLock()  # so that handlers run one at a time
        timeout = options.collective_timeout
        # The silence after which a link counts as down [s].
        self._heartbeat_timeout = options.gossip_timeout if self.survives else timeout / 2
        # What is left of the timeout once a link is down; a reset link needs some to reconnect.
        self._grace = max(timeout - self._heartbeat_timeout, timeout / 5)

    # -- peers -----------------------------------------------------------------------------------

    @property
    def others(self) -> list[Peer]:
        """The other workers that are not lost."""
        return [
            peer for peer in [*self.peers.values()] if peer is not self.me and peer.lost is None
        ]

    def add_peer(self, rank: int, start: int, address: PeerAddress) -> Peer:
        """Return the latest worker of a slot, after connecting to the given one if that is new.

        ``start`` counts the earlier workers in the slot ``rank``, so a higher one replaces the
        known worker, which is then lost.
        """
        with self.lock:
            known = self.peers.get(rank)
            # Both the store and a hello announce a worker, in any order, and perhaps after its
            # successor.
            if known is not None and (known.start >= start or known is self.me):
                return known
            peer = Peer(rank, start, address)
            link = self.links.connect(
                address, self._heartbeat_timeout, partial(self._on_link_state, peer)
            )
            own_identity = (self.me.rank, self.me.start)
            on_no_stream = partial(self._on_no_stream, peer)
            peer.conversation = Conversation(
                own_identity, self.links, address, link, self.options, on_no_stream
            )
            # Once a generation has begun, `life` counts a slot's restarts within it.
            if self.bases:
                peer.life = start - self.bases[rank]
            self.send(peer, "hello", self.links.address, self.me.status)
            self._replace(peer)
            # Apply an exclusion that arrived before this worker was known; -1 adds no new one.
            self.exclude(rank, -1)
            return peer

    def exclude(self, rank: int, start: int) -> None:
        """Mark the workers of a slot up to ``start`` as lost, also those that are added later.

        ``start`` numbers the successive workers of the slot ``rank``. The highest one that was
        excluded is remembered, and :meth:`add_peer` applies it to workers that become known later.
        """
        with self.lock:
            last = self._excluded[rank] = max(start, self._excluded.get(rank, -1))
            if rank in self.peers and self.peers[rank].start <= last:
                self.mark_lost(self.peers[rank], "was left out")

    def _replace(self, peer: Peer) -> None:
        """Make a peer the worker of its slot; the previous one is lost."""
        if (old := self.peers.get(peer.rank)) is not None:
            self.mark_lost(old, "was replaced by a new worker")
            if old.conversation is not None:
                old.conversation.link.close()
        self.peers[peer.rank] = peer
        self.update(peer)

    def mark_lost(self, peer: Peer, cause: str) -> None:
        """Stop talking to a peer for good."""
        with self.lock:
            # The first cause is final.
            if peer.lost is not None or peer is self.me:
                return
            peer.changed_at = time.monotonic()  # first, since `is_back` reads both without the lock
            peer.lost = cause
            if peer.conversation is not None:
                peer.conversation.end()
            self.update(peer)

    def close(self) -> None:
        """Close all links, as the end of the process would."""
        self.links.close()
        with self.lock:
            for peer in self.peers.values():
                if peer.conversation is not None:
                    peer.conversation.end()

    # -- outages ---------------------------------------------------------------------------------

    def _on_link_state(self, peer: Peer, state: LinkState) -> None:
        """Track whether a peer is silent; one whose port is closed is lost at once.

        A silent peer ``is_suspect``. Each outage starts a thread that gives the peer up if its
        silence holds this worker up for too long.
        """
        with self.lock:
            assert peer.conversation is not None  # `add_peer` has had the lock
            is_up = state is LinkState.UP
            peer.conversation.on_link_state(is_up=is_up)
            peer.was_reached |= is_up
            peer.was_silent |= not is_up
            if peer.is_suspect == is_up:  # a change; a link also repeats its state
                peer.changed_at = time.monotonic()  # first, as in `mark_lost`
                peer.is_suspect = not is_up
                # Nothing has needed the peer since this change, so no grace period is running.
                peer.needed_at = math.inf
                if peer.is_suspect and peer.lost is None:
                    watch = partial(self._watch_silence, peer, peer.changed_at)
                    with suppress(RuntimeError):  # Python starts no thread while it shuts down
                        threading.Thread(target=watch, daemon=True).start()
                self.update(peer)
            if state is LinkState.REFUSED:
                self.mark_lost(peer, "has closed its connection")

    def mark_needed(self, peer: Peer) -> None:
        """Note that a peer's silence holds something up, if it is silent."""
        if peer.is_suspect:
            peer.needed_at = min(peer.needed_at, time.monotonic())

    def _is_needed(self, peer: Peer) -> bool:
        """Return whether a peer's silence holds up a receive or a wait of this worker."""
        # Only members have state that is worth waiting out an outage for.
        if peer.awaited or not (self.me.has_joined and peer.has_joined):
            return True
        # Each blocked thread has a function that returns the receipts that it still lacks.
        waits = self._waiters.values()
        # A wait without receipts is for news of any peer.
        return any(
            missing is None or peer.rank in {receipt.source for receipt in missing()}
            for missing in waits
        )

    def _watch_silence(self, peer: Peer, since: float) -> None:
        """Mark a peer as lost once its silence has held something up for the grace period.

        Runs in a thread for each outage; ``since`` is the time at which that began.
        """
        while True:
            with self.lock:
                # The outage is over; a later one has a thread of its own.
                if peer.changed_at != since or not peer.is_suspect or peer.lost is not None:
                    return
                if self._is_needed(peer):
                    self.mark_needed(peer)
                if (seconds_left := peer.needed_at + self._grace - time.monotonic()) <= 0:
                    self.mark_silent_lost(peer)
                    return
            time.sleep(min(seconds_left, self.options.collective_timeout / 20))

    def mark_silent_lost(self, peer: Peer) -> None:
        """Give up a silent peer and the others of its outage, which would each cost a timeout.

        A peer is given up once it has been needed, and silent, for the grace period. Other silent
        peers go at once if their silence is that old, and otherwise as soon as it is.
        """
        with self.lock:
            silent = [other for other in self.others if other.is_suspect]
            for other in silent:
                # Count the grace period of each from the beginning of its silence.
                other.needed_at = other.changed_at
            for other in silent:
                if other is peer or other.needed_at + self._grace <= time.monotonic():
                    self.mark_lost(other, "has fallen silent")

    def _is_steadily_up(self, peer: Peer) -> bool:
        """Return whether the link to a peer has been up for a whole timeout."""
        age = time.monotonic() - peer.changed_at
        return age > self.options.collective_timeout and not peer.is_suspect

    def _on_no_stream(self, peer: Peer, where: str) -> None:
        if self._is_steadily_up(peer):  # else it is an outage of all links
            self.mark_lost(peer, f"takes no stream at {where}")

    def is_back(self, peer: Peer) -> bool:
        """Return whether a lost peer is alive and reachable."""
        return bool(peer.lost) and self._is_steadily_up(peer)

    def publish(self, **changes: Unpack[Status]) -> None:
        """Change this worker's status, and send it to all peers."""
        with self.lock:
            self.me.status = {**self.me.status, **changes}
            self.broadcast("status", self.me.status)
            self.update(self.me)

    def _on_status(self, peer: Peer, message: None, status: Status) -> None:
        """Keep a peer's new status, unless it is from another generation."""
        with self.lock:
            peer_generation = status.get("generation")
            own_generation = self.me.status.get("generation")
            if peer_generation is not None and own_generation not in (None, peer_generation):
                # View names repeat in each generation, so its packets could revoke one of ours.
                self.mark_lost(peer, "belongs to another generation")
                return
            if peer_generation is not None:
                self.generations.add(peer_generation)
            peer.status = Status(**status)
            self.update(peer)

    def follow_peers(self, observer: Callable[[Peer], None]) -> None:
        """Call an observer with each peer now, and with any that changes from now on."""
        with self.lock:
            self.observers.append(observer)
            for peer in [*self.peers.values()]:
                observer(peer)

    def update(self, peer: Peer) -> None:
        """Tell observers and waiting threads that a peer has changed; the caller holds the lock."""
        for observer in self.observers:
            observer(peer)
        self.version += 1
        self.wake_all()

    def wake_all(self) -> None:
        """Let all waiting threads check their conditions."""
        with self.lock:
            for waiter in self._waiters:
                waiter.notify()

    # -- packets ---------------------------------------------------------------------------------

    def send(self, peer: Peer, kind: str, *args: object, message: Message | None = None) -> None:
        """Send a packet without blocking, or drop it if the peer is lost.

        The peer's handler for ``kind`` gets ``message`` and ``args``. If the peer is this worker,
        the handler is called directly.
        """
        if peer is self.me:
            self.handlers[kind](peer, message, *args)
            return
        with self.lock:
            if peer.conversation is None or peer.lost is not None:
                return
            # Arrays pile up for a silent peer, so they start the grace period until its loss.
            if message is not None:
                self.mark_needed(peer)
            for transfer in peer.conversation.send(kind, args, message):
                transfer.call_when_done(
                    partial(self._on_transfer_done, peer.conversation, transfer)
                )

    def _on_transfer_done(self, conversation: Conversation, transfer: OutgoingTransfer) -> None:
        """Take a transfer out of the bytes in flight, and wake a program that waits for room."""
        with self.lock:
            # Checked before the subtraction; the woken threads run only once the lock is released.
            if conversation.is_full:
                self.wake_all()
            conversation.in_flight -= transfer.size

    def broadcast(self, kind: str, *args: object) -> None:
        """Send a packet to all other workers."""
        for peer in self.others:
            self.send(peer, kind, *args)

    def throttle(self, peer: Peer, channel: Channel) -> None:
        """Block while too many bytes are on their way to a peer."""
        if (conversation := peer.conversation) is not None and conversation.is_full:
            receipt = WorkerReceipt(peer.rank, channel)
            self.block(lambda: not conversation.is_full or peer.lost, lambda: [receipt])

    def _on_confirm(self, peer: Peer, message: None, count: int) -> None:
        """Drop the packets that a peer has counted, and wake a program that waits for room."""
        with self.lock:
            assert peer.conversation is not None
            # Checked before the queue shrinks; the woken threads run only once the lock is
            # released.
            if peer.conversation.is_full:
                self.wake_all()
            peer.conversation.confirm(count)

    def deliver(self, frames: Sequence[_wire.Frame]) -> None:
        """Decode a packet on the receiving thread, and pass it to its handler once it is due.

        Numbered packets are handled in order, each after the transfers of its large arrays have
        ended. A malformed packet is logged and changes nothing.
        """
        with self._catch_errors():
            packet = _wire.decode(frames)
            rank, start = packet.sender
            # Only its hello tells of a worker that registered after this one read the store.
            if packet.kind == "hello" and 0 <= rank < self.settings.size:
                self.add_peer(rank, start, PeerAddress(*packet.args[0]))
            with self.lock:
                peer = self.peers.get(rank)
                if not (peer and peer.conversation and peer.start == start) or peer.lost:
                    return  # from a worker that was replaced or lost with packets still queued
                # If the link to it is down, it gets no replies; start the grace period.
                self.mark_needed(peer)
                transfers = peer.conversation.receive(packet, sum(map(len, frames)))
            for transfer in transfers:
                transfer.call_when_done(partial(self._dispatch, peer))
            if packet.number < 0:  # a signal, which does not wait for earlier packets
                self.handlers[packet.kind](peer, None, *packet.args)
            # With transfers, the callbacks above dispatch the packet instead.
            elif not transfers:
                self._dispatch(peer)

    def _dispatch(self, peer: Peer) -> None:
        """Call the handlers of a peer's packets, up to the first whose arrays are incomplete."""
        assert peer.conversation is not None
        with self._delivery_lock:
            while (packet := peer.conversation.take()) is not None:
                with self._catch_errors():
                    self.handlers[packet.kind](peer, packet.message, *packet.args)

    @contextmanager
    def _catch_errors(self) -> Iterator[None]:
        """Log the error of a malformed packet; pass any other on to the program's waits."""
        try:
            yield
        except (ValueError, TypeError, LookupError) as error:
            logger.warning("rank %d ignores a malformed message: %r", self.me.rank, error)
        except BaseException as error:  # this thread must go on, or peers would wait for it
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """Make the program's present and future waits raise."""
        self.error = self.error or error
        self.wake_all()

    # -- waiting ---------------------------------------------------------------------------------

    def block(
        self,
        done: Callable[[], object],
        missing: Callable[[], Sequence[WorkerReceipt]] = tuple,
        timeout: float | None = None,
        waiter: threading.Condition | None = None,
    ) -> None:
        """Sleep until ``done()``, which is checked with the lock after each change.

        Args:
            done: The condition.
            missing: What it waits for; default: news of any peer.
            timeout: Default: that of the run [s].
            waiter: The condition variable, if receipts notify it.

        Raises:
            DeadlockError: The time is up, or a deadlock is proven.
        """
        settings = self.settings
        waiter = waiter or threading.Condition(self.lock)
        has_deadline = timeout is not None
        if timeout is None:
            timeout = _ambient.get_timeout(settings.timeout)
            if self.survives:  # the wait may include the detection of a loss, and the recovery
                timeout = max(timeout, settings.timeout)
        # Python takes a thread of C++ for a daemon, but autograd's runs the program's backward().
        thread = threading.current_thread()
        is_program = not thread.daemon or isinstance(thread, threading._DummyThread)
        if self.recorder is not None and is_program:
            check = done
            done = self.recorder.timed_wait(lambda: bool(check()), missing)
        began = time.monotonic()
        has_reported = False
        with self.lock:
            # `tuple` is the default of `missing`; `None` records a wait for news of any peer.
            self._waiters[waiter] = None if missing is tuple else missing
            try:
                # A proven deadlock takes precedence over `done`: another rank that has the proof
                # leaves, and its loss would end this wait without the error.
                while self.stalls.is_proven or not done():
                    self.stalls.check()
                    if is_program:
                        # A waiting program must not be taken for a hung one.
                        self.active_at = math.inf
                    if self.error is not None:
                        raise self.attach_line(self.error, missing())
                    waited = time.monotonic() - began
                    if waited > GRACE:  # the peer may not come to a point where it stops
                        _stop.check()
                    if waited >= timeout:
                        text = deadlock([self.describe_wait(missing())], settings.size)
                        raise self.attach_line(DeadlockError(text), missing())
                    if waited >= settings.stall_timeout and not has_reported and missing():
                        has_reported = True
                        logger.warning("after %.0f s, %s", waited, self.describe_wait(missing()))
                    # Report only longer waits, so that a hung peer is probed but a normal step
                    # costs nothing.
                    if waited > 0.1:
                        sources = {receipt.source for receipt in missing()}
                        self._on_long_wait(
                            [peer for peer in self.others if peer.rank in sources], waited
                        )
                    # A wait with its own timeout can end by itself, so it is no part of a deadlock.
                    self.stalls.poll(tuple if has_deadline else missing, waited)
                    self.stalls.check()
                    longest = self.on_wait(tuple if has_deadline else missing)
                    waiter.wait(min(timeout - waited, longest))
            finally:
                self.stalls.end_wait()
                del self._waiters[waiter]
                if is_program:
                    self.active_at = time.monotonic()

    def _on_long_wait(self, peers: list[Peer], waited: float) -> None:
        """Tell ``on_delay`` that a wait for ``peers`` has lasted ``waited`` seconds.

        After ``collective_timeout``, each of them is also sent the count of its packets that have
        arrived. A peer that receives this while its own link is down learns that it is needed.
        """
        for peer in peers if waited > self.options.collective_timeout else ():
            if peer.conversation is not None:  # which tells it of a link that works only one way
                peer.conversation.send_count()
        self.on_delay(peers, waited)

    def sleep(self, seconds: float) -> None:
        """Sleep until the next change, or for a time; the caller holds the lock."""
        self._waiters[waiter := threading.Condition(self.lock)] = None
        # A waiting program must not be taken for a hung one.
        self.active_at = math.inf
        waiter.wait(seconds)
        del self._waiters[waiter]
        self.active_at = time.monotonic()

    def describe_wait(self, missing: Sequence[WorkerReceipt]) -> str:
        """Return this rank's line in the report of a deadlock.

        It says which messages are ``missing``. If their senders have finished after a different
        number of steps than this rank has taken, a second line names that as the cause.
        """
        missing = self.stalls.expand(missing)
        sources = {receipt.source for receipt in missing}
        ended = [
            peer.rank for peer in self.peers.values() if peer.rank in sources and peer.has_finished
        ]
        line = waiting(self.me.rank, missing, ended)
        counts = {rank: self.peers[rank].status.get("step_count") for rank in ended}
        cause = explain_deadlock({**counts, self.me.rank: count_steps()})
        return f"{line}\n{cause}" if cause else line

    def attach_line(self, error: BaseException, missing: Sequence[WorkerReceipt]) -> BaseException:
        """Return an error with a ``line``, which the launcher combines with other ranks' lines."""
        vars(error)["line"] = self.describe_wait(missing)
        return error
