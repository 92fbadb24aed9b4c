"""How a worker finds the others, and founds a run or finds one to join.

Invariant: a slot has one worker for each start, and a generation one set of founders, because each
is a write-once key.

A worker writes its address to the store, then connects to all that are listed there; of any two, at
least one sees the other. If no member answers, the waiting workers found a new *generation*, whose
programs start from the beginning. The first proposal for it counts.

Keys: "run"; "generation G"; "worker RANK START"; "ended RANK START", which says why it has ended;
"unreachable RANK START", with a rank that cannot connect to it; "dispute PAIR", with the rank that
stays; "failed G", once all members have raised; and those of ``_completion``.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple, NoReturn, cast

import numpy as np

from dectool._utils._text import listing
from dectool.backends.elastic._errors import RunFinishedError, TransientError
from dectool.backends.elastic._events import LogEntry, logger
from dectool.backends.elastic._links import LinkState, PeerAddress, probe
from dectool.backends.elastic._liveness import RollCall
from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._peers import Peer
from dectool.backends.elastic._store import RUN, Keys
from dectool.backends.elastic._wire import PROTOCOL
from dectool.communicator import Settings
from dectool.communicator.operations._membership import Ticket
from dectool.errors import BackendError
from dectool.topology import Schedule, Topology

_GRACE = 6
"""Timeouts of collectives after which a generation may begin without some slots."""


class Generation(NamedTuple):
    """A start of the program on all workers that were there.

    Attributes:
        number: Number of earlier generations.
        bases: For each slot, the start of its founder, or of the worker before its first joiner.
        founders: The ranks that take part from the beginning.
        node_sizes: Number of consecutive ranks on each machine.
        time: Wall-clock time of its beginning, by the clock of its proposer [s].
    """

    number: int
    bases: list[int]
    founders: list[int]
    node_sizes: list[int]
    time: float


def name_ending(rank: int, start: int) -> str:
    """Return the key that says why a worker has ended."""
    return f"ended {rank} {start}"


def read_ending(
    keys: Keys, rank: int, start: int, patience: float | None = None
) -> LogEntry | None:
    """Return why a worker has ended, if the store knows; raises like :meth:`Keys.get`."""
    fields = keys.get(name_ending(rank, start), patience)
    return None if fields is None else LogEntry(*fields)


def write_ending(keys: Keys, entry: LogEntry) -> LogEntry:
    """Record why a worker has ended, in one attempt; return the first such record."""
    return LogEntry(*keys.setdefault(name_ending(entry.rank, entry.start), entry, 0.0))


def _name_unreachable(rank: int, start: int) -> str:
    return f"unreachable {rank} {start}"


def agree_on_run(keys: Keys, settings: Settings, *, encrypt: bool = True) -> None:
    """Write the description of the run, or compare it with the one in the store.

    Raises:
        BackendError: They differ.
    """
    graph = settings.schedule or settings.topology
    description = {
        "dectool": sys.modules["dectool"].__version__,
        "protocol": PROTOCOL,
        "encrypt": encrypt,
        "n": settings.size,
        "seed": settings.seed,
        "missing": settings.missing,
        "min_workers": settings.min_workers,
        "ranks_per_node": settings.local_size,
        "topology": None if graph is None else graph.name,
    }
    description["topology weights"] = None if graph is None else _hash_weights(graph)
    # The nonce makes this key unique to the run; all other keys are signed together with it.
    _compare(
        keys, description, keys.setdefault(RUN, {**description, "nonce": os.urandom(16).hex()})
    )


def agree_on_topology(keys: Keys, generation: int, graph: Topology | Schedule) -> None:
    """Do :func:`agree_on_run` for a topology that a script sets once it has joined."""
    mine = {"topology": graph.name, "topology weights": _hash_weights(graph)}
    _compare(keys, mine, keys.setdefault(f"{generation} topology", mine))


def _hash_weights(graph: Topology | Schedule) -> str:
    """Return a hash of the mixing matrix, or of the first ones of a schedule."""
    steps = [graph]
    digest = hashlib.sha256()
    if isinstance(graph, Schedule):
        # One period, but at most 64 steps; 8 steps of a schedule that has no period.
        steps = [graph.at(k) for k in range(min(graph.period or 8, 64))]
    for step in cast("list[Topology]", steps):
        # Weights from an optimization differ in their last digits between machines. Adding 0.0
        # turns -0.0 into 0.0.
        digest.update((np.round(step.to_dense(), 8) + 0.0).tobytes())
    return digest.hexdigest()[:16]


def _compare(keys: Keys, mine: Mapping[str, object], theirs: Mapping[str, object]) -> None:
    """Raise a ``BackendError`` for the first setting in which this site differs from the run."""
    for name, value in mine.items():
        if theirs.get(name) != value:
            raise BackendError(
                f"the run at {keys.location} has {name}={theirs.get(name)!r}, but this site has "
                f"{name}={value!r}; use the same at every site, or join under another address or "
                "name"
            )


def read_latest(keys: Keys, rank: int, known: int = -1) -> tuple[int, PeerAddress | None]:
    """Return the number and the address of a slot's latest worker after a known one, if any.

    The workers of a slot are numbered from 0 in the store. If none follows ``known``, the result is
    ``known`` and ``None``.
    """
    address = None
    while (fields := keys.get(f"worker {rank} {known + 1}")) is not None:
        known += 1
        address = PeerAddress(*fields)
    return known, address


def await_endings(keys: Keys, size: int, seconds: float) -> None:
    """Keep the store up until all workers have ended, or for some time [s].

    The host of the store calls this before it exits. It waits for the recorded ending of each
    slot's latest worker; a slot without an address has never had one.
    """
    deadline = time.monotonic() + seconds
    with suppress(BackendError):
        for rank in range(size):
            start, address = read_latest(keys, rank)
            while address and not read_ending(keys, rank, start) and time.monotonic() < deadline:
                time.sleep(0.05)


def serve_remaining(keys: Keys, size: int, patience: float, cancelled: threading.Event) -> None:
    """Keep the store up while the run goes on without the workers of its host.

    That is until it has finished, or no worker could be reached for ``patience`` seconds.
    """
    seen_at = time.monotonic()
    has_told = False
    with suppress(BackendError):
        while time.monotonic() < seen_at + patience and not keys.get("finished"):
            latest = [(rank, *read_latest(keys, rank)) for rank in range(size)]
            workers = [(address, read_ending(keys, rank, start)) for rank, start, address in latest]
            # An ending is the store's record of how a worker has ended. After another kind, such as
            # a crash, its slot may still be restarted.
            if all(ending and ending.kind in ("finish", "departed") for _, ending in workers):
                return
            states = (
                probe(address, min(patience, 5.0))
                for address, ending in workers
                if address and not ending
            )
            if LinkState.UP in states:
                if not has_told:
                    logger.warning("keeping the store at %s for the other workers", keys.location)
                seen_at = time.monotonic()
                has_told = True
            if cancelled.wait(0.5):
                return
        # The workers still write their endings after the run is recorded as finished.
        if keys.get("finished"):
            await_endings(keys, size, patience)


def register(mailbox: WorkerMailbox, keys: Keys) -> None:
    """Take this worker's slot.

    It writes its address under the slot's next number, which becomes ``mailbox.me.start``. That
    requires that the previous worker, if any, has ended or does not answer.

    Raises:
        BackendError: A live worker has it.
    """
    me = mailbox.me
    own_address = mailbox.links.address
    start, address = read_latest(keys, me.rank)
    if address is None or read_ending(keys, me.rank, start) or not _is_alive(mailbox, address):
        me.start = start + 1
        me.address = own_address
        # Two sites may claim the slot at once; the loser reads the address of the winner.
        address = PeerAddress(*keys.setdefault(f"worker {me.rank} {me.start}", own_address))
    if address != own_address:
        raise BackendError(
            f"rank {me.rank} is already taken by process {address.pid} on {address.host}; give "
            "each site its own slots, such as --slots 0-7 and --slots 8-15"
        )


def _is_alive(mailbox: WorkerMailbox, address: PeerAddress) -> bool:
    """Return whether a worker without a recorded ending answers on a new link."""
    changed = threading.Event()
    states = list[LinkState]()

    def note(state: LinkState) -> None:
        states.append(state)
        changed.set()

    timeout = mailbox.options.collective_timeout
    link = mailbox.links.connect(address, timeout, note)
    changed.wait(2 * timeout)
    link.close()
    # Only the first report counts; there is none if the wait has timed out.
    return states[:1] == [LinkState.UP]


def report_unreachable(mailbox: WorkerMailbox, keys: Keys, peer: Peer) -> bool:
    """Tell a lost peer through the store if no link to it was ever up; return whether so."""
    if peer.was_reached or not (peer.address and peer.address.tcp):
        return False
    keys.setdefault(_name_unreachable(peer.rank, peer.start), [mailbox.me.rank, mailbox.me.start])
    return True


def _check_reachable(mailbox: WorkerMailbox, keys: Keys, leave: Callable[[str], NoReturn]) -> None:
    """Act on a peer's report, in the store, that it cannot connect to this worker.

    If the link to that peer has never been down, there is no outage, so this worker's address or
    firewall is wrong and a ``BackendError`` is raised. An address that has worked before gets a
    second attempt through ``leave``, which restarts this worker, since the peer may have been
    frozen.
    """
    me = mailbox.me
    own = mailbox.links.address
    if own.tcp is None or (reporter := keys.get(_name_unreachable(me.rank, me.start))) is None:
        return
    reporter_rank, reporter_start = reporter
    peer = mailbox.peers.get(reporter_rank)
    if (
        peer
        and peer.address
        and peer.start == reporter_start
        and peer.was_reached
        and not peer.was_silent
    ):
        remote = [
            other
            for other in mailbox.others
            if other.address and other.address.machine != own.machine
        ]
        has_worked = me.start > 0 or any(other.status for other in remote)
        # There is no second attempt if the slot's previous worker was reported too.
        if has_worked and keys.get(_name_unreachable(me.rank, me.start - 1)) is None:
            leave(f"cannot be reached by rank {peer.rank}")
        raise BackendError(
            f"rank {peer.rank} on {peer.address.host} cannot connect to rank {me.rank} at "
            f"{own.tcp}; pass address= with the address at which other sites reach this machine, "
            "and ports= with a range that its firewall opens"
        )


def enter_generation(
    mailbox: WorkerMailbox,
    keys: Keys,
    leave: Callable[[str], NoReturn],
    find_announced: Callable[[], tuple[str, int] | None],
) -> Generation:
    """Block until this worker is a founder, or knows members that it can join.

    It calls ``leave`` if it needs new links, which only the next worker of its slot can have.
    ``find_announced`` returns the id and the step of the run's latest checkpoint at any site.

    A generation is one start of the program on all workers, and its founders are its first members.
    If the latest one in the store has no live member, the waiting workers propose the next: once
    all slots have come, or after a grace period once enough of them have.

    Raises:
        RunFinishedError: The run is over.
        TransientError: Too few workers have come within the timeout.
    """
    settings = mailbox.settings
    began = time.monotonic()
    logged_reasons: set[str] = set()
    latest: Generation | None = None
    roll_call: RollCall | None = None
    reported: set[Peer] = set()
    _add_listed_peers(mailbox, keys)
    while True:
        _await_hellos(mailbox, keys, leave)
        version = mailbox.version
        waited = time.monotonic() - began
        number = 0 if latest is None else latest.number + 1
        has_met_members = bool(mailbox.generations)  # a peer may found one while the store answers
        # Read on until the store has no later generation. A roll call asks, through the store,
        # whether a member of the latest is alive but unreachable.
        if (fields := keys.get(f"generation {number}")) is not None:
            latest = Generation(*fields)
            roll_call = RollCall(keys, number, mailbox.options.collective_timeout)
            continue
        if latest is not None and _has_members(mailbox, latest):
            _adopt(mailbox, keys, latest)
            return latest
        if latest is not None:
            _check_not_finished(mailbox, keys)
        if has_met_members:  # now, or the next generation would begin with its loss
            leave("has no member left to rejoin")
        lost = [peer for peer in [*mailbox.peers.values()] if peer.lost is not None]
        unreachable = [peer for peer in lost if not read_ending(keys, peer.rank, peer.start)]
        for peer in unreachable:
            if peer not in reported and peer.address and report_unreachable(mailbox, keys, peer):
                reported.add(peer)
                text = "rank %d cannot connect to rank %d at %s; check its address= and firewall"
                logger.warning(text, mailbox.me.rank, peer.rank, peer.address.tcp)
        # A loss is final for this process, so only a restart can use that link again.
        if any(map(mailbox.is_back, unreachable)):
            leave("can reach a worker again that it has lost")
        # A worker that is lost but has no ending may be a member behind a partition.
        has_no_hidden_members = not unreachable or roll_call is None or roll_call.is_unanswered()
        # The default excludes a worker whose hello, and so whose status, is still missing.
        waiting = [
            mailbox.me,
            *(peer for peer in mailbox.others if peer.status.get("generation", 0) is None),
        ]
        ranks = sorted(peer.rank for peer in waiting)
        is_grace_over = waited > _GRACE * mailbox.options.collective_timeout
        needed = _count_needed(settings, number) if is_grace_over else settings.size
        reason = ""
        may_lose_progress = not any(peer.status.get("can_resume") for peer in waiting)
        # Do not begin without the absent slots if only their sites hold the run's checkpoint.
        is_partial = needed <= len(ranks) < settings.size
        if is_partial and may_lose_progress and (announced := find_announced()) is not None:
            needed = settings.size
            reason = (
                f"; no site that has come holds the run's checkpoint of step {announced[1]:,}, "
                "and only --restart goes on without it"
            )
        if has_no_hidden_members and len(ranks) >= needed:
            keys.setdefault(f"generation {number}", _propose(mailbox, number, ranks))
            continue  # which reads the key back, since another proposal may have been first
        absent = listing([rank for rank in range(settings.size) if rank not in ranks])
        text = f"after {waited:.0f} s, rank {absent} of {settings.size} has not come"
        if waited > settings.timeout:
            raise TransientError(
                f"{text} to {keys.location}, or cannot be reached; start the other sites with "
                "these slots, and check the links between them with `dectool doctor --join`"
                f"{reason}"
            )
        # Only the lowest waiting rank warns, and once for each reason.
        if waited > 10.0 and reason not in logged_reasons and mailbox.me.rank == ranks[0]:
            logged_reasons.add(reason)
            logger.warning("%s to %s; still waiting%s", text, keys.location, reason)
        with mailbox.lock:
            if mailbox.version == version:  # else a peer has changed while the store answered
                mailbox.sleep(min(1.0, mailbox.options.collective_timeout))
        if keys.get(_name_unreachable(mailbox.me.rank, mailbox.me.start)):
            _add_listed_peers(mailbox, keys)  # a later worker's hello cannot arrive


def _await_hellos(mailbox: WorkerMailbox, keys: Keys, leave: Callable[[str], NoReturn]) -> None:
    """Block until all peers have said hello or are lost, which takes a link in each direction.

    A hello is a peer's first packet, and sets its status. Meanwhile, the store is checked for a
    report that a peer cannot connect to this worker.
    """
    deadline = time.monotonic() + mailbox.settings.timeout
    while True:
        with mailbox.lock:
            if all(peer.status for peer in mailbox.others):
                return
            if time.monotonic() > deadline or mailbox.error is not None:
                # A wait that expires at once raises the mailbox's error, or the usual one of a
                # timeout.
                mailbox.block(lambda: False, timeout=0.0)
            mailbox.sleep(mailbox.options.collective_timeout / 20)
            if all(peer.status for peer in mailbox.others):
                return
        _check_reachable(mailbox, keys, leave)


def _add_listed_peers(mailbox: WorkerMailbox, keys: Keys) -> None:
    """Connect to each slot's latest worker in the store, if it is newer than the known one."""
    for rank in range(mailbox.settings.size):
        known = mailbox.peers[rank].start if rank in mailbox.peers else -1
        start, address = read_latest(keys, rank, known)
        if address is not None:
            if read_ending(keys, rank, start) is not None:
                # Or this worker would wait a timeout for the hello of one that has ended.
                mailbox.exclude(rank, start)
            mailbox.add_peer(rank, start, address)


