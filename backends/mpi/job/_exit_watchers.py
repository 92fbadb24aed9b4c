"""Shell processes that outlive the driver or a rank, to terminate the job or report the death.

Each blocks on a pipe that only the monitored process holds open, so it detects any kind of exit,
including SIGKILL.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

from dectool.backends.mpi.job._variables import launcher_ends_job

_TERMINATE_SCRIPT = """
read -r released && exit 0
kill -TERM "$0"
for tick in 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20; do
    kill -0 "$0" || exit 0
    sleep 0.1
done
kill -KILL -"$0"
"""


_REPORT_SCRIPT = """
read -r word
test "$word" = released && exit 0
mkdir "$1" 2> /dev/null || exit 0
test -z "$word" && echo "$0" >&2
exec 2>&-
test -z "$word" && sleep 0.5 && echo "cmd=abort exitcode=1"
exec >&-
sleep 5
rmdir "$1"
"""


class DeathReporter:
    """Reports the death of this process, which takes part in a job under ``mpiexec``.

    Such a process has no guard, and MPICH's ``mpiexec`` identifies a killed process only by its
    process ID. It then kills the other ranks, whose reporters must not report: the first reporter
    creates a directory that silences the rest. ``srun`` would leave the other ranks waiting, so
    under ``srun`` the reporter also aborts the job, through the process manager's socket.

    Args:
        report: The report, written to the standard error.
        token: Identifies the run; the same on all ranks.
    """

    def __init__(self, report: str, token: str) -> None:
        """Start a shell that prints ``report`` if its input closes, as when this process dies."""
        # The first reporter of a run creates this directory, which silences the others.
        folder = Path(tempfile.gettempdir()) / f"dectool-{token}"
        # If the launcher would not end the job, the script writes an abort request to this socket.
        manager = None if launcher_ends_job() else os.environ.get("PMI_FD")
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _REPORT_SCRIPT, report, str(folder)],
            stdin=subprocess.PIPE,
            stdout=int(manager) if manager else subprocess.DEVNULL,
            start_new_session=True,
        )

    def release(self) -> None:
        """Stop the reporter without a report."""
        self._process.communicate(b"released\n")

    def silence(self) -> None:
        """Silence the reporters of all ranks: the cause of the job's end was reported already."""
        assert self._process.stdin is not None
        # On any word but "released", the script prints nothing and creates the silencing directory.
        self._process.stdin.write(b"aborts\n")
        self._process.stdin.flush()


class ParentWatch:
    """Terminates ``mpiexec`` when this process dies.

    Closing its standard input is not enough: Open MPI's ``mpiexec`` keeps running. It is sent
    SIGTERM, which it forwards to the guards, and after 2 s its process group is sent SIGKILL.

    Args:
        pid: Process ID of ``mpiexec``, which leads its own process group.
    """

    def __init__(self, pid: int) -> None:
        """Start a shell that terminates ``pid`` if its input closes, as when this process dies.

        The shell has its own session, so that signals to this process group do not reach it.
        """
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _TERMINATE_SCRIPT, str(pid)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def release(self) -> None:
        """Stop watching; ``mpiexec`` has ended."""
        self._process.communicate(b"released\n")
