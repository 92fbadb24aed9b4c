"""The process of a worker that the launcher has forked.

Invariant: the process ends through ``os._exit``, and never returns into the fork server. Unless it
is killed, it first tells the launcher how it has ended.

It talks to its launcher in pickles over a socket pair, which no other process can reach.
"""

from __future__ import annotations

import logging
import mmap
import os
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Literal, NamedTuple, NoReturn, final

from dectool._utils._processes import finalize_process
from dectool._utils._unpickling import unpickle
from dectool.backends._jobs._failure import Failure, failure_of
from dectool.backends._jobs._pickling import dumps, pack_value, unpack_job
from dectool.backends._jobs._trace import TraceRecorder
from dectool.backends.devices._selection import assign_gpu
from dectool.backends.devices._visibility import has_device
from dectool.backends.elastic._departure import SignalLog
from dectool.backends.elastic._errors import RunFinishedError
from dectool.backends.elastic._events import LogEntry, logger
from dectool.backends.elastic._options import ElasticOptions, Location, read_token
from dectool.backends.elastic._store import StoreUnreachableError
from dectool.backends.elastic._worker import Worker, WorkerProcess
from dectool.communicator import Channel, StopRun, _ambient, _stop, seeded_process
from dectool.errors import BackendError, DeadlockError
from dectool.topology._study_seed import use_study_seeds

PROGRESS = struct.Struct("qq")
"""A worker's number and steps, in a nameless file that the launcher reads after it has died."""

WORK = struct.Struct("5q")
"""The counts of :meth:`WorkerProcess.record_work`, in the same file."""
WORK_AT = PROGRESS.size + 8
"""Their offset, behind the steps that the slot's workers have taken at their own pace [byte]."""

Ending = Literal["returned", "stopped", "failed", "refused", "late", "cut off", "left", "dismissed"]
"""How a worker has ended.

- "returned": with its program's result.
- "stopped": its program was unwound after a signal.
- "failed", "refused": with an exception, after or before it became a member.
- "late", "cut off": the run had finished already, or the store did not answer.
- "left", "dismissed": it is out of the run, and its slot is or is not to be restarted.
"""

_ENDINGS: dict[type, Ending] = {RunFinishedError: "late", StoreUnreachableError: "cut off"}


class Assignment(NamedTuple):
    """What a worker is to run.

    Attributes:
        job: The pickled program, arguments and settings.
        observes: ``None`` without an observer; else whether that may end the run.
        directory: The launcher's private directory.
    """

    rank: int
    local_rank: int
    options: ElasticOptions
    location: Location
    job: bytes
    observes: bool | None
    directory: str
    cwd: str
    path: list[str]
    env: dict[str, str]


class RankResult(NamedTuple):
    """One rank's contribution to the outcome; the value is pickled, and ``ended`` is wall-clock.

    ``steps`` is ``None`` if the rank has left before the others. It ``is_interrupted`` if it has
    left after SIGTERM, or has ended with the others before the run was complete.
    """

    value: bytes
    seconds: float
    ended: float
    messages: int
    bytes: int
    unreceived: Sequence[tuple[int, int, Channel]]
    recorder: TraceRecorder | None
    steps: int | None
    is_interrupted: bool


@final
class _LauncherConnection(WorkerProcess, logging.Handler):
    """The worker's side of the connection; it forwards the log too."""

    def __init__(self, connection: Connection, assignment: Assignment, progress: int) -> None:
        """Connect a forked worker to its launcher, for events, log records and progress."""
        super().__init__()
        self._connection = connection
        # `None` without an observer; otherwise whether the observer may stop the run.
        self._observes = assignment.observes
        self._has_stopped = False
        self._send_lock = threading.Lock()
        self._signals = SignalLog()
        # `progress` is the descriptor of a file, which the launcher reads if this process dies.
        self._progress = mmap.mmap(progress, PROGRESS.size)
        # The launcher resets only that part of the file.
        self._progress_file = progress
        self.earlier_steps = int.from_bytes(os.pread(progress, 8, PROGRESS.size))

    def send(self, *fields: object) -> None:
        """Send a message to the launcher; its first field names its kind."""
        data = dumps(fields)
        with self._send_lock:
            self._connection.send_bytes(data)

    def emit(self, record: logging.LogRecord) -> None:
        self.send("log", record.levelno, record.getMessage())

    def report(self, event: LogEntry) -> None:
        self.send("event", event)

    def report_stall(self, start: float, end: float) -> None:
        self.send("stall", start, end)

    def record_progress(self, start: int, steps: int) -> None:
        PROGRESS.pack_into(self._progress, 0, start, steps)

    def record_own_steps(self, steps: int) -> None:
        os.pwrite(self._progress_file, (self.earlier_steps + steps).to_bytes(8), PROGRESS.size)

    def record_work(self, *counts: int) -> None:
        os.pwrite(self._progress_file, WORK.pack(*counts), WORK_AT)

    def was_terminated(self) -> bool:
        return self._signals.read()

    def has_stopped(self) -> bool:
        if not self._has_stopped and self._connection.poll():
            self._has_stopped, *_ = unpickle(self._connection.recv_bytes(), "parent or child")
        return self._has_stopped

    def observe(self, step: int, *record: object) -> float | None:
        """Send a record to the launcher; a live observer answers whether the run stops."""
        # `_observes` is `None` without an observer, and true for one that answers each record.
        if self._observes is None:
            return None
        self.send("record", step, *record)
        if not self._observes:
            if self.has_stopped():
                raise StopRun
            return None
        should_stop, earliest = unpickle(self._connection.recv_bytes(), "parent or child")
        if should_stop:
            raise StopRun
        return float(earliest)

    def end(self, *, restarts: bool) -> NoReturn:
        """Exit at once, after telling the launcher whether to start another worker in this slot."""
        try:
            self.send("left" if restarts else "dismissed")
        finally:  # also if the launcher is gone
            os._exit(0)


