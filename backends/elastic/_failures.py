"""What follows when a link breaks or a worker hangs: who is left out, and who must stop.

Invariant: once a verdict on a worker is in the store, it is final, and that worker ends when it
reads it. Of two unfinished members that lose each other, at most one writes a verdict on the other.

Both ends of a broken link may be alive, and each would go on without the other. So the first that
writes a key of the pair stays, and writes its verdict on the other to the store. A minority waits
before it writes, so that the majority is first, and so does a worker that was frozen itself. Steps
do not wait for verdicts, except on the minority's side.
"""

from __future__ import annotations

import enum
import faulthandler
import math
import threading
import time
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import NoReturn, final

from dectool.backends.elastic._broken_links import BrokenLinks
from dectool.backends.elastic._events import LogEntry
from dectool.backends.elastic._liveness import RollCall
from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._peers import PENDING, Peer, WorkerReceipt
from dectool.backends.elastic._rendezvous import read_ending, report_unreachable, write_ending
from dectool.backends.elastic._store import Keys, StoreUnreachableError
from dectool.communicator.operations import Missing
from dectool.communicator.operations._membership import Lives, MembershipError
from dectool.errors import BackendError, PeerLostError


class _Side(enum.Enum):
    """The members that a worker still reaches; the value delays its verdicts, in timeouts."""

    MAJORITY = 0.0
    HALF_WITH_LOWEST_RANK = 0.5
    MINORITY = 1.0


