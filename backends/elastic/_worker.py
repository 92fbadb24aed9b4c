"""One worker, from its registration to its last message.

Invariant: every handler of packets, except those of the :class:`Arbiter`, is in place before the
worker registers, since peers may call it from then on.
"""

from __future__ import annotations

import abc
import time
from contextlib import suppress
from functools import cached_property, partial
from typing import NoReturn, final

from dectool._user_code._run_inputs import RunInputs
from dectool.backends._jobs._trace import TraceRecorder
from dectool.backends.devices._selection import own_device
from dectool.backends.devices._session import Session
from dectool.backends.devices._visibility import has_device
from dectool.backends.elastic import _rendezvous
from dectool.backends.elastic._admission import Admission
from dectool.backends.elastic._checkpoint_site import CheckpointSite
from dectool.backends.elastic._completion import record_command
from dectool.backends.elastic._departure import Departure, RemainingRun
from dectool.backends.elastic._events import LogEntry
from dectool.backends.elastic._failures import Arbiter
from dectool.backends.elastic._link_services import offer_link_services
from dectool.backends.elastic._links import Sockets
from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._operations import (
    ElasticClock,
    ElasticOperations,
    FallibleOperations,
)
from dectool.backends.elastic._options import ElasticOptions, Location, find_own_address
from dectool.backends.elastic._peers import Peer, WorkerReceipt
from dectool.backends.elastic._rate_meter import RateMeter
from dectool.backends.elastic._shared_values import Notes, VersionedStore
from dectool.backends.elastic._status import serve_status
from dectool.backends.elastic._store import Keys
from dectool.backends.elastic._windows import WindowServer
from dectool.communicator import Communicator, Settings, _ambient, _stop
from dectool.communicator.arrays._devices import install
from dectool.communicator.operations import Missing
from dectool.communicator.operations._restart_interface import Training
from dectool.errors import DectoolError
from dectool.topology import Schedule, Topology

_FOUNDING = 2.0
"""Time within which a founder learns of its generation [s]; any more is an offset of the clocks."""


class WorkerProcess(abc.ABC):
    """What a worker needs from the process that it runs in; any thread may call it."""

    @abc.abstractmethod
    def report(self, event: LogEntry) -> None:
        """Log an event."""

    @abc.abstractmethod
    def report_stall(self, start: float, end: float) -> None:
        """Record a wait that a failure has caused, in wall-clock time [s]."""

    @abc.abstractmethod
    def end(self, *, restarts: bool) -> NoReturn:
        """End the process at once."""

    @cached_property
    def inputs(self) -> RunInputs:
        """What the program reads, once the process has begun to watch it."""
        return RunInputs()

    def record_progress(self, start: int, steps: int) -> None:  # noqa: B027 (only a launcher keeps them)
        """Keep the worker's number and its steps where they outlive it."""

    earlier_steps = 0
    """The total of :meth:`record_own_steps` over the slot's earlier workers."""

    def record_own_steps(self, steps: int) -> None:  # noqa: B027 (as above)
        """Keep the steps that the worker has taken at its own pace, for its successor."""

    def record_work(self, *counts: int) -> None:  # noqa: B027 (as above)
        """Keep the worker's steps, gradients, rounds, messages and bytes, for the observer."""

    def was_terminated(self) -> bool:
        """Return whether the process has received SIGTERM; called in every step."""
        return False

    def get_stop_time(self) -> float | None:
        """Return when a signal has come that the program does not handle itself, if one has [s]."""
        return _stop.get_request_time()

    def has_stopped(self) -> bool:
        """Return whether an observer that does not answer each record has ended the run."""
        return False

    def observe(self, step: int, *record: object) -> float | None:  # noqa: B027 (only for `solve`)
        """Pass the value, time, messages and bytes of a step to the run's observer.

        Returns:
            If the ranks have waited for each other, the earliest time of a rank at that step [s].
        """