def run_child(connection: Connection, progress: int, keys: int | None = None) -> NoReturn:
    """Receive an assignment, run it, and report how it has ended.

    Args:
        connection: To the launcher.
        progress: Descriptor of the file for :data:`PROGRESS`.
        keys: Descriptor of the run's keys, if they are in a file.
    """
    assignment: Assignment = unpickle(connection.recv_bytes(), "parent or child")
    launcher = _LauncherConnection(connection, assignment, progress)
    # Only the launcher prints this worker's log messages.
    logger.handlers = [launcher]
    logger.propagate = False
    # The fork server's environment, directory and path may differ from the launcher's.
    os.environ.clear()
    os.environ.update(assignment.env)
    for name in ("NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME") if has_device() else ():
        os.environ.setdefault(name, "lo")  # these libraries connect only the GPUs of this machine
    os.chdir(assignment.cwd)
    sys.path[:] = assignment.path
    worker = None
    try:
        assign_gpu(assignment.local_rank)
        launcher.inputs.watch()  # before the job imports the user's modules
        program, args, settings = unpack_job(assignment.job)
        worker = Worker(
            rank=assignment.rank,
            local_rank=assignment.local_rank,
            options=assignment.options,
            settings=settings,
            location=assignment.location._replace(descriptor=keys),
            token=read_token(assignment.location),
            directory=assignment.directory,
            host=launcher,
        )
        _stop.install_handlers()  # until now, there is nothing to unwind
        with seeded_process(settings.seed, assignment.rank), use_study_seeds(settings.study_seeds):
            result = run_program(worker, program, args)
        launcher.send("stopped" if result is None else "returned", result)
    except BaseException as error:
        is_member = worker is not None and worker.mailbox.me.has_joined
        kind = _ENDINGS.get(type(error), "failed" if is_member else "refused")
        failure = describe_failure(error, worker)
        launcher.send("saving")  # first, or the failure would get it killed as it saves
        # `abandon` closes the links, and describes the run that goes on without this worker.
        launcher.send(kind, failure, worker and worker.abandon(error))
        if worker is not None and is_member:
            worker.close_training(finished=False)
        launcher.send("saved")
    with suppress(BaseException):
        finalize_process()
    os._exit(0)  # without the second that it takes to unload PyTorch


def run_program(
    worker: Worker, program: Callable[..., object], args: Sequence[object]
) -> RankResult | None:
    """Run the program, and end the run with the other members; ``None`` if it was stopped."""
    mailbox = worker.mailbox
    began = time.perf_counter()
    value = None
    has_stopped = False
    try:
        value = _ambient.call(program, worker.comm, args)
    # The observer has ended the run, which counts as a normal return.
    except StopRun:
        pass
    except _stop.StopRequested:
        has_stopped = True
    if has_stopped or worker.training.is_unwinding:  # a program may catch the request, and return
        worker.stop()
        return None
    # A member that is still rejoining was replaying the steps up to a checkpoint.
    if mailbox.me.has_joined and worker.comm.rejoining:
        raise BackendError(
            f"rank {mailbox.me.rank} has ended before the step of the run's checkpoint, so it has "
            "not trained; give it more steps, or start anew with --restart (resume=False). If the "
            "program resumes from a checkpoint of its own that lacks the optimizer's state_dict, "
            "move that checkpoint away"
        )
    if not mailbox.me.has_joined:
        logger.warning(
            "rank %d stays out: its program has returned before it reached the step of the others; "
            "%s",
            mailbox.me.rank,
            "a script that resumes from its own checkpoint must also load the optimizer's "
            "state_dict, which holds the step count"
            # `trained` is -1 without a distributed optimizer.
            if worker.admission.trained >= 0
            else "write the loop as `for step in comm.steps(...)`, or give a script a --strategy",
        )
        worker.host.end(restarts=False)
    seconds = worker.comm.now()
    ended = time.time()
    # The trace spans the program, without the wait for the others in `finish`.
    if mailbox.recorder is not None:
        mailbox.recorder.start = began
        mailbox.recorder.end = time.perf_counter()
    packed = pack_value(value, mailbox.me.rank)
    worker.finish()
    # In a run that survives losses, unreceived messages are normal and not reported.
    unreceived = [] if mailbox.survives else mailbox.list_unreceived()
    has_left = worker.departure.has_left
    # `has_left` means that the others go on without this worker. Its steps are then not those of
    # the run, and it counts as interrupted only after SIGTERM.
    steps = None if has_left else worker.admission.count_steps()
    is_interrupted = worker.host.was_terminated() if has_left else not worker.departure.is_complete
    return RankResult(
        value=packed,
        seconds=seconds,
        ended=ended,
        messages=mailbox.messages,
        bytes=mailbox.bytes,
        unreceived=unreceived,
        recorder=mailbox.recorder,
        steps=steps,
        is_interrupted=is_interrupted,
    )


def describe_failure(error: BaseException, worker: Worker | None) -> Failure:
    """Return the report of a worker's exception for the launcher.

    An error raised by a wait has a ``line`` that says what this rank waited for. A deadlock is
    reported as "stalled", and an error caused by a lost peer as "stopped", both with that line as
    text, so that the launcher can tell them from the root cause.
    """
    failure = failure_of(error)
    line = vars(error).get("line")
    if worker is None or line is None:
        return failure
    if isinstance(error, DeadlockError):
        return Failure("stalled", None, line)
    is_effect = error is worker.mailbox.error and any(
        peer.lost for peer in worker.mailbox.peers.values()
    )
    return failure._replace(kind="stopped", text=line) if is_effect else failure
