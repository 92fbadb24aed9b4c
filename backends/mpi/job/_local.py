"""The launcher of the MPICH wheel on one machine, where ``mpiexec`` would listen on the network.

It is a process in the place of ``mpiexec``, and answers MPICH over socket pairs. To start as fast,
it imports this directory as a package of its own, and nothing else of dectool.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from typing import NoReturn, final

from ._pmi import answer_requests  # noqa: TID251, TID252

_FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1)
"""The signals that ``mpiexec`` passes on to the process group of each rank."""

_KILL_SCRIPT = """
trap "" HUP INT QUIT TERM USR1 USR2
while read -r line; do groups=$line; done
for group in $groups; do kill -KILL -"$group"; done
"""
"""Kills the process groups in the last line of its input, once that closes."""


@final
class _Exchange:
    """One rank's ``_pmi.KeyValueExchange``; the threads of all ranks share the arguments."""

    def __init__(self, values: dict[str, str], barrier: threading.Barrier) -> None:
        self.name = str(os.getpid())
        self.nodes = [0] * barrier.parties
        self.is_finalized = False
        self._values = values
        self._barrier = barrier

    def put(self, key: str, value: str) -> None:
        self._values[key] = value

    def get(self, key: str) -> str | None:
        return self._values.get(key)

    def barrier(self) -> None:
        self._barrier.wait()

    def finalize(self) -> None:
        self.is_finalized = True


def main(n: int, command: list[str]) -> NoReturn:
    """Run a command as ``n`` ranks, and exit with the status of the first that fails, if any.

    Rank 0 gets the standard input, and all share the output. If a rank fails, aborts, or exits
    without finalizing MPI, or if this process dies, the ranks and their children are killed.
    """
    running: dict[int, tuple[subprocess.Popen[bytes], _Exchange]] = {}  # by process ID
    aborts: list[int] = []  # the statuses that ranks have asked for

    def forward(number: int, frame: object = None) -> None:
        for pid in list(running):
            with suppress(OSError):
                os.killpg(pid, number)

    def serve(connection: socket.socket, exchange: _Exchange) -> None:
        try:
            status = answer_requests(connection, exchange)
        except ConnectionError:  # the rank has died
            return
        except KeyError:
            print(
                "a rank has asked for a service of mpiexec, such as MPI_Comm_spawn; pass "
                f"hosts=['localhost:{n}'] to launch with it",
                flush=True,
            )
            status = 1
        if status:
            aborts.append(status)
            forward(signal.SIGKILL)

    for number in _FORWARDED:
        signal.signal(number, forward)
    killer = subprocess.Popen(
        ["/bin/sh", "-c", _KILL_SCRIPT],
        stdin=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        text=True,
    )
    values: dict[str, str] = {}
    barrier = threading.Barrier(n)
    for rank in range(n):
        exchange = _Exchange(values, barrier)
        server_end, rank_end = socket.socketpair()
        process = _start_rank(command, rank, n, rank_end)
        running[process.pid] = process, exchange
        print(*running, file=killer.stdin, flush=True)
        threading.Thread(target=serve, args=[server_end, exchange], daemon=True).start()
    status = 0
    while running:
        pid, ending = os.wait()
        status = abs(os.waitstatus_to_exitcode(ending))
        # The other ranks would wait for this one forever.
        if status or not running[pid][1].is_finalized:
            break
        running.pop(pid)[0].wait()
        print(*running, file=killer.stdin, flush=True)
    forward(signal.SIGKILL)
    killer.communicate("\n")  # no groups are left for it
    for process, _ in running.values():
        process.wait()
    sys.exit(aborts[0] if aborts else status or bool(running))


def _start_rank(
    command: list[str], rank: int, size: int, rank_end: socket.socket
) -> subprocess.Popen[bytes]:
    """Start a rank in its own session, as ``mpiexec`` does, and hand it its end of a socket."""
    variables = {
        "PMI_FD": rank_end.fileno(),
        "PMI_RANK": rank,
        "PMI_SIZE": size,
        "MPI_LOCALRANKID": rank,
        "MPI_LOCALNRANKS": size,
    }
    with rank_end:
        return subprocess.Popen(
            command,
            env=os.environ | {name: str(value) for name, value in variables.items()},
            cwd="/",
            stdin=subprocess.DEVNULL if rank else None,
            pass_fds=[rank_end.fileno()],
            start_new_session=True,
        )
