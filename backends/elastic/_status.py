"""Both ends of ``dectool status``: what a worker says about itself, and the state of a run.

Invariant: a query writes no key and takes no lock of a worker, so it cannot disturb the run.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

from dectool.backends.bulk._connection import Connection
from dectool.backends.elastic._events import LogEntry
from dectool.backends.elastic._link_services import call, describe_failure
from dectool.backends.elastic._options import ElasticOptions, parse_join, place_store, read_token
from dectool.backends.elastic._peers import WorkerPhase
from dectool.backends.elastic._rendezvous import read_ending
from dectool.backends.elastic._run_reader import RunReader, SlotWorker, find_run
from dectool.backends.elastic._store import Keys, StoreUnreachableError
from dectool.errors import BackendError

if TYPE_CHECKING:
    from dectool.backends.elastic._worker import Worker

_STATES = {
    WorkerPhase.WAITING: "waiting",
    WorkerPhase.CATCHING_UP: "catching up",
    WorkerPhase.ADMITTED: "catching up",
    WorkerPhase.TRAINING: "training",
    WorkerPhase.FINISHED: "finished",
}

_MOST_CALLS = 256

_SAMPLE = 1.0
"""Time over which a worker without steps measures what it sends [s]."""


@dataclass(frozen=True)
class SlotStatus:
    """The latest worker of a slot; what is not known is ``None``.

    Attributes:
        state: A value of ``_STATES``, "lost", "not answering" or "never came".
        cause: Why it is lost, or how the call has failed.
        step: Steps of the run at its position, or at its loss.
        bytes_per_second: Payload that it sends.
        silent: The ranks that are still in the run, and that it does not hear.
    """

    rank: int
    state: str
    host: str | None = None
    pid: int | None = None
    restarts: int = 0
    cause: str | None = None
    step: int | None = None
    steps_per_second: float | None = None
    bytes_per_second: float | None = None
    seconds_since_step: float | None = None
    silent: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class SiteCheckpoint:
    """The run's newest checkpoint at a site, if there is one; ``age`` is in seconds."""

    ranks: list[int]
    host: str
    step: int | None = None
    age: float | None = None
    path: str | None = None


@dataclass(frozen=True)
class RunStatus:
    """A run.

    Attributes:
        state: "training" if every slot does and hears all others, "degraded" if only some do,
            "waiting" if none does yet, "down" if no worker answers, or "finished".
        checkpoints: One for each site that answers, if the run keeps any.
    """

    join: str
    state: str
    slots: list[SlotStatus]
    checkpoints: list[SiteCheckpoint]


def serve_status(worker: Worker, connection: Connection, hello: object) -> None:
    """Describe a worker, also one that is still being constructed.

    It takes no lock, so that it neither waits for the program nor makes that wait.

    It writes two JSON messages, which :func:`_query_slot` reads: first the state and the peers that
    it does not hear, then the send rate and the site's ranks and newest checkpoint.
    """
    now = time.monotonic()
    mailbox = worker.mailbox
    connection.deadline = now + mailbox.options.collective_timeout
    peers = [peer for peer in [*mailbox.peers.values()] if not peer.has_finished]
    state = _STATES[mailbox.me.phase]
    steps_per_second, bytes_per_second = worker.meter.measure_rates(now)
    about = {
        "state": state,
        "step": worker.admission.count_steps() if mailbox.survives and state != "waiting" else None,
        "steps_per_second": steps_per_second,
        "bytes_per_second": bytes_per_second,
        "seconds_since_step": worker.meter.measure_pause(now),
    }
    silent = [(peer.rank, peer.start) for peer in peers if peer.is_suspect or peer.lost]
    connection.write_json([about, silent])
    # The rest takes time, or a file system that may hang; a caller can do without it.
    site = None
    # `comm` is the last attribute that the worker's constructor sets.
    operations = worker.comm._operations if hasattr(worker, "comm") else None
    if operations is not None and not mailbox.survives:  # such a run counts no steps
        before = mailbox.bytes
        time.sleep(_SAMPLE)
        bytes_per_second = (mailbox.bytes - before) / (time.monotonic() - now)
    if operations is not None and worker.training.loop is not None:
        with suppress(OSError):
            site = sorted(worker.site.ranks), worker.site.directory.describe_newest()
    connection.write_json([bytes_per_second, site])