def _has_members(mailbox: WorkerMailbox, generation: Generation) -> bool:
    """Return whether a founder or a later member is alive and has not finished."""
    # A founder is known from the store, by its rank and its start number in `bases`, even before it
    # announces the generation. A later member has entered it, and has a ticket.
    return any(
        (peer.rank in generation.founders and peer.start == generation.bases[peer.rank])
        or (peer.status["generation"] == generation.number and peer.ticket is not None)
        for peer in [mailbox.me, *mailbox.others]
        if peer.status and not peer.has_finished
    )


def _check_not_finished(mailbox: WorkerMailbox, keys: Keys) -> None:
    """Raise a ``RunFinishedError`` if the store or a peer shows that the run has finished.

    A peer that was stopped by a signal does not count, since such a run may be resumed.
    """
    ended = [peer for peer in mailbox.others if peer.has_finished]
    if any(not peer.status.get("stopped") for peer in ended) or keys.get("finished"):
        raise RunFinishedError(
            f"the run at {keys.location} has already finished; join under a new name"
        )


def _count_needed(settings: Settings, generation: int) -> int:
    """Return the fewest workers that may found a generation once the grace period is over.

    A generation is one start of the program on all workers; ``generation`` is its number. A run
    that survives no loss always needs all slots. Otherwise ``min_workers`` decides if it is above
    1; if not, the first generation needs all slots, and later ones a majority.
    """
    if settings.missing == "error":
        return settings.size
    if settings.min_workers > 1:
        return settings.min_workers
    # With less than a majority, members that only these workers cannot reach may still be training.
    return settings.size // 2 + 1 if generation else settings.size


