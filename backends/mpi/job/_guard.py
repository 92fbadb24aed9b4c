"""The guard: the supervisor process that ``mpiexec`` launches, and the parent of a rank.

It wraps the rank's output in packets, forwards jobs to rank 0, and reports how the rank exited. The
driver terminates a job with SIGTERM to ``mpiexec``, which forwards it to the guards. Each signals
its rank, kills it if it outlives the timeout, and then exits, so ``mpiexec`` exits last.
"""

from __future__ import annotations

import ctypes
import json
import math
import os
import signal
import socket
import time
from collections.abc import Mapping
from typing import NoReturn

from dectool.backends._jobs._exit_states import GRACE
from dectool.backends.mpi.job._pipes import (
    CHUNK,
    ERR,
    GUARD,
    OUT,
    REPORT,
    encode_frame,
    packets,
    read_some,
    ready,
    widen,
    write_some,
)
from dectool.backends.mpi.job._variables import told_size
from dectool.communicator._stop import WARNINGS
from dectool.communicator._supervision import STOP_TIMEOUT

RELAYS = {"MPICH": signal.SIGQUIT, "Open MPI": signal.SIGUSR2, "Open MPI 4": signal.SIGUSR2}
"""A signal that each ``mpiexec`` forwards unchanged; a guard turns it into SIGTERM for its rank.

SIGTERM itself is unsuitable: Open MPI follows it with SIGKILL within a second, and both launchers
also send it to a rank's children, such as DataLoader workers.
"""

SIGNALS = (signal.SIGTERM, signal.SIGCHLD, *WARNINGS, *RELAYS.values())
"""Signals that are blocked until the guard has installed its handlers.

SIGTERM and its relay stop the rank, and SIGCHLD reports its exit. A scheduler's warning reaches the
rank by itself.
"""

SHOW_STACK = signal.SIGURG
"""Makes a rank write its stack trace; a guard sends it for each relay. By default it is ignored."""

_BUFFER_BYTES = 1 << 20
_PARENT_CHECK_INTERVAL = 5.0
_OUTPUT_RATE = 8e6
"""Rate limit on the combined output of all ranks [byte/s]; results are exempt.

Open MPI's launcher gives reading priority over writing. If ranks print faster than it reads, its
memory grows and it forwards nothing.
"""


def find_relay() -> int:
    """Return the relay of the launcher that has started this process."""
    return RELAYS["Open MPI" if "OMPI_COMM_WORLD_RANK" in os.environ else "MPICH"]