@final
class Worker:
    """Takes a slot of a run; the constructor blocks until the program can start.

    Args:
        rank: The slot.
        local_rank: Its index among the slots of this machine, which selects a GPU.
        options: The options of the backend.
        settings: The settings of the run.
        location: Where the store is.
        token: The run's secret, or ``None`` to accept only this machine.
        directory: A private directory for the worker's socket.
        host: The process.

    Attributes:
        comm: The communicator.
        directory: The private directory, which the launcher removes.
        lacks_output: Whether the program has ended without its result, so that it can run again.
        site: Keeps the run's checkpoint, and agrees on the step at which to stop.
        meter: Its recent rates.
        running: The receipts of the background operations that have not ended.
        is_replaying: Whether the program's loop is catching up, in which it does not sleep.

    Raises:
        BackendError: The slot is taken, the run has other settings, or too few workers have come.
    """

    def __init__(
        self,
        rank: int,
        local_rank: int,
        options: ElasticOptions,
        settings: Settings,
        location: Location,
        token: str | None,
        directory: str,
        host: WorkerProcess,
    ) -> None:
        """Connect to the store and the peers, enter the run, and create the communicator."""
        self.host = host
        self.running = set[WorkerReceipt]()  # of unfinished non-blocking operations
        self.is_replaying = False  # true while it catches up, by steps without effect
        self.keys = keys = Keys(location, token, options.collective_timeout, options.store_timeout)
        _rendezvous.agree_on_run(keys, settings, encrypt=options.encrypt)
        self.mailbox = mailbox = WorkerMailbox(rank, options, settings)
        # No generation yet: peers count this worker as waiting to start the run or to join it.
        mailbox.me.status = {"generation": None}
        self.admission = admission = Admission(mailbox)
        # The two ways for a rejoin to end the process: with a restart, and without.
        admission.leave = self._leave
        admission.dismiss = lambda: host.end(restarts=False)
        self.lacks_output = False
        self._has_returned = False  # whether the program has ended
        # By rank and start, the wall-clock time at which this worker saw each peer's loss.
        self._lost_at: dict[tuple[int, int], float] = {}
        self._origin: float | None = None  # when the generation began, once that is known
        # A "ping" shows that earlier packets have been handled; "age" is the run's duration [s].
        mailbox.handlers.update(
            ping=lambda peer, message, call: mailbox.answer(peer, call, admission.count_steps()),
            age=lambda peer, message, call: mailbox.answer(peer, call, self._measure_age()),
        )
        # The parts that serve peers: `site` agrees on the steps at which to save or stop, `windows`
        # serves one-sided operations, and `notes` keeps broadcast values for ranks that rejoin.
        self.training = Training()
        self.site = CheckpointSite(self)
        mailbox.me.status["can_resume"] = self.site.can_resume
        self.windows = WindowServer(mailbox)
        self.notes = Notes(mailbox)
        if settings.trace:
            mailbox.recorder = TraceRecorder()
        # Without a token, the run's shared secret, the worker listens only on Unix sockets.
        tcp = None if token is None else find_own_address(location, options)
        self.directory = directory
        mailbox.links = Sockets(options, token, directory, tcp, mailbox.deliver)
        # The next three lines serve `dectool status` and `dectool doctor`.
        self.meter = RateMeter()
        mailbox.links.streams.listener.services["status"] = partial(serve_status, self)
        offer_link_services(mailbox.links.streams, options.streams)
        # Peers may call this worker once it has registered, so the handlers above come first.
        mailbox.links.start()
        try:
            _rendezvous.register(mailbox, keys)
            host.record_progress(mailbox.me.start, 0)
            self.generation = generation = _rendezvous.enter_generation(
                mailbox, keys, self._leave, self.site.find_announced
            )
            self._origin = mailbox.origin = self._find_origin()
            record_command(keys, generation.number, options.fingerprint)
        except BaseException:
            mailbox.close()  # a script may catch the error, and must not look like a worker
            raise
        # The arbiter decides who is left out after a failure, and `departure` ends this worker's
        # part in the run. Both need the generation, which is one start of the program on all
        # workers.
        self.arbiter = Arbiter(
            mailbox,
            keys,
            generation.number,
            admission.count_steps,
            self._report_loss,
            lambda: host.end(restarts=True),
        )
        self.departure = Departure(
            mailbox, keys, generation.number, admission.count_steps, host.report
        )
        mailbox.on_stall = host.report_stall
        self._follow_peers()
        device = own_device(local_rank)
        self.devices = Session(device, everywhere=has_device(), timeout=settings.timeout)
        self.devices.deterministic = settings.deterministic
        install(self.devices.arrays)
        self.comm = self._create_communicator(settings)

    def _create_communicator(self, settings: Settings) -> Communicator:
        """Return the communicator; by default, the workers of a machine are a node."""
        sizes = self.generation.node_sizes
        local_size = settings.local_size
        if local_size is None:
            # Machines with different numbers of workers have no common node size.
            local_size = sizes[0] if len(set(sizes)) == 1 else 1
            settings = settings._replace(node_sizes=tuple(sizes))
        kind = FallibleOperations if self.mailbox.survives else ElasticOperations
        return Communicator(kind(self, ElasticClock(self), local_size=local_size), settings)

    def _leave(self, cause: str) -> NoReturn:
        """End this worker so that it is started again, with a verdict if it has a generation."""
        if not hasattr(self, "arbiter"):  # the constructor is still waiting for a generation
            self.host.end(restarts=True)
        self.arbiter.leave(cause)

    def _measure_age(self) -> float | None:
        return None if self._origin is None else time.time() - self._origin

    def _find_origin(self) -> float:
        """Return when the generation began by this machine's clock, which others may not share.

        A restarted worker asks the members for the age of the generation, which needs no common
        clock. Otherwise the founding time in the store is used if it is plausible, or else now.
        """
        mailbox = self.mailbox
        # Empty for a founder, whose `life` is 0.
        members = [peer for peer in mailbox.others if peer.ticket is not None and mailbox.me.life]
        for peer in members:
            (answer,) = mailbox.wait([mailbox.call(peer, "age", is_urgent=True)])
            if not isinstance(answer, Missing) and answer[0] is not None:
                return time.time() - float(answer[0])
        # Workers that share a clock get the same origin, so their times can be compared.
        now = time.time()
        founded = self.generation.time
        return founded if 0.0 <= now - founded < _FOUNDING else now

    def _report_loss(self, event: LogEntry) -> None:
        """Report a recorded loss, with the time at which this worker saw it, if it did.

        The time in ``event`` may be from another machine's clock, so the result is limited to the
        interval from the beginning of the generation until now.
        """
        now = time.time()
        me = self.mailbox.me
        fallback = now if (event.rank, event.start) == (me.rank, me.start) else event.time
        seen_at = self._lost_at.get((event.rank, event.start), fallback)
        self.host.report(event._replace(time=min(max(seen_at, self.mailbox.origin), now)))

    def _follow_peers(self) -> None:
        """Report the founders, and from now on the restarts and rejoins at all sites."""
        mailbox = self.mailbox
        generation = self.generation
        # By rank: the start of the latest worker seen, and whether it had joined.
        seen = dict[int, tuple[int, bool]]()
        # Only a founder, whose `life` is 0, reports the slots that were empty at the beginning.
        for rank in range(mailbox.settings.size) if mailbox.me.life == 0 else ():
            if rank not in generation.founders:
                cause = "was absent when the run began"
                self.host.report(LogEntry(rank, -1, "absent", mailbox.origin, 0, cause))
        restart_note = (
            " as the program begins anew, since all members were lost" if generation.number else ""
        )

        def observe(peer: Peer) -> None:
            """Note when a peer is lost, and report its join, restart or rejoin once."""
            state = peer.start, peer.has_joined
            if peer.lost and peer.status:
                self._lost_at.setdefault((peer.rank, peer.start), time.time())
            if peer.lost or peer.address is None or seen.get(peer.rank) == state:
                return
            # A worker that had already rejoined when this one first saw its slot is not reported.
            is_news = peer.rank in seen or not peer.has_joined
            seen[peer.rank] = state
            cause = f"process {peer.address.pid} on {peer.address.host}"
            event = LogEntry(peer.rank, peer.start, "join", mailbox.origin, 0, cause + restart_note)
            if peer.life != 0:
                kind = "rejoin" if peer.has_joined else "restart"
                steps = peer.status.get("steps")
                event = LogEntry(peer.rank, peer.start, kind, time.time(), steps or 0, cause)
            if peer.life == 0 or is_news:
                self.host.report(event)

        mailbox.follow_peers(observe)

    def open_store(self) -> VersionedStore:
        """Return a store for the script's own keys."""
        return VersionedStore(self.keys, self.generation.number)

    def agree_on_topology(self, graph: Topology | Schedule) -> None:
        """Raise a ``BackendError`` if another worker has begun with another topology."""
        _rendezvous.agree_on_topology(self.keys, self.generation.number, graph)

    def note_progress(self) -> None:
        """After a step, update the hang detection, the launcher's record and the rate meter."""
        mailbox = self.mailbox
        steps = self.admission.count_steps()
        mailbox.active_at = now = time.monotonic()
        self.host.record_progress(mailbox.me.start, steps)
        if mailbox.me.has_joined:
            self.meter.record(now, steps, mailbox.bytes)
        self.host.was_terminated()  # drains the signals, which would fill their socket
        self.departure.note_step()

    def close_training(self, *, finished: bool) -> None:
        """Save the last step if that is of use, and mark a run that has finished; never raises."""
        if self.training.loop is not None:
            self.training.loop.close(finished=finished)

    def await_members(self) -> bool:
        """Serve the others until they have finished too; return false if it has left instead.

        Raises:
            MembershipError: The worker has ended its program alone.
        """
        mailbox = self.mailbox
        if not self._has_returned:
            self._has_returned = True
            self.devices.finish()
            # Non-blocking operations that are still running must end first.
            mailbox.block(lambda: not self.running or mailbox.error, lambda: [*self.running])
            # The worker has needed the store and could not reach it, so it has given up its peers.
            if self.arbiter.stranded is not None:
                raise self.arbiter.stranded
            # A function that does not train may return early on purpose, and still serve windows.
            # `trained` counts optimizer steps, and is -1 without a distributed optimizer.
            trains = self.admission.trained >= 0 or _ambient.script is not None
            # With the number of its last neighbor operation, it leaves if the others go beyond
            # that.
            highest = self.admission.highest if trains and mailbox.survives else None
            # A program that has handled the signal itself may have ended before its last step.
            is_cut_short = self.host.was_terminated() and not self.site.is_stop_requested
            self.departure.await_members(was_terminated=is_cut_short, highest=highest)
        return not self.departure.has_left

    def finish(self) -> None:
        """End a member whose program has returned; raises like :meth:`await_members`."""
        # False if the others train on, so that this worker has left and recorded that instead.
        is_together = self.await_members()
        # A run whose program has not produced its result stays open, so that it can run again.
        is_complete = self.departure.is_complete and not self.lacks_output
        if is_together:
            self.departure.record_finish(is_complete=is_complete)
        self.close_training(finished=is_complete)

    def stop(self) -> None:
        """End a worker whose program was unwound after a signal; never raises."""
        departure = self.departure
        self._has_returned = True
        if not departure.has_left:
            with suppress(DectoolError):
                # All members stop after the same step, or cannot go on without this one.
                if self.site.has_stopped or not self.mailbox.survives:
                    departure.await_members(was_terminated=True, highest=None)
                    departure.record_finish(is_complete=False)
                else:
                    departure.leave("departed", "has stopped after a signal")
        self.close_training(finished=False)

    def abandon(self, error: BaseException) -> RemainingRun | None:
        """Let the others go on without a worker that has raised; ``None`` if they cannot.

        It closes the links and records the exception in the store. The result describes the run
        that remains, from which the caller decides on a restart. It is also ``None`` if this worker
        has lost the store, or has already left.
        """
        if not self.mailbox.survives or self.arbiter.stranded or self.departure.has_left:
            return None
        cause = f"has raised {error!r}"[:200]
        is_member = self.mailbox.me.has_joined
        return self.departure.leave("raised", cause, unfinished=is_member)
