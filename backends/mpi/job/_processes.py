"""The driver's side of a job: start ``mpiexec``, send jobs, collect results and failures."""

from __future__ import annotations

import json
import os
import pickle
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from dectool._user_code._modules import find_loaded
from dectool._user_code._variables import Changes
from dectool._utils._processes import kill_group
from dectool._utils._unpickling import unpickle, unpickle_result
from dectool.backends._hosts import Host
from dectool.backends._jobs._changed_variables import Imports
from dectool.backends._jobs._exit_states import GRACE
from dectool.backends._jobs._failure import Failure, error_of, line_of_stack, unpack_history
from dectool.backends._jobs._global_settings import read_environment
from dectool.backends._jobs._pickling import pack_job_and_observer, unpack_values
from dectool.backends._jobs._workers import call_afresh
from dectool.backends.mpi.job._command import CANNOT_START, check_hosts, command, sigterm_relay
from dectool.backends.mpi.job._execute import JobSpec, RankOptions
from dectool.backends.mpi.job._exit_watchers import ParentWatch
from dectool.backends.mpi.job._pipes import CHUNK
from dectool.backends.mpi.job._shared_result import map_result
from dectool.backends.mpi.job._streams import FrameStreams, RankFrame
from dectool.backends.mpi.job._worker import SIZE
from dectool.backends.mpi.messages._records import RemoteObserver
from dectool.communicator import Observer, Outcome, Settings
from dectool.communicator._supervision import STOP_TIMEOUT, RunStoppedError, Supervisor
from dectool.errors import BackendError

_TICK = 0.1
_SHOW_LAUNCHER_AFTER = 2.0
"""Time after which a run that is still waiting prints the messages of ``mpiexec`` [s]."""
_START_TIMEOUT = 60.0
_LEAVE = 30.0
"""Seconds that ranks have, after the last run, to end their threads and run atexit functions."""
_STACK_TIMEOUT = 1.0
_STACK_POLL = 0.1
_REPORT_DELAY = 0.2
_IGNORING_SIGUSR2 = ("/bin/sh", "-c", 'trap "" USR2; exec "$@"', "sh")
"""Starts ``mpiexec``; that of MPICH would die of a warning that is sent to every process."""