class Guard:
    """Forwards the output of its rank, and reports how the rank exited.

    The event loop waits for all descriptors and signals at once, so none can hold up another.

    Args:
        rank: The rank.
        child: Its process ID.
        inputs: The stream that each pipe from the rank carries.
        jobs: Pipe to the rank; only rank 0 receives jobs, from standard input.
        channel: Descriptor to which packets are written.
    """

    def __init__(
        self, rank: int, child: int, inputs: Mapping[int, int], jobs: int, channel: int
    ) -> None:
        """Set up the process that supervises a rank, and connects its pipes to the driver."""
        self._rank = rank
        self._child = child
        self._relay = find_relay()  # the signal that mpiexec forwards in place of SIGTERM
        self._parent = os.getppid()
        self._inputs = dict(inputs)  # the stream of each open pipe from the rank
        self._pipes = {stream: pipe for pipe, stream in inputs.items()}
        self._jobs_pipe = jobs
        self._channel = channel  # descriptor that leads to the driver
        self._jobs = bytearray()  # bytes from the driver, not yet written to the rank
        self._outgoing = bytearray()  # packets not yet written to the driver
        # Each rank gets an equal share of the job's limit on the output rate.
        self._seconds_per_byte = told_size() / _OUTPUT_RATE
        self._next_print_at = 0.0  # monotonic time before which printed output is not read [s]
        self._reads_jobs = rank == 0
        self._is_exiting = False  # whether to exit once the rank has
        self._kill_at = math.inf  # monotonic time at which the rank gets SIGKILL [s]
        self._exit_code: int | None = None
        # The handlers do nothing: Python writes each signal's number to this pipe, so the event
        # loop handles signals like any other input. The caller has blocked them until now.
        self._signal_pipe, signal_sink = os.pipe()
        # Descriptor 0 is the standard input, on which the driver sends jobs.
        for pipe in (0, channel, jobs, *inputs, self._signal_pipe, signal_sink):
            os.set_blocking(pipe, False)
        signal.set_wakeup_fd(signal_sink)
        for number in SIGNALS:
            signal.signal(number, lambda number, frame: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)

    def watch(self) -> NoReturn:
        """Run the event loop until the rank has returned or the job is terminated; then exit.

        The loop forwards the rank's output to the driver and the driver's jobs to the rank. It
        first sends a "here" frame with the rank's process ID, its host, and the number of bytes
        that the driver may send ahead ("room").
        """
        # A launcher's writes may fill only half of each page of the pipe.
        about = {"pid": self._child, "host": socket.gethostname(), "room": widen(0) // 2}
        self._send_frame("here", json.dumps(about).encode())
        # The rank may have exited already.
        self._reap_child()
        # Exit only once the rank has exited, the guard is due to exit too, and all output is sent.
        while self._exit_code is None or not self._is_exiting or self._outgoing:
            # While the driver is slow, the rank's pipes are not read, which bounds the buffered
            # output.
            is_full = len(self._outgoing) > _BUFFER_BYTES
            # While this is positive, printed output is not read, which limits its rate.
            throttled_for = self._next_print_at - time.monotonic()
            readable = [
                self._signal_pipe,
                *(() if is_full else self._open_inputs(throttled_for > 0.0)),
            ]
            # Descriptor 0 is the standard input, on which the driver sends jobs.
            if self._reads_jobs and len(self._jobs) < _BUFFER_BYTES:
                readable.append(0)
            writable = [pipe for pipe, data in self._writes() if data]
            pause = throttled_for if throttled_for > 0.0 else _PARENT_CHECK_INTERVAL
            until_kill = self._kill_at - time.monotonic()
            if until_kill <= 0.0:
                self._kill_child()
            read, written = ready(
                readable, writable, until_kill if 0.0 < until_kill < pause else pause
            )
            if self._signal_pipe in read:
                self._handle_signals()
            if 0 in read:
                self._read_job()
            for pipe, data in self._writes():
                if pipe in written:
                    self._write(pipe, data)
            for pipe in read & self._inputs.keys():
                self._forward_pipe(pipe)
            # The launcher has died, so nobody would read the rank's output or end it.
            if os.getppid() != self._parent:
                self._kill_child()
                os._exit(1)
        os._exit(0)

    def _open_inputs(self, is_throttled: bool) -> list[int]:
        """Return the rank's pipes to read, without its output while the rate limit applies."""
        return [
            pipe
            for pipe, stream in self._inputs.items()
            if not is_throttled or stream not in (OUT, ERR)
        ]

    def _writes(self) -> list[tuple[int, bytearray]]:
        return [(self._channel, self._outgoing), (self._jobs_pipe, self._jobs)]

    def _write(self, pipe: int, data: bytearray) -> None:
        """Write what fits into a pipe; exit if the channel to the driver is broken."""
        try:
            write_some(pipe, data)
        except OSError:
            # The reader is gone. If that is the rank, its exit is reported separately.
            data.clear()
            if pipe == self._channel:
                self._kill_child()
                os._exit(1)

    def _send_frame(self, kind: str, content: bytes = b"") -> None:
        self._outgoing += packets(self._rank, GUARD, encode_frame(kind, content))

    def _forward_pipe(self, pipe: int) -> None:
        """Read once from a pipe of the rank, and queue the data for the driver.

        Pending stdout and stderr go ahead of a report frame, so that the driver shows what was
        printed before, say, an error. A pipe at EOF is no longer watched.
        """
        data = read_some(pipe)
        stream = self._inputs.get(pipe)
        if data and stream == REPORT:
            for text_stream in (OUT, ERR):
                if self._pipes[text_stream] in self._inputs:
                    self._forward_pipe(self._pipes[text_stream])
        if data and stream in (OUT, ERR):
            # Rate limit: postpone the next read of printed output in proportion to this one's size.
            since = max(self._next_print_at, time.monotonic())
            self._next_print_at = since + len(data) * self._seconds_per_byte
        if data and stream is not None:
            self._outgoing += packets(self._rank, stream, data)
        elif data is not None:
            self._inputs.pop(pipe, None)

    def _read_job(self) -> None:
        """Read a chunk of a job and acknowledge it; the driver never sends more than fits.

        The "read" frame lets the driver send that many more bytes. At EOF, reading stops.
        """
        data = read_some(0)
        if data:
            self._jobs += data
            self._send_frame("read", str(len(data)).encode())
        elif data is not None:
            self._reads_jobs = False

    def _handle_signals(self) -> None:
        """Handle the signals that this supervisor has received: stop the rank, or note its exit.

        SIGTERM and the relay (a signal that ``mpiexec`` forwards in place of SIGTERM) both send the
        rank SIGTERM, once, and start the timer for SIGKILL. The relay first requests a stack trace.
        Only a real SIGTERM also makes the supervisor exit after the rank.
        """
        for number in os.read(self._signal_pipe, CHUNK):
            if number == self._relay and self._exit_code is None:
                _signal_main_thread(self._child, SHOW_STACK)
            if number in (signal.SIGTERM, self._relay):
                self._is_exiting = self._is_exiting or number == signal.SIGTERM
                if self._exit_code is None and self._kill_at == math.inf:
                    # The driver kills the rank earlier; this timer is for when the driver is gone.
                    self._kill_at = time.monotonic() + STOP_TIMEOUT + GRACE
                    os.kill(self._child, signal.SIGTERM)
        self._reap_child()

    def _reap_child(self) -> None:
        """If the rank has exited, forward its remaining output and then report the exit."""
        if self._exit_code is not None:
            return
        pid, status = os.waitpid(self._child, os.WNOHANG)
        if pid:
            self._exit_code = os.waitstatus_to_exitcode(status)
            for pipe in list(self._inputs):
                self._forward_pipe(pipe)
            self._send_frame("ended", str(self._exit_code).encode())
            # After a failure the guard stays alive, because mpiexec may not forward signals to a
            # host that has no processes left.
            self._is_exiting = self._is_exiting or self._exit_code == 0

    def _kill_child(self) -> None:
        if self._exit_code is None:
            os.kill(self._child, signal.SIGKILL)


def _signal_main_thread(pid: int, number: int) -> None:
    """Send a signal to the main thread of a process, or to any thread if the C library cannot.

    Another thread may take a signal that is sent to the process, and has no Python stack to show.
    """
    if (tgkill := getattr(ctypes.CDLL(None), "tgkill", None)) is not None:
        tgkill(pid, pid, int(number))
    else:
        os.kill(pid, number)
