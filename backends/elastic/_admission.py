"""Where a worker is in the run, and how one that has restarted becomes a member.

Invariant: a joiner has one donor for each request. That donor tells all members of the admission
before its next vote, so every member that gets the vote knows of the joiner.

All requests are fields of a worker's status, which every peer has a copy of. In training, members
answer a request with an offer at the end of a step. The joiner accepts that of the nearest, and
that donor admits it at the end of its next step, so members wait only for the transfer. In a plain
loop over ``comm.steps``, the members instead hold their step for one round trip.
The joiner is then *early*, as in the simulator: it communicates and counts as running only once a
running worker has begun its step, so that further workers can join at that step.
"""

from __future__ import annotations

import itertools
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import NamedTuple, NoReturn, final

from dectool.backends.elastic import _wire
from dectool.backends.elastic._events import logger
from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._peers import EncodedTicket, JoinRequest, Peer, WorkerPhase
from dectool.backends.elastic._state_transfer import StateAssembler, send_pieces
from dectool.communicator import Message
from dectool.communicator.operations import Missing
from dectool.communicator.operations._membership import STEP, Ticket, first_number
from dectool.errors import PeerLostError

_UNIT_FAILURE = "fails together with the other ranks of its node"

_LONGEST_CATCH_UP = 60.0
"""Longest time for which members wait for a joiner whose dry steps are as slow as theirs [s]."""


class _ProgressReport(NamedTuple):
    """What a peer tells of its progress; see the attributes of :class:`Admission`."""

    highest: int
    step: int
    trained: int
    position: int | None
    last_unpaused_step: int


class _CatchUpSample(NamedTuple):
    """The positions of this worker and of the slowest member at a time [s]."""

    time: float
    own: int
    theirs: int