class Processes:
    """The processes of one ``mpiexec``, which run jobs sequentially.

    Args:
        n: Number of processes.
        env: Additional environment variables.
        hosts: Hosts of the processes; default: this machine.
        launcher: Remote shell command, as an argument list; default: ssh.

    Raises:
        BackendError: ``mpiexec`` is missing, or the host options of its MPI are unknown.
        ArgumentError: The launcher is missing.
    """

    def __init__(
        self,
        n: int,
        env: Mapping[str, str],
        hosts: Sequence[Host] = (),
        launcher: Sequence[str] = (),
    ) -> None:
        """Start ``mpiexec`` with ``n`` ranks, which then wait for jobs from this process."""
        self.n = n
        # The host of each rank; empty unless hosts were given.
        self._planned_hosts = [host.name for host in hosts for _ in range(host.slots)]
        self._launcher = launcher
        self._ready: set[int] = set()  # ranks that have initialized MPI
        self._pids: dict[int, int] = {}  # by rank, as reported at startup
        self._hosts: dict[int, str] = {}  # likewise
        # With an order of its own for each set, `list(set(labels))` could equal the script's in
        # one process by chance, and would then pass for a value that each rank derives.
        hash_seed = {**os.environ, **env}.get("PYTHONHASHSEED") or str(secrets.randbits(32))
        env = {**env, "PYTHONHASHSEED": hash_seed}
        # `_max_in_flight` limits the bytes of a job that are sent but not yet acknowledged.
        words, variables, self._max_in_flight = command(n, hosts, launcher, env)
        # The standard output has the messages of mpiexec itself. The standard error carries the
        # ranks' output and control messages, and the standard input carries jobs.
        self._output = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            [*_IGNORING_SIGUSR2, *words],
            env=variables,
            stdin=subprocess.PIPE,
            stdout=self._output,
            stderr=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )
        self._watch = ParentWatch(self._process.pid)  # terminates mpiexec if this process dies
        assert self._process.stdin is not None
        assert self._process.stderr is not None
        self._streams = FrameStreams(self._process.stdin.fileno(), self._process.stderr.fileno())
        self._launcher_output = ""  # all that mpiexec itself has printed; set by `kill`
        self._printed_bytes = 0  # how much of `_output` was shown
        self._is_cancelled = False  # whether another thread has terminated the job
        # Passes stop signals on to the ranks; each run replaces it.
        self._supervisor = Supervisor(self._send_signal, self._give_up_stop)
        self._is_overdue = False  # whether to stop waiting for the ranks to stop, and kill them
        self._exited: set[int] = set()  # ranks whose processes have exited
        self._loaded = find_loaded()  # the user's modules, to detect a reload
        self._imports = Imports(partial(call_afresh, hash_seed=hash_seed))
        self._fixed_variables = set(env)
        self._first_environment = read_environment(env)
        self.alive = True

    def run(self, program: Callable[..., Any], args: Sequence[Any], settings: Settings) -> Outcome:
        """Run a program on the first ``settings.size`` processes.

        Raises:
            BackendError: A process died, or the job did not start.
            Exception: The program's exception on the lowest rank that failed.
        """
        # An import may take long, and its ranks wait for no message.
        plain = Settings(settings.size, stall_timeout=settings.timeout, timeout=settings.timeout)

        def call_on_ranks(function: Callable[[], Any]) -> Sequence[Any]:
            return self._send(_call, [function], plain, None).values

        job = (program, args, settings)
        changes = self._imports.find_changes(job, call_on_ranks, settings.size)
        return self._send(program, args, settings, changes)

    def _send(
        self,
        program: Callable[..., Any],
        args: Sequence[Any],
        settings: Settings,
        changes: Changes | None,
    ) -> Outcome:
        """Run a program, after the ranks have made some changes to the user's modules."""
        # An observer may hold the values of all ranks, so only rank 0 gets it.
        observer = settings.observer
        remote: Any = observer and RemoteObserver.of(observer)
        for_all = settings._replace(observer=remote)
        job, common = pack_job_and_observer(program, args, for_all, changes, observer)
        options = RankOptions(settings.stall_timeout, settings.timeout, settings.local_size)
        spec = JobSpec(
            paths=list(sys.path),
            argv=list(sys.argv),
            environments=(self._first_environment, read_environment(self._fixed_variables)),
            options=options,
            job=job,
            common=common,
        )
        content = pickle.dumps(spec)
        # During the run, the supervisor handles stop signals by passing them on to the ranks.
        self._supervisor = Supervisor(
            self._send_signal, self._give_up_stop, self.close, STOP_TIMEOUT
        )
        run = _ActiveRun(settings.size, settings.timeout, settings.observer)
        with run.keep_history(), self._supervisor:
            try:
                self._streams.send("job", SIZE.pack(settings.size) + content)
                outcome = self._await(run)
            except BaseException:
                # The ranks would otherwise continue: they do not see a Ctrl-C here, for example.
                self.kill()
                raise
            if self._supervisor.is_stopping:
                self.close()  # a rank may have got its SIGTERM only after the program
            if isinstance(outcome, BaseException):
                raise outcome
        return outcome._replace(values=unpack_values(outcome.values))

    @property
    def outdated(self) -> bool:
        """Whether a module was reloaded, so that ranks may hold its old classes."""
        now = find_loaded()
        if any(name in now and now[name] is not spec for name, spec in self._loaded.items()):
            return True
        # Modules imported since the last check are watched for reloads from now on.
        self._loaded = now
        return False

    def give_up(self) -> None:
        """Cancel the run that another thread is waiting for; that thread raises an error."""
        self._is_cancelled = True

    def _send_signal(self, number: int) -> None:
        """Send SIGTERM or a scheduler's warning to all ranks.

        A warning, such as SIGUSR1 before a time limit, goes directly to the ranks if all are local.
        Otherwise ``mpiexec`` forwards SIGUSR1 or the relay, a signal that reaches each rank as
        SIGTERM. If some ranks have not started yet, the waiting thread is told to kill the job.
        """
        if len(self._pids) < self.n:  # no program has begun, and mpiexec may not forward signals
            self._supervisor.stop()
            self._is_overdue = True
        elif (
            number not in (signal.SIGTERM, sigterm_relay())
            and len(self._list_local_ranks()) == self.n
        ):
            self._signal_local_ranks(number)
        else:
            # No launcher forwards SIGUSR2 as such: MPICH's drops it, and it is Open MPI's relay.
            self._process.send_signal(number if number == signal.SIGUSR1 else sigterm_relay())

    def _list_local_ranks(self) -> list[int]:
        """Return the ranks that are known to run on this machine."""
        here = socket.gethostname()
        # With explicit hosts, an equal host name does not prove that a process ID is valid here.
        hosts = {} if self._planned_hosts else dict(self._hosts)
        return [rank for rank, host in hosts.items() if host == here]

    def _signal_local_ranks(self, number: int) -> None:
        for rank in set(self._list_local_ranks()) - self._exited:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self._pids[rank], number)

    def _give_up_stop(self) -> None:
        """Make the thread that waits for the ranks kill them."""
        self._is_overdue = True

    def _await(self, run: _ActiveRun) -> Outcome | BaseException:
        """Print output until the job has completed, failed on all ranks, or run out of time.

        Returns the outcome, or the exception for the caller to raise. Unless all ranks have
        reported the end of the run (``run.settled``), the job is killed first.
        """
        began = time.monotonic()
        while len(run.settled) < run.size:
            if self._is_cancelled:
                raise BackendError("the processes were terminated by another thread during the run")
            # Poll before reading, so that output written just before the exit is not lost.
            exited = self._process.poll() is not None
            messages = self._streams.pump(0.0 if exited else _TICK)
            self._handle_frames(messages or [], run)
            now = time.monotonic()
            if now - began > _SHOW_LAUNCHER_AFTER:
                self._print_launcher_output()
            # Once one rank has stopped before the end of its program, all are asked to stop.
            if run.has_stopped:
                self._supervisor.stop()
            # A rank that fails first must not cut short another's save.
            is_saving = self._supervisor.is_stopping and run.running
            # `run.limit` is set by the first failure, and `_is_overdue` when a stop takes too long.
            is_past_deadline = self._is_overdue or (now > run.limit and not is_saving)
            # `None` means that nothing was read, so the output of mpiexec is drained.
            if (exited and messages is None) or is_past_deadline:
                break
            # A host has reported that it lacks Python or dectool.
            if CANNOT_START in self._streams.launcher_text:
                break
            # Some ranks have not initialized MPI in time.
            if now - began > max(_START_TIMEOUT, run.timeout) and len(self._ready) < self.n:
                break
        self._streams.flush()
        if run.outcome is not None and len(run.settled) == run.size:
            content = run.outcome
            run.outcome = None
            outcome: Outcome = unpickle_result(content, "parent or child")
            return outcome
        if len(run.settled) < run.size:
            self._request_stacks(run)
            self.kill()
        # A rank's own failure explains the most, then a request to stop, and last mpiexec's exit.
        error = error_of(run.failures, run.size, self._hosts)
        return error or (
            RunStoppedError() if self._supervisor.is_stopping else self._describe_exit()
        )

    def _print_launcher_output(self) -> None:
        """Print the messages of mpiexec itself: it may wait in a queue, or ask a question."""
        printed = os.pread(self._output.fileno(), CHUNK, self._printed_bytes)
        self._printed_bytes += len(printed)
        for line in (
            (self._streams.take_launcher_text() + printed).decode(errors="replace").splitlines()
        ):
            if line.strip():
                print(f"[mpiexec] {line}", file=sys.stderr, flush=True)

    def _handle_frames(self, messages: Iterable[RankFrame], run: _ActiveRun | None) -> None:
        """Handle the control messages (frames) of ranks and of their supervisor processes (guards).

        Frames about the processes are handled here, and those about a run by ``run``, which is
        ``None`` while the job shuts down.
        """
        for kind, rank, content in messages:
            # A rank's process has exited. The frame also goes to `run` below.
            if kind == "ended":
                self._exited.add(rank)
            if kind == "here":  # a guard has started
                about = json.loads(content)
                self._pids[rank] = about["pid"]
                self._hosts[rank] = about["host"]
                # Jobs go to rank 0. The initial credit is half its pipe, at most `_max_in_flight`.
                if rank == 0:
                    self._streams.allow(min(about["room"], self._max_in_flight))
            elif kind == "ready":  # a rank has initialized MPI
                self._ready.add(rank)
            elif kind == "read":  # rank 0's guard has consumed this many bytes
                self._streams.allow(int(content))
            elif run is not None and kind == "shared":
                # The outcome is in shared memory. After "missed", rank 0 sends it through the pipe.
                run.outcome = map_result(content)
                self._streams.send("missed" if run.outcome is None else "taken")
            elif run is not None and kind == "monitor":
                observer: Any = run.observer
                answer = observer.monitor(unpickle(content, "parent or child"))
                self._streams.send("true" if answer else "false")
            elif run is not None:
                run.handle_frame(kind, rank, content)

    def _request_stacks(self, run: _ActiveRun) -> None:
        """Request stack traces from unresponsive ranks, to report where they are busy.

        After one rank has raised, each started rank that has neither finished nor failed gets a
        "busy" entry in ``run.failures``. The signal that requests the stack also asks the rank to
        stop.
        """
        unresponsive = run.running
        started = sorted(unresponsive & self._ready)
        # Without a failure there is no report, and a dead process ("ended") already explains it.
        if not run.failures or any(failure.kind == "ended" for failure in run.failures.values()):
            return
        self._streams.stacks.clear()
        self._process.send_signal(sigterm_relay())
        deadline = time.monotonic() + (_STACK_TIMEOUT if started else 0.0)
        # A stack may come in pieces, so reading continues until a poll finds no more data.
        is_quiet = False
        while time.monotonic() < deadline and not (
            is_quiet and unresponsive <= self._streams.stacks.keys()
        ):
            messages = self._streams.pump(_STACK_POLL)
            is_quiet = messages is None
            self._handle_frames(messages or [], run)
        for rank in started:
            line = line_of_stack(self._streams.stacks.get(rank, b"").decode(errors="replace"))
            text = f"rank {rank} is not waiting: it is at {line}"
            run.failures.setdefault(rank, Failure("busy", None, text))

    def _describe_exit(self) -> BackendError:
        """Return the error for a job that has ended although no rank has reported a failure."""
        # The startup scripts print such a line on a host that lacks Python or dectool.
        refusals = {line for line in self._launcher_output.splitlines() if CANNOT_START in line}
        if refusals:
            return BackendError(
                f"{'; '.join(sorted(refusals))}; install the same dectool environment on every host"
            )
        missing = sorted(set(range(self.n)) - self._ready)
        not_started = f"; ranks {missing} of {self.n} did not start" if missing else ""
        # mpiexec does not say which host is unreachable, so those of the missing ranks are tested.
        silent_hosts = {self._planned_hosts[rank] for rank in missing if self._planned_hosts}
        errors = check_hosts(sorted(silent_hosts), self._launcher)
        if errors:
            return BackendError(
                f"the job did not start: {errors}. The launcher must reach each host without "
                "prompting, and find the same Python at the same path"
            )
        return BackendError(
            f"the job did not complete: mpiexec exited with status {self._process.poll()}"
            f"{not_started}. Output: {self._launcher_output.strip() or 'nothing'}"
        )

    def close(self, *, failed: bool = False) -> None:
        """Let the processes exit normally; kill them after :data:`_LEAVE` seconds.

        Args:
            failed: Whether an exception is pending. Threads of the ranks then delay it by at most
                :data:`GRACE` seconds.
        """
        if self.alive:
            seconds = GRACE if failed else _LEAVE
            self._streams.send("end")
            try:
                self._await_end(seconds, show=True)
                if self._process.poll() is None and not (failed or self._is_overdue):
                    print(
                        f"ranks did not exit within {_LEAVE:.0f} s and were terminated: a "
                        "non-daemon thread or an atexit handler is still running",
                        file=sys.stderr,
                    )
            finally:
                self._streams.flush()
                self.kill()

    def kill(self) -> None:
        """Terminate all ranks, ``mpiexec``, and all local processes that it started."""
        if not self.alive:
            return
        self.alive = False
        try:
            if self._process.poll() is None:
                self._signal_local_ranks(signal.SIGKILL)  # SIGTERM only asks them to stop
                # mpiexec forwards it to the guards, which exit after their ranks.
                self._process.send_signal(signal.SIGTERM)
                self._await_end(GRACE, show=False)
        finally:
            # mpiexec leads its own process group, so this also ends whatever it has left behind.
            kill_group(self._process.pid)
            self._process.wait()
            self._watch.release()
            # mpiexec may be gone before the kernel has removed the last rank.
            _await_end(self._pids[rank] for rank in self._list_local_ranks())
            for pipe in (self._process.stdin, self._process.stderr):
                assert pipe is not None
                pipe.close()
            # Keep the messages of mpiexec for the error that explains the exit.
            self._output.seek(0)
            stdout = self._output.read().decode(errors="replace")
            self._launcher_output = self._streams.launcher_text + stdout
            self._output.close()

    def _await_end(self, seconds: float, *, show: bool) -> None:
        """Wait for mpiexec to exit, draining its output so that it does not block.

        The wait lasts at most ``seconds``, and ``show`` is whether to print the output. An overdue
        stop ends it early, except when :meth:`kill`, which has cleared ``alive``, is the caller.
        """
        limit = time.monotonic() + seconds
        while time.monotonic() < limit and not (self.alive and self._is_overdue):
            exited = self._process.poll() is not None
            # `None` means that nothing was read, so after the exit the output is drained.
            messages = self._streams.pump(0.0 if exited else 5e-3, show=show)
            self._handle_frames(messages or [], None)
            if exited and messages is None:
                return


