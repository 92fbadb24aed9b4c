"""The launcher of a site: starts the workers of its slots, and starts again those that are lost.

Invariant: a slot has at most one process, and the next starts only after the exit of the last has
been handled.

It takes no part in the run's decisions. One thread handles a queue of actions, which other threads
fill from the workers' connections and from the store.
"""

from __future__ import annotations

import functools
import math
import os
import queue
import signal
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import final

from dectool._io._lookup import UnreadableError
from dectool._io._run_directory import UNSAVED
from dectool._utils._unpickling import unpickle_result
from dectool.backends._jobs._exit_states import GRACE
from dectool.backends._jobs._failure import Failure, error_of
from dectool.backends._jobs._forkserver import ForkServer, preload_libraries
from dectool.backends._jobs._pickling import unpack_values
from dectool.backends._jobs._records import StepRecord, observation
from dectool.backends._jobs._trace import TraceRecorder, merged_trace
from dectool.backends.elastic._child import (
    PROGRESS,
    WORK,
    WORK_AT,
    Assignment,
    Ending,
    RankResult,
    run_child,
)
from dectool.backends.elastic._child_process import ChildProcess, describe_exit
from dectool.backends.elastic._departure import RECOVERED, RemainingRun
from dectool.backends.elastic._errors import LeftBehindError
from dectool.backends.elastic._events import VERDICTS, EventLog, LogEntry, logger
from dectool.backends.elastic._rendezvous import (
    await_endings,
    read_ending,
    serve_remaining,
    write_ending,
)
from dectool.backends.elastic._store import Keys
from dectool.communicator import Outcome, Settings
from dectool.communicator._stop import StopRequested
from dectool.communicator._supervision import RunStoppedError, Supervisor
from dectool.communicator.operations._membership import MembershipError
from dectool.errors import BackendError, DectoolError

_OF_EVERY_WORKER = (
    "dectool.backends.elastic._child",
    "dectool.backends.devices._cuda",
    "dectool.backends.devices._torch_device",
    "scipy.sparse.csgraph",
)

_FIRST_DELAY = 0.25
_LONGEST_DELAY = 30.0
"""Back-off before a restart, which doubles until the slot's worker has rejoined [s]."""

_POLL = 0.25
"""Time between checks whether the members that an exception has left behind have raised too [s]."""