@final
class Admission:
    """The progress of one worker, and its side of every rejoin.

    Args:
        mailbox: The worker's mailbox.

    Attributes:
        step: The step of its loop over ``comm.steps``; -1 before any.
        trained: Optimizer steps of the run at its position; -1 without a distributed optimizer.
        highest: Highest number of a neighbor operation that it has begun.
        last_unpaused_step: The last step after which it did not wait for ``min_workers``: a value
            of ``trained``, or of ``step`` without a distributed optimizer.
        tickets: The latest lives of each rank that were admitted, with their tickets.
        needs_state: Whether :meth:`admit` answers the requests to join, or those for a description.
        allowed: The only ranks that it admits now, if it holds a shard.
        get_position: Returns :attr:`Training.position`.
        has_stopped: Whether it has taken its last step, so that no loss may end it as it saves.
        leave, dismiss: End the worker: for a cause, to restart it; or as the members have finished.
    """

    leave: Callable[[str], NoReturn]
    dismiss: Callable[[], NoReturn]

    def __init__(self, mailbox: WorkerMailbox) -> None:
        """Track the worker's progress, and register the handlers by which workers rejoin."""
        self._mailbox = mailbox
        self._me = mailbox.me
        self.step = -1  # the step of the loop over `comm.steps`; -1 before any
        self._awaited: int | None = None  # the first step, while this worker is early
        self.trained = -1  # optimizer steps; -1 without a distributed optimizer
        self.highest = -1  # the highest number of a neighbor operation begun
        self.last_unpaused_step = -2  # below every step, including -1
        # By rank: the `start` of its latest admitted workers, each with its ticket, which has the
        # numbers of that worker's first collectives.
        self.tickets = defaultdict[int, deque[tuple[int, Ticket]]](lambda: deque(maxlen=8))
        self.get_position: Callable[[], int | None] = lambda: None
        # As a joiner: the numbers of its requests, and the ranks that may send it their state.
        self._requests = itertools.count()
        self._donors: Sequence[int] = ()
        # As a donor: by rank, the `start` and the request number of the joiner last served.
        self._served: dict[int, tuple[int, int]] = {}
        self.needs_state = True
        self.has_stopped = False
        self.allowed: set[int] | None = None
        # The state that this joiner is receiving, with the ticket that came with it.
        self._incoming_state: tuple[Ticket, StateAssembler] | None = None
        self._samples: list[_CatchUpSample] = []  # measure how fast this joiner catches up
        # For the timeout of `pause`: the count of peer changes last seen, and when that was.
        self._seen_version = -1
        self._paused_at = 0.0
        self._has_warned = False  # that it is too slow to catch up
        mailbox.observers.append(self._observe)
        mailbox.handlers.update(
            position=self._on_position,
            offer=self._on_offer,
            admitted=self._on_admitted,
            state=self._on_state,
            is_admitted=self._on_is_admitted,
            piece=self._on_piece,
            withdraw=lambda donor, message: self.leave(
                f"has not got the state of rank {donor.rank}"
            ),
        )

    def count_steps(self) -> int:
        """Return the number of steps that the run has completed."""
        return max(self.trained, self.step, 0)

    def _observe(self, peer: Peer) -> None:
        """Enroll a peer that says it was admitted, and leave if this worker cannot go on.

        Called with the lock whenever a peer changes. A unit is a set of ranks that fail together,
        such as those of a node: this worker leaves if its own unit has lost a rank, and it gives up
        all of another unit that has lost one. A worker has a ticket once it is admitted.
        """
        mailbox = self._mailbox
        me = self._me
        if peer.ticket is None and (admitted := peer.status.get("admitted")) is not None:
            self._enroll(peer, *admitted)
        # No loss matters before a generation begins (no `bases`), or after the last step.
        if not mailbox.bases or me.has_finished or self.has_stopped:
            return
        for mate in (mailbox.peers.get(rank) for rank in mailbox.unit):
            if me.ticket is not None:
                is_gone = mate is None or not (
                    mate.is_member or mate.has_finished or _is_about_to_be_admitted(mate)
                )
            else:  # a donor that has died may have told only the members of its admission
                is_gone = bool(mate and mate.lost and mate.status.get("donor") is not None)
            if is_gone:
                self.leave(_UNIT_FAILURE)
        # Give up the rest of a lost peer's unit at once. Otherwise those ranks could cost a second
        # timeout, or count toward a majority that does not exist.
        if peer.lost and not peer.has_finished and peer.unit not in (None, me.unit):
            for other in mailbox.others:
                if other.unit == peer.unit and not other.has_finished:
                    mailbox.mark_lost(other, _UNIT_FAILURE)
        # A joiner without a running member has nobody to get its state from.
        if not me.has_joined and me.ticket is None:
            members = [member for member in mailbox.peers.values() if member.ticket is not None]
            if not any(member.lost is None and not member.has_finished for member in members):
                if any(member.has_finished for member in members):
                    self.dismiss()
                self.leave("has no member left to rejoin")

    def _enroll(self, peer: Peer, floor: int, encoded: EncodedTicket) -> None:
        """Record that a worker has been admitted, and from which operations on it takes part.

        ``floor`` is the number of its first neighbor operation, and the ``encoded`` ticket has the
        numbers of its first collectives. Only the first call for a worker has an effect.
        """
        if peer.ticket is None:  # the donor and the joiner both announce it
            ticket = _decode_ticket(encoded)  # first, so that a malformed one changes nothing
            peer.floor = floor
            peer.ticket = ticket
            self.tickets[peer.rank].append((peer.start, peer.ticket))
            # Stop expecting late gossip from before its first operation, which it never sends.
            abandoned = peer.abandoned.items()
            peer.abandoned = {
                key: labels for key, labels in abandoned if (labels[0].number or 0) >= floor
            }
            # Likewise, this worker never receives gossip from before its own first operation.
            if peer is self._me:
                for other in self._mailbox.peers.values():
                    self._mailbox.discard(other, self._mailbox.is_stale)

    def _on_is_admitted(self, peer: Peer, message: None, call: str, rank: int, start: int) -> None:
        """Answer whether this worker knows of the admission of the worker ``start`` of a slot."""
        known = self._mailbox.peers.get(rank)
        self._mailbox.answer(peer, call, bool(known and known.start == start and known.ticket))

    def _collect_progress(self) -> dict[Peer, _ProgressReport]:
        """Ask all peers for their progress; those that are lost meanwhile are left out."""
        mailbox = self._mailbox
        peers = mailbox.others
        answers = mailbox.wait([mailbox.call(peer, "position") for peer in peers])
        pairs = zip(peers, answers, strict=True)
        return {
            peer: _ProgressReport(*answer)
            for peer, answer in pairs
            if not isinstance(answer, Missing)
        }

    def _on_position(self, peer: Peer, message: None, call: str) -> None:
        """Answer a peer's question about this worker's progress.

        A worker that has not rejoined yet reports no position, so that another joiner does not take
        it for the slowest member.
        """
        with self._mailbox.lock:
            position = self.get_position() if self._me.has_joined else None
            step = self.step if self._awaited is None else self._awaited - 1
            progress = _ProgressReport(
                self.highest, step, self.trained, position, self.last_unpaused_step
            )
            self._mailbox.answer(peer, call, *progress)

    def _subscribe_to_gossip(self, *, holds: bool = False) -> list[_ProgressReport]:
        """Make all peers send their gossip to this joiner from now on; return their progress.

        With ``holds``, they also begin no further step until this worker has chosen its own.
        """
        # Packets are ordered, so each peer has seen this status when it tells its position.
        self._mailbox.publish(listens=True, holds=holds)
        positions = self._collect_progress()
        for peer, position in positions.items():
            # The operations that it had begun by then may have sent nothing to this worker.
            peer.missed = position.highest
        return [*positions.values()]

    def resume(self) -> None:
        """Take part in the steps from here on."""
        self.last_unpaused_step = self.trained if self.trained >= 0 else self.step - 1
        self._mailbox.publish(joined=True, holds=False, request=None, steps=self.count_steps())

    # -- plain loops -----------------------------------------------------------------------------

    def enter(self, step: int) -> int:
        """Begin a step of a loop over ``comm.steps``, and return its number.

        A restarted worker admits itself here: it has its peers hold their steps, skips to the first
        step that none of them has begun, and returns that instead of ``step``.
        """
        mailbox = self._mailbox
        if not self._me.has_joined:
            positions = self._subscribe_to_gossip(holds=True)
            if any(position.trained >= 0 for position in positions):
                mailbox.publish(listens=False, holds=False)
                return step  # it rejoins when it creates its optimizer
            latest = max((position.step for position in positions), default=-1)
            with mailbox.lock:
                step = self.step = max(step, latest + 1)
                self._awaited = step if latest >= 0 else None
            # Each step has `STEP` operation numbers, and the first block precedes step 0.
            first_operation = (step + 1) * STEP
            ticket = _encode_ticket(Ticket(first_operation))
            mailbox.publish(admitted=(first_operation, ticket), awaits=self._awaited)
            self.resume()
        with mailbox.lock:
            mailbox.block(self._may_advance)
            self.step = step
            if self._awaited is None:
                awaited = (peer.status.get("awaits") for peer in mailbox.others if peer.is_member)
                if any(first is not None and first <= step for first in awaited):
                    mailbox.publish(begun=step)
            elif self._is_due():
                self.wait_if_early()
        return step

    def wait_if_early(self) -> None:
        """Block until a running worker has begun this joiner's first step, or none is left."""
        if self._awaited is not None:
            with self._mailbox.lock:
                self._mailbox.block(lambda: self._is_due() and self._may_advance())
                self._awaited = None
                self._mailbox.publish(awaits=None, begun=self.step)

    def _may_advance(self) -> bool:
        """Return whether no joiner is choosing its step from the positions that it was told."""
        return not any(peer.status.get("holds") for peer in self._mailbox.others)

    def _is_due(self) -> bool:
        """Return whether this worker need not stay early."""
        members = [peer for peer in self._mailbox.others if peer.is_member and peer.has_joined]
        statuses = [peer.status for peer in members if not peer.has_finished]
        begun = [status.get("begun", -1) for status in statuses if status.get("awaits") is None]
        return self._awaited is None or not begun or max(begun) >= self._awaited

    # -- the joiner in training ------------------------------------------------------------------

    def is_behind(self, position: int) -> bool:
        """Return whether members would wait too long if they admitted this worker now.

        A restarted worker catches up by dry steps, which have no effect, and ``position`` counts
        them. Once it is admitted, the members wait for the rest of those steps. So it stays out
        while it gains on them, or while the rest would take more than ``_LONGEST_CATCH_UP``.
        """
        now = time.monotonic()
        samples = self._samples
        # Asking costs a round trip, so an answer from the last second is used again.
        if samples and position < samples[-1].theirs - 1 and now < samples[-1].time + 1.0:
            return True
        answers = [progress.position for progress in self._collect_progress().values()]
        slowest = min((reported for reported in answers if reported is not None), default=0)
        if slowest - position <= 1:
            return False
        if position:  # the time before the first step says nothing about the others
            # Keep the first and the latest sample; speeds are measured since the first.
            self._samples = [*samples[:1], _CatchUpSample(now, position, slowest)]
        # Its speed is not known until it has made progress over two seconds.
        if not samples or now < samples[0].time + 2.0 or position == samples[0].own:
            return True
        first_sample = samples[0]
        if slowest - first_sample.theirs < 0.8 * (position - first_sample.own):
            return True  # it is gaining on them
        catch_up_seconds = (
            (slowest - position) * (now - first_sample.time) / (position - first_sample.own)
        )
        if catch_up_seconds <= _LONGEST_CATCH_UP:
            return False
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "rank %d is %d steps behind, and its dry steps are too slow to catch up; loop over "
                "comm.steps(), or resume from a recent checkpoint",
                self._me.rank,
                slowest - position,
            )
        return True

    def request_state(self, donors: Sequence[int], *, joins: bool) -> tuple[Ticket, Message]:
        """Block until a donor has sent its state, and has admitted this worker if it joins.

        The donor is the member, among the ranks ``donors``, whose offer this worker accepts.
        Without ``joins``, it sends only a description of the run. If it is lost before the transfer
        is complete, this worker ends and is started again.
        """
        mailbox = self._mailbox
        # Warn only at the first request.
        if not self._donors:
            logger.warning(
                "rank %d is catching up; until it has rejoined, the losses that it prints are not "
                "those of the run, and it replaces no checkpoint",
                self._me.rank,
            )
        if joins:
            self._subscribe_to_gossip()
        self._donors = donors
        # Ranks that fail together ask as one, unless each needs the state of its own shard.
        is_joint = joins and mailbox.unit and not self._me.status.get("is_shard")
        ranks = [*mailbox.unit] if is_joint else [self._me.rank]
        mailbox.publish(request=JoinRequest(next(self._requests), joins, ranks), donor=None)
        mailbox.block(lambda: self._has_state() or self._has_lost_donor(), timeout=math.inf)
        if self._incoming_state is None or not self._has_state():
            self.leave("has lost the rank that was to send its state")
        ticket, assembler = self._incoming_state
        self._incoming_state = None
        # Withdraw the answered request, or it would be served again.
        if not joins:
            mailbox.publish(request=None, donor=None)
        return ticket, assembler.message

    def _has_state(self) -> bool:
        return self._incoming_state is not None and self._incoming_state[1].is_complete

    def _has_lost_donor(self) -> bool:
        """Return whether the donor that this joiner has accepted is lost or has finished."""
        ticket = self._me.ticket
        # The status names the accepted offer; after the admission, the ticket names the donor.
        rank = self._me.status["donor"] if ticket is None else ticket.donor
        donor = None if rank is None else self._mailbox.peers.get(rank)
        return donor is not None and (not donor.is_member or donor.has_finished)

    def _list_applicants(self, peer: Peer) -> list[Peer]:
        """Return the workers that ask together with ``peer`` for a state, including ``peer``.

        A request lists the ranks that must be admitted together, and the first speaks for them. The
        result is empty if ``peer`` is not that one, or if some have not asked yet.
        """
        if (request := peer.request) is None:
            return []
        unit = [self._mailbox.peers.get(rank) for rank in request.ranks]
        # All ranks of a unit must ask for the same; only the numbers of their requests may differ.
        ready = [
            applicant
            for applicant in unit
            if applicant and applicant.request and applicant.request[1:] == request[1:]
        ]
        return ready if len(ready) == len(unit) and unit[0] is peer else []

    def _on_offer(self, peer: Peer, message: None, number: int) -> None:
        """Accept a member's offer for request ``number``, if it is the nearest possible donor.

        The donor is the member that sends its state to this joiner. Members on this machine are
        preferred, and other offers are ignored. Accepting means publishing the donor's rank.
        """
        with self._mailbox.lock:
            me = self._me
            awaits_offer = self._list_applicants(me) and me.status["donor"] is None
            # Of ranks that fail together, only the first can be a donor, unless they hold shards.
            candidates = [
                member
                for member in self._mailbox.others
                if member.rank in self._donors
                and member.phase is WorkerPhase.TRAINING
                and (
                    member.status.get("is_shard")
                    or member.status.get("unit", member.rank) == member.rank
                )
                and not member.is_suspect
            ]
            # Members' local states differ, so a replay needs the same donor: the lowest rank.
            nearest = min(
                candidates, key=lambda member: (self._is_remote(member), member.rank), default=None
            )
            # An offer may be late, and answer an earlier request.
            if awaits_offer and me.request and me.request.number == number and peer is nearest:
                self._mailbox.publish(donor=peer.rank)

    def _is_remote(self, peer: Peer) -> bool:
        return peer.address is None or peer.address.machine != self._mailbox.links.address.machine

    def _on_admitted(
        self,
        donor: Peer,
        message: None,
        workers: list[list[int]],
        floor: int,
        ticket: EncodedTicket,
    ) -> None:
        """Enroll the workers, given by rank and start, that a donor has admitted.

        ``floor`` is the number of their first neighbor operation, and ``ticket`` has the numbers of
        their first collectives. Workers that are unknown here, or were replaced, are skipped.
        """
        mailbox = self._mailbox
        with mailbox.lock:
            candidates = [mailbox.peers.get(rank) for rank, _ in workers]
            peers = [
                joiner for joiner in candidates if joiner and [joiner.rank, joiner.start] in workers
            ]
            for peer in peers:  # all before any update, since a unit must be complete
                self._enroll(peer, floor, ticket)
            for peer in peers:
                mailbox.update(peer)
            # A joiner announces its admission too, since the donor may die before it has told all.
            if self._me in peers:
                mailbox.publish(admitted=(floor, ticket))

    def _on_state(
        self,
        donor: Peer,
        message: None,
        ticket: EncodedTicket,
        trained: int,
        buffers: list[_wire.EncodedBuffer],
    ) -> None:
        """Allocate the state that a donor announces; its pieces follow.

        The donor is the member that sends its state to this restarted worker. ``ticket`` has the
        numbers of the joiner's first collectives, ``trained`` is the donor's count of optimizer
        steps, and ``buffers`` has the dtypes and shapes.
        """
        if self._me.ticket is not None:  # else this is only a description of the run
            self.trained = trained
        self._incoming_state = _decode_ticket(ticket), StateAssembler(buffers)
        self._mailbox.wake_all()

    def _on_piece(self, donor: Peer, piece: Message, call: str) -> None:
        """Acknowledge a piece of the state, and copy it to its place."""
        # The donor limits the pieces in flight, so the answer lets it send the next.
        self._mailbox.answer(donor, call)
        if self._incoming_state is not None:
            self._incoming_state[1].add(piece)  # the `StateAssembler`
        if self._has_state():
            self._mailbox.wake_all()

    # -- the members in training -----------------------------------------------------------------

    def has_requests(self) -> bool:
        """Offer this member's state to new joiners; return whether one has accepted an offer.

        It also sets ``needs_state``, which tells :meth:`admit` whether to serve the requests to
        join or those for only a description of the run.
        """
        with self._mailbox.lock:
            for peer in self._mailbox.others:
                if peer.request and self._list_applicants(peer) and peer.status["donor"] is None:
                    self._mailbox.send(peer, "offer", peer.request.number)
            accepted = self._list_accepted()
            # A request of the other kind, even one that is accepted meanwhile, waits for a step.
            self.needs_state = any(request.joins for _, request in accepted)
            return bool(accepted)

    def list_joiners(self) -> list[int]:
        """Return the ranks that wait to be admitted by this worker, whether allowed or not."""
        with self._mailbox.lock:
            return [peer.rank for peer, request in self._list_waiting() if request.joins]

    def _list_accepted(self) -> list[tuple[Peer, JoinRequest]]:
        """Return those of :meth:`_list_waiting` that this worker may serve now.

        In sharded training, ``allowed`` restricts which ranks are admitted; ``None`` allows all. A
        request that does not join asks only for a description of the run, and is always served.
        """
        return [
            (peer, request)
            for peer, request in self._list_waiting()
            if self.allowed is None or not request.joins or peer.rank in self.allowed
        ]

    def _list_waiting(self) -> list[tuple[Peer, JoinRequest]]:
        """Return the unserved requests whose workers have accepted this one as their donor."""
        return [
            (peer, request)
            for peer in self._mailbox.others
            if (request := peer.request)
            and self._list_applicants(peer)
            and peer.status["donor"] == self._me.rank
            # Its status still shows a request for some time after that was served.
            and self._served.get(peer.rank) != (peer.start, request.number)
        ]

    def admit(self, ticket: Ticket, state: Message) -> None:
        """Send a state to the workers that have accepted this one's offer.

        Its buffers may change once this returns. If they cannot be read, the workers start again.

        Those that ask to join are first announced to all peers as members, from the collectives in
        ``ticket`` on.
        """
        mailbox = self._mailbox
        encoded = _encode_ticket(ticket)
        receivers = []
        with mailbox.lock:
            for peer, (number, joins, _) in self._list_accepted():
                # `state` was captured for one kind of request; the other kind waits for a step.
                if joins != self.needs_state:
                    continue
                # Remember the request, so that it is not served twice.
                self._served[peer.rank] = peer.start, number
                receivers += (unit := self._list_applicants(peer))
                if joins:  # before this worker's next vote, as `Membership.roster` requires
                    workers = [[joiner.rank, joiner.start] for joiner in unit]
                    admitted = workers, first_number(self.trained), encoded
                    mailbox.broadcast("admitted", *admitted)
                    self._on_admitted(self._me, None, *admitted)
        # First send the shapes and dtypes, so that receivers can allocate; the data follow in
        # pieces.
        buffers = [*map(_wire.describe_buffer, state.buffers)]
        for peer in receivers:
            mailbox.count(1, state.nbytes)
            mailbox.send(peer, "state", encoded, self.trained, buffers)
        try:
            send_pieces(mailbox, receivers, state)
        except Exception as error:
            if error is mailbox.error:  # this worker has failed, not the reading of its state
                raise
            logger.warning("rank %d cannot hand over its state: %r", self._me.rank, error)
            for peer in receivers:
                # This makes the receiver start again, instead of waiting for the rest.
                mailbox.send(peer, "withdraw")

    def pause(self) -> bool:
        """Wait up to a second if fewer than ``min_workers`` are present; return whether to retry.

        Members notice a loss at different times. All pause where the furthest does, which would
        otherwise wait for the others in a step, and never serve the joiner that it is nearest to.

        Raises:
            PeerLostError: No peer has changed within the run's timeout.
        """
        mailbox = self._mailbox
        needed = mailbox.settings.min_workers
        # `trained` counts optimizer steps. It is -1 without a distributed optimizer, and the step
        # of the loop over `comm.steps` is used instead.
        own_step = self.trained if self.trained >= 0 else self.step

        def count_present() -> int:
            return sum(peer.is_member or peer.has_finished for peer in [*mailbox.peers.values()])

        # Ask the peers for their steps only if a pause is possible, since that costs a round trip.
        positions = self._collect_progress() if count_present() < needed else {}
        with mailbox.lock:
            present = count_present()
            # A member that has gone past this step will wait for this worker in the next one.
            is_passed = any(
                peer.is_member and position.last_unpaused_step >= own_step
                for peer, position in positions.items()
            )
            # A rank of this node whose program has returned serves no joiner, so do not wait for
            # one. That rank leaves once this one goes on.
            is_passed |= any(peer.has_finished for peer in positions if peer.rank in mailbox.unit)
            if present >= needed or is_passed:
                self.last_unpaused_step = own_step
                return False
            # Any change of a peer restarts the timeout, and lets the caller look for joiners.
            if self._seen_version != mailbox.version:
                self._seen_version = mailbox.version
                self._paused_at = time.monotonic()
            elif time.monotonic() - self._paused_at > mailbox.settings.timeout:
                raise PeerLostError(
                    f"min_workers={needed}, but only {present} of {mailbox.settings.size} ranks "
                    f"have been present for {mailbox.settings.timeout:g} s; lower it, or start "
                    "the other sites again"
                )
            else:
                mailbox.sleep(1.0)
        return True


def _is_about_to_be_admitted(peer: Peer) -> bool:
    """Return whether a shard's own donor is about to admit it, as another has admitted its mate."""
    request = peer.request
    return bool(peer.status.get("is_shard") and request and request.joins)


def _encode_ticket(ticket: Ticket) -> EncodedTicket:
    numbers = {_wire.encode_channel(context): number for context, number in ticket.numbers.items()}
    return ticket.first, numbers, ticket.donor


def _decode_ticket(described: EncodedTicket) -> Ticket:
    """Invert :func:`_encode_ticket`, which has turned each channel into text for JSON."""
    first, numbers, donor = described
    return Ticket(
        first, {_wire.decode_channel(key): number for key, number in numbers.items()}, donor
    )