class _ActiveRun:
    """The state of one run."""

    def __init__(self, size: int, timeout: float, observer: Observer | None) -> None:
        """Track what the ranks report to the driver during one run."""
        self.size = size  # number of ranks that take part
        self.timeout = timeout  # the run's timeout, which also extends the wait for startup [s]
        self.observer = observer  # notified of the steps that the run has reached
        self.settled: set[int] = set()  # ranks that have ended the run, successfully or not
        self.failures: dict[int, Failure] = {}  # by rank
        self.outcome: bytes | memoryview | None = None  # the pickled outcome, from rank 0
        self.has_stopped = False  # whether a rank has stopped before the end of its program
        # When the driver stops waiting, in `time.monotonic` time [s]; set by the first failure.
        self.limit = float("inf")
        self._history = b""  # the pickled records of an interrupted run, from rank 0

    @contextmanager
    def keep_history(self) -> Iterator[None]:
        """Give the exception of a signal the records that rank 0 has sent."""
        try:
            yield
        except BaseException as interrupt:
            unpack_history(interrupt, self._history)
            raise

    @property
    def running(self) -> set[int]:
        """The ranks that have neither finished nor failed."""
        return set(range(self.size)) - self.settled - self.failures.keys()

    def handle_frame(self, kind: str, rank: int, content: bytes) -> None:
        """Update the state of the run with a control message of a rank or its supervisor process.

        "settled": the rank has left the run. "stopped": it was asked to stop. "done": the pickled
        outcome. "history": the records up to an interrupt. "step": progress. "error": it has
        raised. "ended": its process has exited, with this code. The last two set the deadline until
        which the driver waits for the other ranks.
        """
        if kind == "settled":
            self.settled.add(rank)
        elif kind == "stopped":
            self.has_stopped = True
        elif kind == "done":
            self.outcome = content
        elif kind == "history":
            self._history = content
        elif kind == "step" and self.observer is not None:
            self.observer.advance(int(content))
        elif kind == "error":
            self.failures.setdefault(rank, Failure(*unpickle(content, "parent or child")))
            self.limit = min(self.limit, time.monotonic() + GRACE)
        elif kind == "ended":
            # The exception of a rank explains more than its exit, such as that by the watchdog.
            if rank not in self.failures or self.failures[rank].kind != "failed":
                self.failures[rank] = Failure("ended", None, content.decode())
            # Another rank's death may be the cause; wait briefly for its report.
            self.limit = min(self.limit, time.monotonic() + _REPORT_DELAY)


def _call(comm: object, function: Callable[[], Any]) -> Any:
    return function()


def _await_end(pids: Iterable[int]) -> None:
    """Wait until the processes have ended, at most :data:`GRACE` seconds."""
    limit = time.monotonic() + GRACE
    for pid in pids:
        while time.monotonic() < limit:
            try:
                os.kill(pid, 0)
            except ProcessLookupError, PermissionError:
                # The process ID may have been reused by another user's process.
                break
            time.sleep(1e-3)
