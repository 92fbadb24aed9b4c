"""Entry point of each launched process: a guard, which forks a rank.

The guard is the process that ``mpiexec`` sees. It forks the rank before MPI is initialized, and
reports the signal that killed it, which launchers do in different ways or not at all. When the
guard dies, the kernel kills the rank too (on Linux).
"""

from __future__ import annotations

import faulthandler
import os
import pickle
import signal
import struct
import sys
import time
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn, cast

from dectool._utils._processes import end_with_parent
from dectool._utils._unpickling import unpickle
from dectool.backends._jobs._definitions import send_definitions_to_children
from dectool.backends._jobs._exit_states import GraceExpired
from dectool.backends._jobs._failure import failure_of, pack_history
from dectool.backends._jobs._global_settings import change_environment
from dectool.backends._jobs._pickling import dumps, unpack_job
from dectool.backends.devices._selection import assign_before_mpi
from dectool.backends.mpi.job._execute import JobSpec, execute
from dectool.backends.mpi.job._guard import SHOW_STACK, SIGNALS, Guard, find_relay
from dectool.backends.mpi.job._libfabric import load_mpi
from dectool.backends.mpi.job._pipes import (
    CHUNK,
    ERR,
    OUT,
    REPORT,
    STACK,
    Frame,
    FrameParser,
    encode_frame,
    write_all,
)
from dectool.backends.mpi.job._shared_result import LARGE, share_result
from dectool.backends.mpi.job._variables import RANK_VARIABLES
from dectool.backends.mpi.messages._objects import broadcast
from dectool.communicator import _stop
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    from mpi4py import MPI

SIZE = struct.Struct("<I")
"""Header of a job: the number of ranks that take part."""

_JOB_TAG = 7
_PROGRESS_INTERVAL = 0.2
"""Minimum interval between progress reports [s]."""
_SEGMENT = "/dev/shm/mpich_shm_"


def main(channel: int) -> NoReturn:
    """Fork the rank, supervise it, and exit after it has exited.

    This process becomes the guard: it forwards the rank's output and reports its exit to the
    driver. The child redirects its output to pipes, initializes MPI and runs jobs.

    Args:
        channel: Descriptor for packets: the original standard error, which nothing else may use.
    """
    rank = int(next(os.environ[name] for name in RANK_VARIABLES if name in os.environ))
    # Pipes to the guard for standard output, standard error, control messages and stack traces, and
    # one from the guard for jobs.
    pipes = {stream: os.pipe() for stream in (OUT, ERR, REPORT, STACK)}
    jobs, job_pipe = os.pipe()
    # On Ctrl-C the driver ends the job.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Signals stay pending until each of the two processes has installed its handlers.
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    # Neither the guard nor the rank may outlive the process that started it.
    end_with_parent(os.getppid())
    guard = os.getpid()
    child = os.fork()
    if child == 0:
        end_with_parent(guard)
        for guard_end in (channel, job_pipe, *(read for read, _ in pipes.values())):
            os.close(guard_end)
        # Jobs arrive on the standard input, which only the guard may read.
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        for stream, number in ((OUT, 1), (ERR, 2)):
            os.dup2(pipes[stream][1], number)
            os.close(pipes[stream][1])
        # Launchers signal the whole process group. The rank ignores the relay, the signal that
        # stands in for SIGTERM, because the guard translates it.
        for number in _stop.WARNINGS:
            signal.signal(number, signal.SIG_DFL)
        signal.signal(find_relay(), signal.SIG_IGN)
        _stop.install_handlers()
        # The program's classes and functions have no file here, so child processes, such as a
        # DataLoader's workers, must get them by value.
        send_definitions_to_children()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
        # Choose this rank's GPU now, since starting MPI may initialize CUDA.
        with suppress(ArgumentError):  # the run reports it
            assign_before_mpi()
        _RankProcess(jobs, pipes[REPORT][1], pipes[STACK][1]).serve()
        # Exit normally: threads are joined, atexit functions run, files are flushed, and mpi4py
        # finalizes MPI. MPICH then disconnects from mpiexec in a C exit handler; otherwise mpiexec
        # would assume a crash and kill the other ranks.
        sys.exit(0)
    for rank_end in (jobs, *(write for _, write in pipes.values())):
        os.close(rank_end)
    inputs = {read: stream for stream, (read, _) in pipes.items()}
    Guard(rank, child, inputs, job_pipe, channel).watch()