def _propose(mailbox: WorkerMailbox, number: int, founders: list[int]) -> Generation:
    """Return a generation of these founders, with the starts and machines known here.

    ``bases`` gets for each slot the ``start`` of the worker that counts as incarnation (life) 0.
    Consecutive ranks on one machine form a node, and a slot without a worker is its own.
    """
    bases = []
    machines = list[str | int]()
    for rank in range(mailbox.settings.size):
        peer = mailbox.peers.get(rank)
        start = 0 if peer is None else peer.start
        # A slot's worker that is no founder gets life 1, and so joins like a restarted one.
        bases.append(start if rank in founders else start - 1)
        machines.append(peer.address.machine if peer is not None and peer.address else rank)
    sizes = [len([*ranks]) for _, ranks in itertools.groupby(machines)]
    return Generation(number, bases, founders, sizes, time.time())


def _adopt(mailbox: WorkerMailbox, keys: Keys, generation: Generation) -> None:
    """Enter a generation: number the peers' lives, and make its founders members.

    A peer's life is its incarnation within the generation, and is 0 for a founder.
    """
    if len(mailbox.peers) < mailbox.settings.size or any(
        generation.bases[rank] > peer.start for rank, peer in [*mailbox.peers.items()]
    ):
        # The proposer has heard of a worker whose hello has not arrived here.
        _add_listed_peers(mailbox, keys)
    with mailbox.lock:
        mailbox.bases = generation.bases
        mailbox.origin = generation.time
        for rank, peer in mailbox.peers.items():
            peer.life = peer.start - generation.bases[rank]
            if peer.life == 0 and rank in generation.founders:
                # A founder takes part from the first collective and the first neighbor operation
                # on.
                peer.ticket = Ticket(-1)
                peer.floor = 0
        mailbox.publish(generation=generation.number)