@final
class Launcher:
    """Runs the slots of ``progress``, which has the descriptor of a file for each.

    ``output`` has the descriptors of the workers' stdout and stderr.
    """

    def __init__(
        self,
        progress: Mapping[int, int],
        settings: Settings,
        template: Assignment,
        server: ForkServer,
        keys: Keys,
        output: Sequence[int],
    ) -> None:
        """Set up the supervision of one site's worker processes, one for each slot (rank)."""
        self._progress = progress  # by rank, the descriptor of the file with its progress
        self._slots = [*progress]
        self._settings = settings
        self._template = template  # what each worker is to run, except for its rank
        self._server = server
        self._keys = keys
        self._output = output
        self._options = template.options
        self._survives = settings.missing != "error"  # whether the run outlives a lost worker
        # Work that other threads hand to the thread of `run`.
        self._actions: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._event_log = EventLog(settings.size)
        self._processes: dict[int, ChildProcess] = {}
        self._restart_at: dict[int, float] = {}  # by rank, in monotonic time
        self._has_stopped_worker = False  # whether a signal has unwound a worker's program
        self._started: set[int] = set()
        self._attempts = dict.fromkeys(progress, 0)  # restarts since the slot last rejoined
        self._results: dict[int, RankResult] = {}
        self._failures: dict[int, Failure] = {}  # those that end the site
        self._recoverable_failures: dict[int, Failure] = {}  # raised only if no worker finishes
        self._raised: dict[int, tuple[Failure, RemainingRun]] = {}  # until the slot has rejoined
        self._exceptions = dict.fromkeys(progress, 0)  # recent ones, against `max_restarts`
        # Set once the site stops: no worker starts any more, and the rest are killed at this time.
        self._kill_at: float | None = None
        self._last_observed_step = -1
        self._sent: dict[ChildProcess, tuple[int, int]] = {}  # messages and bytes, as last observed
        self._last_work: dict[ChildProcess, tuple[int, ...]] = {}  # of ended workers, until counted
        self._observer_stops = False  # whether the observer has ended the run
        self._dead: list[ChildProcess] = []  # ended, with records yet to reach the observer
        self._has_ended = threading.Event()
        self._is_terminated = threading.Event()  # set by SIGTERM
        self._supervisor: Supervisor | None = None
        self.started_at = time.time()
        self.stop_requested_at: float | None = None
        self.save_failure = ""  # a worker's message about a save that has failed since then

    def run(self, *, hosts: bool) -> Outcome:
        """Run the slots; a site that ``hosts`` the store of others then stays for them."""
        try:
            for rank in self._slots:
                self._start(rank)
            if self._survives:
                # These threads poll the store for workers that were left out, or have raised.
                for watch in (self._watch_verdicts, self._watch_exceptions):
                    threading.Thread(target=watch, daemon=True).start()
            while self._processes or self._restart_at:
                self._handle_next_action()
        finally:
            self._has_ended.set()
            if self._event_log.has_losses and (self._failures or not self._results):
                # No result will carry the report of the losses.
                logger.warning("%s", self._event_log.summarize(time.time(), 0, 0))
            for process in self._processes.values():
                self._server.send_signal(process.handle, signal.SIGKILL)
        if hosts and not self._is_terminated.is_set():
            self._keep_store()
        return self._build_outcome()

    @property
    def is_interrupted(self) -> bool:
        """Whether the workers have returned, but must start again to complete the run."""
        results = self._results.values()
        # `steps` is `None` for a worker that has left before the others. An interrupted one has
        # ended early, after SIGTERM or an exception on some rank.
        is_complete = any(
            result.steps is not None and not result.is_interrupted for result in results
        )
        return not is_complete and any(result.is_interrupted for result in results)

    def _keep_store(self) -> None:
        """Serve the store for as long as the workers of other sites need it.

        Called after this site's workers have ended. After a failure it waits only briefly. If they
        have finished with all members, it waits for the others to record their endings. If they
        have left early, it stays while the run goes on.
        """
        size = self._settings.size
        patience = self._options.collective_timeout
        if self._failures:
            time.sleep(4 * _POLL if self._raised else 0.0)  # the other sites read why the run ends
        elif any(result.steps is not None for result in self._results.values()):
            await_endings(self._keys, size, patience)
        else:
            serve_remaining(self._keys, size, patience, self._is_terminated)

    def _handle_next_action(self) -> None:
        """Start and kill the workers that are due; then run one queued action, if one comes."""
        now = time.monotonic()
        for rank in [rank for rank, due in self._restart_at.items() if due <= now]:
            del self._restart_at[rank]
            self._start(rank)
        for process in self._processes.values():
            # A worker's own deadline overrides the site's. "dismissed" prevents a restart.
            if (process.kill_at or self._kill_at or math.inf) <= now:
                process.ending = process.ending or "dismissed"
                # One that has ended in order is spared, since its exit handlers may upload results.
                if process.ending not in ("returned", "stopped"):
                    self._server.send_signal(process.handle, signal.SIGKILL)
        # Wake up for the next restart, and at least twice a second for the deadlines.
        with suppress(queue.Empty):
            self._actions.get(
                timeout=max(0.0, min([now + 0.5, *self._restart_at.values()]) - now)
            )()

    def _stop(self, seconds: float) -> None:
        """Start no more workers, and kill those that have not ended after some time."""
        self._restart_at.clear()
        self._kill_at = self._kill_at or time.monotonic() + seconds

    def supervise(self, finish: Callable[[], None]) -> Supervisor:
        """Return the context for :meth:`run` in which signals stop the workers.

        Args:
            finish: Called after the workers have ended, before a signal takes its effect.
        """

        def send(number: int) -> None:
            if number == signal.SIGTERM:
                self._is_terminated.set()
            self.stop_requested_at = self.stop_requested_at or time.time()
            self._actions.put(functools.partial(self._signal_workers, number))

        timeout = self._options.shutdown_timeout
        self._supervisor = Supervisor(send, lambda: send(signal.SIGKILL), finish, timeout)
        return self._supervisor

    def _signal_workers(self, number: int) -> None:
        """Send a signal to all workers; after SIGTERM, none is started."""
        if number == signal.SIGTERM:
            self._stop(math.inf)  # the supervisor has the deadline
        for process in self._processes.values():
            if number == signal.SIGKILL:
                # "dismissed" prevents a restart, unless the worker has reported another ending.
                process.ending = process.ending or "dismissed"
            self._server.send_signal(process.handle, number)

    # -- workers ---------------------------------------------------------------------------------

    def _start(self, rank: int) -> None:
        """Fork a worker for a slot, with a thread that reads its messages."""
        # A slot's progress is the pair of its worker's start number and its completed steps.
        if any(self._read_progress(slot)[1] for slot in self._slots if slot in self._started):
            # A step has been completed. --resume and --restart apply to the start of the command,
            # not to restarts after later failures.
            self._template = self._template._replace(options=self._options.without_answer())
        self._started.add(rank)
        # Reset the slot's progress; start -1 means "not registered yet". Otherwise an early death
        # would be recorded for the slot's previous worker.
        os.pwrite(self._progress[rank], PROGRESS.pack(-1, 0), 0)
        os.pwrite(self._progress[rank], bytes(WORK.size), WORK_AT)
        launcher_end, worker_end = socket.socketpair()
        # The observer waits for this worker from the start only if it has seen no step yet.
        process = ChildProcess(
            rank, Connection(launcher_end.detach()), {}, self._last_observed_step < 0
        )
        reader = threading.Thread(target=self._forward_messages, args=(process,), daemon=True)

        def exited(code: int) -> None:
            threading.Thread(
                target=self._record_exit, args=(process, reader, code), daemon=True
            ).start()

        reader.start()
        with worker_end:
            descriptors = [worker_end.fileno(), *self._output]
            files = self._progress[rank], self._template.location.descriptor
            descriptors += [file for file in files if file is not None]
            # The fork server imports these modules, so that each worker need not.
            preload = preload_libraries(*_OF_EVERY_WORKER)
            process.handle = self._server.fork(run_child, preload, descriptors, exited)
        self._processes[rank] = process

    def _forward_messages(self, process: ChildProcess) -> None:
        """Send a worker its assignment, and queue its messages until its connection ends."""
        rank = process.rank
        with suppress(EOFError, OSError):
            process.connection.send(
                self._template._replace(rank=rank, local_rank=self._slots.index(rank))
            )
            while True:
                data = process.connection.recv_bytes()
                self._actions.put(functools.partial(self._handle_message, process, data))

    def _handle_message(self, process: ChildProcess, data: bytes) -> None:
        """Apply one message of a worker; see ``_child.Ending`` for its last ones."""
        match unpickle_result(data, "parent or child"):
            case "log", level, text:
                logger.log(level, "%s", text)
                if self.stop_requested_at is not None and UNSAVED in text:
                    self.save_failure = text
            case "event", event:
                self._handle_event(event)
            case "stall", start, end:
                self._event_log.add_stall(start, end)
            case "record", *fields:
                record = StepRecord(*fields)
                process.is_observed = True
                process.records[record.step] = record
                self._forward_observations()
            # A worker that has raised gets time to save a checkpoint, and is killed after that.
            case ("saving",):
                process.kill_at = time.monotonic() + self._options.shutdown_timeout
            case ("saved",):
                process.kill_at = time.monotonic() + GRACE  # threads of its program may not end
            case "failed", failure, remainder:
                process.ending = "failed"
                process.outcome = failure
                self._handle_exception(process, failure, remainder)
            # Any other last message. Its first value, if any, is the result or the failure.
            case ending, *values:
                process.ending = ending
                process.outcome = values[0] if values else None

    def _handle_event(self, event: LogEntry) -> None:
        """Log an event, and act on one that concerns a running worker of this site.

        A join or rejoin clears the slot's last exception, and a rejoin resets its back-off. A
        worker that others have recorded as lost, but that still runs, is frozen and is killed.
        """
        self._event_log.add(event)
        # An event may be about another site, or about an earlier worker of the slot.
        # The first field of a slot's progress is the start number of its current worker.
        if event.rank in self._processes and event.start == self._read_progress(event.rank)[0]:
            process = self._processes[event.rank]
            if event.kind in ("join", "rejoin") and not process.ending:
                self._raised.pop(event.rank, None)
            if event.kind == "rejoin":
                self._attempts[event.rank] = 0
            elif event.kind in VERDICTS and not (process.ending or process.kill_at):  # it is frozen
                self._server.send_signal(process.handle, signal.SIGKILL)

    # -- exceptions ------------------------------------------------------------------------------

    def _handle_exception(
        self, process: ChildProcess, failure: Failure, remaining: RemainingRun | None
    ) -> None:
        """Prepare the restart of a member that has raised, or stop the site.

        ``remaining`` describes the run that goes on without it, and is ``None`` if that cannot. The
        site also stops if no member had completed a step. Otherwise the exception is logged, once
        for equal texts, and counts against ``max_restarts``.
        """
        if remaining is None or not remaining.has_begun:
            self._failures[process.rank] = failure
            # Without the store, the other workers are about to save their checkpoints.
            others_will_save = isinstance(failure.error, MembershipError)
            options = self._options
            self._stop(
                options.store_timeout + options.shutdown_timeout if others_will_save else GRACE
            )
            return
        if all(failure.text != other.text for other, _ in self._raised.values()):
            logger.error("rank %d has raised an exception:\n%s", process.rank, failure.text.strip())
        process.remainder = remaining
        self._raised[process.rank] = (failure, remaining)
        # A process that has run for long enough starts a new count.
        has_recovered = time.monotonic() > process.began + RECOVERED
        self._exceptions[process.rank] = 1 if has_recovered else self._exceptions[process.rank] + 1

    def _watch_exceptions(self) -> None:
        while not self._has_ended.wait(_POLL):
            self._check_exceptions()

    def _check_exceptions(self) -> None:
        """Stop the site if every member has raised, which a restart would only repeat."""
        raised = dict(self._raised)
        # Only if every slot of this site that runs or awaits a restart has raised.
        if not raised or not {*self._processes, *self._restart_at} <= raised.keys():
            return
        with suppress(BackendError):
            for _, remaining in raised.values():
                # The first site that finds all members failed tells the others through this key.
                key = f"failed {remaining.generation}"
                if self._keys.get(key, 0.0) or remaining.has_failed(self._keys):
                    self._actions.put(self._fail_site)
                    self._keys.setdefault(key, True, 0.0)
                    return

    def _fail_site(self) -> None:
        self._failures.update({rank: failure for rank, (failure, _) in self._raised.items()})
        self._stop(0.0)

    # -- losses ----------------------------------------------------------------------------------

    def _read_progress(self, rank: int) -> tuple[int, int]:
        """Return the start and the steps that a slot's latest worker has recorded."""
        return PROGRESS.unpack(os.pread(self._progress[rank], PROGRESS.size, 0))

    def _watch_verdicts(self) -> None:
        """Poll the store for the recorded endings of this site's workers, in a thread.

        A frozen worker cannot notice that the others have left it out, and the site may have no
        other worker that reports it. :meth:`_handle_event` then kills it.
        """
        while not self._has_ended.wait(self._options.collective_timeout):
            with suppress(BackendError, OSError):
                for rank in [*self._processes]:
                    # By the rank and the start number of the current worker; one attempt.
                    ending = read_ending(self._keys, rank, self._read_progress(rank)[0], 0.0)
                    if ending is not None:
                        event = ending._replace(time=time.time())  # by this clock
                        self._actions.put(functools.partial(self._handle_event, event))

    def _record_exit(self, process: ChildProcess, reader: threading.Thread, code: int) -> None:
        """Tell the other sites why a worker has died; the store may be slow, so in a thread.

        ``code`` is its exit code or negated signal, and ``reader`` the thread that forwards its
        messages. :meth:`_handle_exit` is queued only after those messages have been handled.
        """
        event = None
        with suppress(BackendError, OSError):
            start, steps = self._read_progress(process.rank)
            # A negative start means that it died before it had registered in the store.
            if code and start >= 0 and self._survives:
                event = LogEntry(
                    process.rank, start, "crash", time.time(), steps, describe_exit(code)
                )
                # A peer's record may have been first. Keep its cause, with this machine's time.
                event = write_ending(self._keys, event)._replace(time=event.time)
        reader.join(GRACE)  # a child that has left the worker's group may keep the connection open
        handled = threading.Event()
        self._actions.put(handled.set)
        handled.wait(GRACE)  # until the main thread has handled its last messages
        self._check_exceptions()  # before the restart, or the program would begin anew
        self._actions.put(functools.partial(self._handle_exit, process, code, event))

    def _handle_exit(self, process: ChildProcess, code: int, event: LogEntry | None) -> None:
        """Keep the result of a process that has ended, restart its slot, or stop the site.

        ``code`` is its exit code or negated signal, and ``event`` the record of its crash, if any.
        ``process.ending`` is what it last reported; see ``_child.Ending``.
        """
        rank = process.rank
        # Its records for the observer may not have been passed on yet.
        self._dead.append(self._processes.pop(rank))
        self._last_work[process] = WORK.unpack(os.pread(self._progress[rank], WORK.size, WORK_AT))
        process.connection.close()
        kind = process.ending
        value = process.outcome
        # A dismissed worker has ended on purpose, so it does not count as a crash.
        if event is not None and kind != "dismissed":
            self._event_log.add(event)
        failure = value if isinstance(value, Failure) else Failure("ended", None, str(code))
        # After a scheduler's warning, one worker that ends early makes the whole site stop.
        is_interrupted = isinstance(value, RankResult) and value.is_interrupted
        if (
            (is_interrupted or kind == "stopped")
            and self._supervisor
            and self._supervisor.is_warned
        ):
            self._supervisor.stop()
        # Besides a result, `kind` may be "stopped" (by a signal), "failed" or "refused" (an
        # exception after or before it became a member), "late" (the run was over), "cut off" (from
        # the store), "left" or "dismissed" (to be restarted or not), or `None` after a crash.
        # `remainder` is set if the run goes on after it has raised.
        if isinstance(value, RankResult):
            self._results[rank] = value
            if value.steps is not None:  # all members have finished
                self._stop(self._options.shutdown_timeout)
        elif kind == "stopped":
            self._has_stopped_worker = True
        elif (
            # The run cannot go on without this worker.
            process.remainder is None
            and kind != "dismissed"
            and (kind == "failed" or not self._survives)
        ):
            self._failures[rank] = failure
            self._stop(GRACE)
        elif kind == "refused" and not self._attempts[rank] and not self._has_members(rank):
            self._failures[rank] = failure  # the site's first start fails, as with a bad argument
            self._stop(0.0)
        elif kind != "dismissed":
            self._recoverable_failures[rank] = failure
            self._restart(rank, kind, code, failure)
        # `_attempts` counts the restarts since the slot last rejoined, so here one was in vain.
        if kind in ("dismissed", "late") and self._attempts[rank] and not self._failures:
            logger.warning("rank %d has not rejoined", rank)
        self._forward_observations()

    def _has_members(self, rank: int) -> bool:
        """Return whether another running worker of this site has completed a step."""
        return any(self._read_progress(other)[1] for other in self._processes if other != rank)

    def _restart(self, rank: int, kind: Ending | None, code: int, failure: Failure) -> None:
        """Schedule the next worker of a slot, unless that would be of no use.

        ``kind`` is how the last worker has ended (see ``_child.Ending``), and ``code`` its exit
        code or negated signal. The delay doubles with each attempt.
        """
        attempts = self._attempts[rank]
        max_restarts = self._options.max_restarts
        # A rejoin resets `_attempts`, so a worker that raises after each rejoin is limited by its
        # count of exceptions.
        if kind == "failed":
            attempts = max(attempts, self._exceptions[rank] - 1)
        # The run is over, or the store is unreachable and no other worker here is training.
        is_hopeless = kind == "late" or (kind == "cut off" and not self._has_members(rank))
        # `_kill_at` is set once this site is stopping.
        if self._kill_at is not None or is_hopeless:
            return
        if kind == "refused":
            logger.error("rank %d cannot rejoin: %s", rank, failure.text.strip())
            is_outage = isinstance(failure.error, UnreadableError)
            if isinstance(failure.error, DectoolError) and not is_outage:
                return  # unlike, say, a checkpoint that is incomplete, this would happen again
        if isinstance(failure.error, SystemExit) and not failure.error.code:
            logger.warning("rank %d is not started again after sys.exit()", rank)
        elif code == -signal.SIGTERM or isinstance(failure.error, StopRequested):
            logger.warning("rank %d is not started again after SIGTERM", rank)
        elif attempts >= max_restarts:
            logger.error("rank %d is not started again, since max_restarts=%d", rank, max_restarts)
        else:
            self._attempts[rank] += 1
            self._restart_at[rank] = time.monotonic() + min(
                _FIRST_DELAY * 2**attempts, _LONGEST_DELAY
            )

    # -- results ---------------------------------------------------------------------------------

    def _forward_observations(self) -> None:
        """Pass the steps to the observer that all workers which take part have reached.

        Steps are passed in order, each with one record per rank; an empty record stands in for a
        rank that has none. Records of steps that were already passed, as from a restarted worker,
        are dropped. With a live observer, each worker waits for the answer whether to stop. Workers
        that never wait for each other get only the answer that they are to stop.
        """
        observer = self._settings.observer
        live = [*self._processes.values()]
        # Workers that have ended are kept until their last records have been passed on.
        everyone = live + (dead := [process for process in self._dead if process.records])
        while observer and (
            steps := [min(process.records) for process in everyone if process.records]
        ):
            step = min(steps)
            is_new = step > self._last_observed_step and not self._observer_stops
            # A running worker has yet to send its measurements (its record) of this step.
            if is_new and any(process.is_observed and not process.records for process in live):
                break
            at_step = {
                process: process.records.pop(step)
                for process in everyone
                if step in process.records
            }
            if is_new:
                records = [StepRecord(step, None, 0.0, 0, 0)] * self._settings.size
                for process, record in at_step.items():
                    records[process.rank] = record
                    self._sent[process] = record.messages, record.bytes
                seen = observation(records)
                # What a lost worker has done stays in the counts, also after its last record.
                for process in [p for p in self._last_work if not (p.records or p in at_step)]:
                    *counts, messages, sent = self._last_work.pop(process)
                    self._sent[process] = max(self._sent.get(process, (0, 0)), (messages, sent))
                    seen.ended += ((process.rank, *counts),)
                seen.messages, seen.bytes = map(sum, zip(*self._sent.values(), strict=True))
                self._last_observed_step = step
                self._observer_stops = observer.collect(seen)
            answered = list(at_step) if observer.live else []
            if self._observer_stops and not (observer.live or observer.waits):
                answered = [one for one in live if one.is_observed and not one.is_stopped]
            earliest = min(record.time for record in at_step.values())
            for process in answered:
                process.is_stopped = self._observer_stops
                with suppress(OSError):
                    process.connection.send((self._observer_stops, earliest))
        self._dead = dead

    def _build_outcome(self) -> Outcome:
        """Return the outcome of this site's ranks, or raise the error that has ended the run."""
        settings = self._settings
        results = self._results
        last_step = max(
            (result.steps for result in results.values() if result.steps is not None), default=None
        )
        # An exception after the last step, as in saving the result, is not made good by the others.
        late_failures = {
            rank: failure
            for rank, (failure, remaining) in self._raised.items()
            if last_step is None or remaining.step >= last_step
        }
        # Failures that a restart could have made good count only if no worker has a result.
        failures = (
            self._failures or late_failures or ({} if results else self._recoverable_failures)
        )
        # A signal has stopped the workers before any had a result, and none has failed for good.
        if self._has_stopped_worker and not results and not self._failures:
            raise RunStoppedError
        if failures or not results:
            errors = (failure.error for failure in failures.values() if failure.error is not None)
            error = error_of(failures, settings.size, {}) or next(errors, None)
            # A process that died without a report has its exit code as the text of its failure.
            was_killed = all(failure.text == str(-signal.SIGTERM) for failure in failures.values())
            if was_killed and self._is_terminated.is_set():
                raise RunStoppedError
            raise error or LeftBehindError("no worker of this site has finished the run")
        # Ranks without a result here, which were lost or run at other sites, get the value `None`,
        # the longest time and an empty trace.
        ranks = range(settings.size)
        longest_seconds = max(result.seconds for result in results.values())
        ended_at = max(result.ended for result in results.values())
        messages = sum(result.messages for result in results.values())
        nbytes = sum(result.bytes for result in results.values())
        values = dict(
            zip(results, unpack_values([result.value for result in results.values()]), strict=True)
        )
        recorders = {rank: result.recorder for rank, result in results.items() if result.recorder}
        return Outcome(
            values=[values.get(rank) for rank in ranks],
            times=[results[rank].seconds if rank in results else longest_seconds for rank in ranks],
            messages=messages,
            bytes=nbytes,
            trace=merged_trace([recorders.get(rank) or TraceRecorder() for rank in ranks])
            if recorders
            else None,
            unreceived=[]
            if self._observer_stops and settings.observer and not settings.observer.waits
            else [lost for result in results.values() for lost in result.unreceived],
            observer=settings.observer,
            faults=self._event_log.summarize(ended_at, messages, nbytes)
            if self._survives
            else None,
        )