class _RankProcess:
    """A rank that runs jobs sequentially.

    Args:
        jobs: Pipe from which rank 0 reads jobs.
        report: Pipe for frames to the driver.
        stack: Pipe for the Python stack, written on :data:`SHOW_STACK`.
    """

    def __init__(self, jobs: int, report: int, stack: int) -> None:
        """Initialize MPI in a launched rank, which then runs the jobs that the driver sends."""
        load_mpi()
        from mpi4py import MPI

        self._jobs = jobs  # pipe from the driver, which only rank 0 reads
        self._frames = FrameParser()
        self._unread_frames: list[Frame] = []  # control messages parsed but not yet handled
        self._report = report  # pipe for control messages to the driver
        self._stack = stack  # pipe to which the Python stack is dumped on request
        self._world: MPI.Intracomm = MPI.COMM_WORLD
        self._rank = self._world.rank
        self._groups: dict[int, MPI.Intracomm] = {}  # communicator of the first k ranks, by k
        self._environment: dict[str, str] = {}  # the driver's, as of the latest job
        self._reported_at = 0.0  # monotonic time of the last progress report [s]

    def serve(self) -> None:
        """Run jobs until an "end" frame arrives."""
        # With this signal, the driver finds out where an unresponsive rank is.
        faulthandler.register(SHOW_STACK, self._stack, all_threads=False)
        self._send_frame("ready")
        _unname_shared_memory(self._world)
        while True:
            # `size` is the job's number of ranks, or 0 to exit. Only rank 0 has the pickled job.
            size, packed = self._await_job()
            if not size:
                break
            group = self._group(size)
            # Register this greenlet as the program to stop, which `reset` clears after each job.
            _stop.install_handlers()
            spec = _share_job(packed, group)
            del packed
            self._run(spec, group)
            _stop.reset()  # a request to stop must not carry over to the next job

    def _await_job(self) -> tuple[int, memoryview | None]:
        """Return the next job's number of ranks (0 to exit) and, on rank 0, its content.

        Rank 0 reads the job from the driver and sends its size to the ranks that take part; the
        others keep waiting. The size 0 goes to all ranks.
        """
        if self._rank == 0:
            frame = self._read_frame()
            size = SIZE.unpack_from(frame.content)[0] if frame.kind == "job" else 0
            others = range(1, size or self._world.size)
            for request in [self._world.isend(size, rank, _JOB_TAG) for rank in others]:
                request.wait()
            return size, memoryview(frame.content)[SIZE.size :]
        pause = 1e-3
        while not self._world.iprobe(0, _JOB_TAG):
            # A blocking receive would spin.
            time.sleep(pause)
            pause = min(1.01 * pause, 1e-2)
        return self._world.recv(source=0, tag=_JOB_TAG), None

    def _read_frame(self) -> Frame:
        """Return the next frame from the driver; exit if the guard is gone."""
        while not self._unread_frames:
            data = os.read(self._jobs, CHUNK)
            if not data:
                os._exit(1)
            self._unread_frames += self._frames.feed(data)
        return self._unread_frames.pop(0)

    def _group(self, size: int) -> MPI.Intracomm:
        """Return the communicator of the first ``size`` ranks; its first use is collective."""
        if size not in self._groups:
            members = self._world.group.Incl(range(size))
            self._groups[size] = self._world.Create_group(members)
        return self._groups[size]

    def _run(self, spec: JobSpec, world: MPI.Intracomm) -> None:
        """Run a job on ``world``, and report the outcome or the failure."""
        # The ranks must find the modules that the driver can import.
        sys.path[:] = [path for path in spec.paths if path not in sys.path] + sys.path
        sys.argv[:] = spec.argv  # a module may parse it
        first, environment = spec.environments
        change_environment(self._environment or first, environment)
        self._environment = environment

        def unpack() -> Any:
            """Apply the driver's changes to modules, and load program, arguments and settings."""
            job, spec.job = spec.job, b""  # the run must not hold its arguments twice
            unpacked = unpack_job(job, with_observer=len(job) > spec.common)
            observer: Any = unpacked[2].observer
            if getattr(observer, "monitor", None) is not None:
                observer.monitor = self._call_monitor
            return unpacked

        try:
            outcome = execute(
                unpack,
                spec.options,
                world,
                tell=_print,
                failed=self._report_failure,
                reached=self._report_step,
                interrupted=lambda observer: self._send_frame("history", pack_history(observer)),
            )
            # Only rank 0 has an outcome, and only if all ranks have returned.
            if outcome is not None:
                self._send_outcome(dumps(outcome))
        except GraceExpired:
            time.sleep(60.0)  # the driver asks the other ranks for their stacks, and ends the job
        except BaseException as error:
            # The run was not cleanly ended, so no "settled" is sent, and the driver kills the job.
            self._report_failure(error)
            return
        sys.stdout.flush()
        sys.stderr.flush()
        # This tells the driver that the rank has left the run and can take another job.
        self._send_frame("settled")

    def _send_outcome(self, content: bytes) -> None:
        """Send the outcome to the driver, in shared memory if it is large and both can map it."""
        if len(content) >= LARGE:
            with share_result(content) as location:
                if location is not None:
                    self._send_frame("shared", location)
                    # The memory must exist until the driver answers whether it could map it.
                    if self._read_frame().kind == "taken":
                        return
        self._send_frame("done", content)

    def _report_failure(self, error: BaseException) -> None:
        """Report an exception, or a stop, to the driver."""
        if isinstance(error, _stop.StopRequested):
            self._send_frame("stopped")
        else:
            self._send_frame("error", dumps(tuple(failure_of(error))))

    def _report_step(self, step: int) -> None:
        """Report a step to the driver's progress bar, at most a few times per second."""
        now = time.monotonic()
        if now - self._reported_at >= _PROGRESS_INTERVAL:
            self._reported_at = now
            self._send_frame("step", str(step).encode())

    def _call_monitor(self, value: Any) -> bool:
        """Return what the observer's ``monitor`` returns in the driver."""
        self._send_frame("monitor", pickle.dumps(value))
        return self._read_frame().kind == "true"

    def _send_frame(self, kind: str, content: bytes = b"") -> None:
        write_all(self._report, encode_frame(kind, content))


def _share_job(packed: memoryview | None, world: MPI.Intracomm) -> JobSpec:
    """Return the job of which rank 0 has the pickle; the others get only its common part."""
    spec: JobSpec
    if packed is None:
        spec = unpickle(broadcast(world, None), "parent or child")
    else:
        spec = unpickle(packed, "parent or child")
        broadcast(world, pickle.dumps(replace(spec, job=spec.job[: spec.common])))
    return cast("JobSpec", spec)


def _unname_shared_memory(world: MPI.Intracomm) -> None:
    """Unlink MPICH's shared memory once all ranks have opened it.

    A killed job would leave the file behind.
    """
    world.Barrier()
    # After the barrier, all ranks have opened it.
    with suppress(OSError), open("/proc/self/maps") as maps:
        for name in {line.split(maxsplit=5)[-1].strip() for line in maps if _SEGMENT in line}:
            with suppress(FileNotFoundError):
                os.unlink(name)


def _print(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