@final
class Arbiter:
    """Decides on the losses that one worker sees.

    Args:
        mailbox: The worker's mailbox, in a generation.
        keys: The store.
        generation: The number of that generation.
        count_steps: Returns the steps of the run so far.
        report: Receives each event.
        end: Ends the process, for the given reason, so that it is started again.

    Attributes:
        stranded: Set once the store was needed and did not answer. The worker is then alone.
    """

    def __init__(
        self,
        mailbox: WorkerMailbox,
        keys: Keys,
        generation: int,
        count_steps: Callable[[], int],
        report: Callable[[LogEntry], None],
        end: Callable[[], NoReturn],
    ) -> None:
        """Start the threads that decide who is left out when a link breaks or a worker hangs."""
        self._mailbox = mailbox
        self._keys = keys
        self._generation = generation
        self._count_steps = count_steps
        self._report = report
        self._end = end
        self._timeout = mailbox.options.collective_timeout
        # Time without progress after which a program that others wait for counts as hung [s].
        self._patience = mailbox.options.progress_timeout or mailbox.settings.timeout / 2
        self._broken = BrokenLinks(mailbox, keys, generation)
        self._undecided: set[Peer] = set()  # lost peers whose loss the store has yet to confirm
        # By peer: the receipt of the last question whether it hangs, and when that was sent.
        self._probes: dict[Peer, tuple[WorkerReceipt, float]] = {}
        self._ticked_at = time.monotonic()  # when this process was last seen running
        self._thawed_at = -math.inf  # when it last resumed after being frozen
        self.stranded: MembershipError | None = None  # set once the store is given up
        with mailbox.lock:
            # A generation is one start of the program on all workers; a ticket admits a worker to
            # one.
            if mailbox.generations - {generation}:  # its tickets and messages would be mistaken
                self.leave("has met the workers of another generation")
            mailbox.handlers["probe"] = self._on_probe
            if mailbox.survives:
                mailbox.on_delay = self._probe
            mailbox.follow_peers(self._observe)
        # These detect that this process was frozen, answer waiting workers that ask through the
        # store whether any member lives, and read whether a silent peer has given this worker up. A
        # run that ends at its first loss needs none of them.
        watches = self._watch_clock, self._answer_calls, self._watch_outages
        for watch in watches if mailbox.survives else ():
            threading.Thread(target=watch, daemon=True).start()

    @property
    def _is_over(self) -> bool:
        return self._mailbox.me.has_finished or self.stranded is not None

    def _watch_clock(self) -> None:
        """Wake up regularly, so that a long gap shows that this process was frozen."""
        while not self._is_over:
            time.sleep(self._timeout / 4)
            self._detect_freeze()

    def _detect_freeze(self) -> None:
        """Note the time if this process has not run for so long that its links may have broken."""
        now = time.monotonic()
        if now - self._ticked_at > 0.7 * self._timeout:  # a link breaks after 0.8 at the earliest
            self._thawed_at = now
        self._ticked_at = now

    def _answer_calls(self) -> None:
        """Keep the workers that cannot reach this member from founding a new generation.

        Runs in a thread. While some slot has no reachable member, it answers the roll calls that
        waiting workers write to the store, and ends this worker if it has been left out.
        """
        mailbox = self._mailbox
        calls = RollCall(self._keys, self._generation, self._timeout)
        while not self._is_over:
            reachable_members = sum(
                peer.is_member and not peer.is_suspect for peer in [*mailbox.peers.values()]
            )
            if mailbox.me.has_joined and reachable_members < mailbox.settings.size:
                with suppress(BackendError):
                    calls.answer()
                    self._check_own_verdict()
            time.sleep(self._timeout)

    def _watch_outages(self) -> None:
        """While a peer is silent, read whether it has given this worker up."""
        while not self._is_over:
            time.sleep(self._timeout / 10)
            if any(peer.is_suspect for peer in self._mailbox.others):
                with suppress(BackendError):
                    self._broken.poll()

    def leave(self, cause: str) -> NoReturn:
        """End this worker as if it had crashed: no handler of the program runs."""
        verdict = self._build_verdict(self._mailbox.me, cause)
        with suppress(BackendError):
            verdict = write_ending(self._keys, verdict)  # a peer's verdict may have been first
        self._report(verdict)
        self._end()

    def _build_verdict(self, peer: Peer, cause: str) -> LogEntry:
        return LogEntry(peer.rank, peer.start, "left out", time.time(), self._count_steps(), cause)

    # -- broken links ----------------------------------------------------------------------------

    def _observe(self, peer: Peer) -> None:
        """Start deciding on a newly lost peer, or fail the run if it survives no loss.

        Called with the lock whenever a peer changes. Deciding means that a thread obtains a
        verdict, the store's final record of the loss; the peer ``is_judged`` after that. None is
        needed if the peer has finished, or if this worker has lost the store (is stranded).
        """
        mailbox = self._mailbox
        if peer.lost is None or peer.is_judged or peer in self._undecided:
            return
        if peer.has_finished or self.stranded is not None:
            peer.is_judged = True
        elif not mailbox.survives:
            text = f"rank {mailbox.me.rank} has lost rank {peer.rank}, which {peer.lost}"
            mailbox.fail(PeerLostError(f"{text}; pass missing='self' to continue without it"))
        else:
            self._undecided.add(peer)
            verdict = self._build_verdict(peer, f"{peer.lost}, as seen by rank {mailbox.me.rank}")
            threading.Thread(target=self._await_verdict, args=(peer, verdict), daemon=True).start()

    def _await_verdict(self, peer: Peer, verdict: LogEntry) -> None:
        """Retry :meth:`_try_verdict` until there is a verdict, or this worker is stranded.

        Runs in a thread for each lost peer. ``verdict`` is the record of the loss that this worker
        would write. It is stranded, and gives up all peers, if the store stays unreachable for
        ``store_timeout`` while it has no majority.
        """
        mailbox = self._mailbox
        began = time.monotonic()
        waited = 0.0
        try:
            while self.stranded is None:
                asked_at = time.monotonic()
                try:
                    if self._try_verdict(peer, verdict, waited):
                        break
                except StoreUnreachableError as error:
                    # A majority trains on without the verdict, so it can wait for the store.
                    if (
                        asked_at - began > mailbox.options.store_timeout
                        and not self._has_majority()
                    ):
                        self._strand(error)
                    waited = 0.0
                # Poll quickly at first, and less often as the wait grows.
                time.sleep(min(0.005 + (asked_at - began) / 4, self._timeout / 10))
                # The majority keeps its head start only if a pause of the store does not count.
                waited += min(time.monotonic() - asked_at, self._timeout / 5)
        except BackendError as error:
            mailbox.fail(error)
        with mailbox.lock:
            # Also without a verdict, so that nothing waits for one that will not come.
            peer.is_judged = True
            self._undecided.discard(peer)
            mailbox.update(peer)

    def _try_verdict(self, peer: Peer, verdict: LogEntry, waited: float) -> bool:
        """Read or write the verdict on a peer, if it is time; return whether there is one.

        A verdict is the store's final record of why a worker has ended; ``verdict`` is the one that
        this worker proposes. It may write that only after it has ``waited`` long enough [s], which
        is longer in a minority. If the peer has won the dispute, this worker ends instead.
        """
        mailbox = self._mailbox
        keys = self._keys
        me = self._mailbox.me
        # Links of one partition break within a heartbeat of each other, a fifth of the timeout.
        # Meanwhile the launcher of a worker that has died writes the true cause.
        is_due = waited > self._timeout * (0.25 + self._compute_head_start())
        read_verdict = partial(read_ending, keys, peer.rank, peer.start, 0.0)
        self._check_own_verdict()
        # On the first attempt, tell a peer that could never be reached to check its address.
        if not waited:
            report_unreachable(mailbox, keys, peer)
        # The majority may not need this worker yet, and would then not enter the dispute.
        if peer.is_suspect and not is_due and not self._has_majority() and not read_verdict():
            self._broken.announce(peer)
        # A joiner must not win against a member, which has state to lose.
        # Only an admitted worker has a ticket. Of the two ends of a broken link, the first to write
        # to the store wins the dispute and stays; the other leaves, unless its program has
        # finished.
        if is_due and (me.ticket is not None or not self._is_admitted(peer)):
            if not self._wins_against(peer) and not me.has_finished:
                self.leave(f"has lost its link to rank {peer.rank}")
            ending = write_ending(keys, verdict)
        elif (written := read_verdict()) is not None:
            ending = written
        else:
            if is_due and waited > 2 * self._timeout:  # the members have not lost it
                self.leave(f"cannot reach rank {peer.rank}")
            return False
        self._check_own_verdict()  # if it was left out meanwhile, it must not exclude anybody
        if ending.kind == "finish":  # while this worker could not hear it
            peer.status = {**peer.status, "finished": True}
        # Members whose own link to that peer still works must give it up too.
        mailbox.broadcast("exclude", peer.rank, peer.start)
        if ending.time >= mailbox.origin or peer.status:  # else it ended before this generation
            self._report(ending)
        return True

    def _wins_against(self, peer: Peer) -> bool:
        """Return whether this end of a broken link is the first to write the key of the pair.

        Two units are a pair too. If each lost one dispute of its ranks, neither would remain.
        """
        me = self._mailbox.me
        pairs = {"dispute": [(me.rank, me.start), (peer.rank, peer.start)]}
        if me.unit and peer.unit and me.unit != peer.unit:
            pairs = {f"{self._generation} dispute of units": [me.unit, peer.unit], **pairs}
        # Each end writes its own rank, or the first rank of its unit, and the first value stays.
        # `all` stops at a lost dispute of units, before it would claim that of the ranks.
        return all(
            self._keys.setdefault(f"{name} {sorted(pair)}", pair[0][0], 0.0) == pair[0][0]
            for name, pair in pairs.items()
        )

    def _compute_head_start(self) -> float:
        """Return the head start that this worker gives the other end of a link, in timeouts.

        Both ends of a broken link race to exclude the other. The delay lets the majority win: it is
        0 there, and 1 in a minority. It is longer if this process was recently frozen.
        """
        self._detect_freeze()
        side = self._partition_side()
        if time.monotonic() - self._thawed_at >= 3 * self._timeout:
            return side.value
        # It was frozen, and yields to the peers that have gone on meanwhile.
        return side.value + (0.25 if side is _Side.MAJORITY else 1.0)

    def _is_admitted(self, peer: Peer) -> bool:
        """Return whether a lost peer is a member, even if this worker has not heard so from it.

        The link may have broken before the peer announced its admission, so the other members are
        asked. A missing answer counts as yes, since a joiner must never exclude a member.
        """
        mailbox = self._mailbox
        worker = (peer.rank, peer.start)
        if peer.ticket is not None:
            return True
        members = [member for member in mailbox.others if member.ticket is not None]
        answers = mailbox.wait([mailbox.call(member, "is_admitted", *worker) for member in members])
        return any(isinstance(answer, Missing) or answer[0] for answer in answers)

    def _check_own_verdict(self) -> None:
        """End this worker if the store says that it was left out, or that a new generation runs.

        A later generation means that the others have started the program anew without this worker.
        A worker whose program has finished stays in both cases.
        """
        me = self._mailbox.me
        # A patience of 0.0 makes one attempt, without retries.
        if read_ending(self._keys, me.rank, me.start, 0.0) and not me.has_finished:
            self.leave("was left out")
        if self._keys.get(f"generation {self._generation + 1}", 0.0) and not me.has_finished:
            self.leave("was given up, and the run has begun anew")

    def _partition_side(self) -> _Side:
        """Return whether this worker reaches a majority of the members, or only a minority.

        Members whose loss the store has confirmed do not count, and those that have finished count
        as reached. In an even split, the half with the lowest rank has precedence.
        """
        with self._mailbox.lock:
            members = sorted(
                (peer.rank, peer.has_finished or (peer.lost is None and not peer.is_suspect))
                for peer in self._mailbox.peers.values()
                if peer.ticket is not None and not peer.is_judged
            )
        # The members that it reaches, minus those that it does not.
        surplus = 2 * sum(is_reached for _, is_reached in members) - len(members)
        if surplus == 0 and members and members[0][1]:
            return _Side.HALF_WITH_LOWEST_RANK
        return _Side.MAJORITY if surplus > 0 else _Side.MINORITY

    def _has_majority(self) -> bool:
        return self._partition_side() is _Side.MAJORITY

    def await_verdicts(self, *, only_in_minority: bool = False) -> None:
        """Block until all losses are confirmed, or the worker is stranded.

        A loss is confirmed by a verdict in the store, and a worker is stranded once it has given up
        on the store. With ``only_in_minority``, the wait also ends as soon as this worker reaches a
        majority of the members, since a majority may go on without the verdicts.
        """
        if self._undecided:
            self._mailbox.block(
                lambda: not self._undecided or (only_in_minority and self._has_majority())
            )

    # -- decisions of collectives ----------------------------------------------------------------

    def decide(self, key: Hashable, proposal: Lives | None, minority: bool) -> Lives | None:
        """Write a key unless it has a value, and return its value.

        This is how the members agree on the outcome of a collective: ``proposal`` has the ranks and
        incarnations for its next attempt, or is ``None`` to commit it. ``minority`` means that this
        worker has the votes of at most half, so it first awaits the verdicts on all its losses. A
        worker is stranded once it has needed the store and could not reach it.

        Raises:
            MembershipError: The worker is stranded.
        """
        # A vote may be a peer's last word. Without its verdict, that peer could leave because of
        # this proposal, and this worker because of the peer's verdict.
        self.await_verdicts(only_in_minority=not minority)
        if self.stranded is None:
            # The list tells a stored `None` from a missing key.
            try:
                (lives,) = self._keys.setdefault(f"{self._generation} {key}", [proposal])
            except StoreUnreachableError as error:
                self._strand(error)
            else:
                return None if lives is None else tuple((rank, life) for rank, life in lives)
        assert self.stranded is not None
        raise self.stranded

    def _strand(self, error: StoreUnreachableError) -> None:
        """Give up all peers, since this worker cannot agree with them without the store."""
        mailbox = self._mailbox
        options = self._mailbox.options
        with mailbox.lock:
            self.stranded = self.stranded or MembershipError(
                f"rank {mailbox.me.rank} stops, because the members have changed and it {error} "
                f"after store_timeout={options.store_timeout:g} s; restart the run, with the store "
                "on etcd if it must outlive any one host",
                options.checkpoints.parent,
            )
            for peer in mailbox.others:
                mailbox.mark_lost(peer, "cannot be agreed with")

    # -- hangs -----------------------------------------------------------------------------------

    def _probe(self, peers: list[Peer], waited: float) -> None:
        """Ask the peers of a long wait whether their programs still run; heartbeats do not tell.

        ``waited`` is the duration of the wait [s]. Each peer has at most one open probe, and is
        given up if that stays unanswered for a timeout.
        """
        now = time.monotonic()
        for peer in peers if waited >= self._patience else ():
            receipt, asked_at = self._probes.get(peer, (None, 0.0))
            if receipt is None or receipt.content is not PENDING:
                self._probes[peer] = self._mailbox.call(peer, "probe"), now
            # Its receiving thread cannot answer, as when a hung thread holds the GIL.
            elif now - asked_at > self._timeout:
                self._mailbox.mark_lost(peer, f"has made no progress for {waited:.0f} s")
        self._probes = {peer: probe for peer, probe in self._probes.items() if peer.lost is None}

    def _on_probe(self, peer: Peer, message: None, call: str) -> None:
        """Answer a probe, or end this worker if its program has been idle for too long."""
        idle = time.monotonic() - self._mailbox.active_at
        if idle >= self._patience:
            faulthandler.dump_traceback(2)  # to stderr, to show where the program hangs
            self.leave(f"has made no progress for {idle:.0f} s, while rank {peer.rank} waited")
        self._mailbox.answer(peer, call)