def read_status(options: ElasticOptions, timeout: float) -> RunStatus:
    """Ask the store and all workers of the run at ``options.join``; this writes nothing.

    Args:
        options: Also has the ``address`` of a machine that hosts the store behind NAT.
        timeout: Time that the store has for each answer, and all workers for theirs [s].

    Raises:
        ArgumentError: The token is missing, or an address is invalid.
        BackendError: The store does not answer, has no run, or has one with another token.
    """
    location = parse_join(options.join or "")
    token = read_token(location)
    keys = Keys(place_store(location, options), token, timeout, 0.0)
    try:
        if (reader := find_run(keys, token)) is None:
            raise BackendError(
                f"the store at {location} has no run; pass the same --join as to `dectool run`, "
                "with the name of the run for etcd"
            )
        workers = reader.list_workers()
        with ThreadPoolExecutor(min(len(workers), _MOST_CALLS)) as pool:
            answers = [*pool.map(partial(_query_slot, reader, timeout), workers)]
        has_finished = bool(keys.get("finished"))
    except StoreUnreachableError as error:
        fix = "check the address, and that etcd is running"
        if location.kind == "tcp":
            fix = (
                "check the address and the firewall, and that the command on that host still runs; "
                f"on that host behind NAT, add --backend elastic:address={location.servers[0][0]}"
            )
        raise BackendError(f"{error}; {fix}; a slow store needs a longer --timeout") from None
    # A silent peer is worth reporting only if that very worker is still in the run.
    present = {
        (slot.rank, slot.restarts)
        for slot, _, _ in answers
        if slot.state not in ("lost", "finished")
    }
    slots = [
        replace(slot, silent=sorted(rank for rank, start in silent if (rank, start) in present))
        for slot, silent, _ in answers
    ]
    checkpoints = sorted(
        (checkpoint for _, _, checkpoint in answers if checkpoint),
        key=lambda checkpoint: checkpoint.step or 0,
    )
    # In ascending order of steps, so the newest checkpoint of each site remains.
    newest = {tuple(checkpoint.ranks): checkpoint for checkpoint in checkpoints}
    state = "finished" if has_finished else _summarize(slots)
    return RunStatus(str(location), state, slots, [newest[ranks] for ranks in sorted(newest)])


def _query_slot(
    reader: RunReader, timeout: float, worker: SlotWorker
) -> tuple[SlotStatus, list[list[int]], SiteCheckpoint | None]:
    """Return a slot, the rank and start of the peers that it does not hear, and its checkpoint."""
    rank, start, address, ending = worker
    if address is None:
        return SlotStatus(rank, "never came"), [], None
    slot = SlotStatus(rank, "not answering", address.host, address.pid, start)
    if ending is None:
        listener = reader.locate(address)
        checkpoint = None
        try:
            with call(listener, reader.credentials, "status", timeout) as connection:
                # `serve_status` sends two messages: fields of `SlotStatus` with the silent peers,
                # then the send rate with the site's ranks and the step, age and path of its
                # checkpoint.
                about, silent = connection.read_json()
                with suppress(OSError):  # the second part may miss the deadline
                    about["bytes_per_second"], site = connection.read_json()
                    if site is not None:
                        ranks, newest = site
                        checkpoint = SiteCheckpoint(ranks, address.host, *(newest or ()))
            return replace(slot, **about), silent, checkpoint
        except OSError as error:
            where = "" if listener.port is None else f" at {listener}"
            slot = replace(slot, cause=describe_failure(error) + where)
        ending = read_ending(reader.keys, rank, start)  # it may have ended meanwhile
    return slot if ending is None else _apply_ending(slot, ending), [], None


def _apply_ending(slot: SlotStatus, ending: LogEntry) -> SlotStatus:
    if ending.kind == "finish":
        return replace(slot, state="finished", cause=None)
    return replace(slot, state="lost", cause=ending.cause, step=ending.step)


def _summarize(slots: list[SlotStatus]) -> str:
    """Return the state of a run that has not finished; see :class:`RunStatus`."""
    states = {slot.state for slot in slots}
    if "training" in states:
        is_whole = states <= {"training", "finished"} and not any(slot.silent for slot in slots)
        return "training" if is_whole else "degraded"
    if states == {"finished"}:
        return "finished"
    return "waiting" if states & {"waiting", "catching up"} else "down"
