"""The launcher that replaces ``mpiexec`` on one machine ends a job as ``mpiexec`` does."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

import dectool
from dectool.backends._hosts import Host
from dectool.backends.mpi.job import _command
from dectool.backends.mpi.job._libfabric import uses_wheel
from dectool.backends.mpi.job._variables import mpiexec
from dectool.errors import BackendError

pytestmark = pytest.mark.skipif(not uses_wheel(), reason="needs the mpich wheel")

FINALIZE = 'eval "echo cmd=finalize >&$PMI_FD; read -r answer <&$PMI_FD"'


def launch(script, *options):
    """Start two shells as ranks. Their output ends only when all their children have ended."""
    words = [sys.executable, *options, "-P", "-S", "-c", _command._LOCAL_LAUNCHER, "2"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen([*words, "bash", "-c", script], text=True, **pipes)


@pytest.mark.slow
def test_only_rank_0_reads_the_input_and_dectool_is_not_imported():
    launcher = launch(f'echo "$PMI_RANK of $PMI_SIZE: $(cat)"; {FINALIZE}', "-Ximporttime")
    output, imports = launcher.communicate("a job", timeout=60)
    assert sorted(output.splitlines()) == ["0 of 2: a job", "1 of 2: "]
    assert launcher.returncode == 0
    assert "job._local" in imports
    assert "dectool" not in imports


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "status"),
    [(f"{FINALIZE}; exit 3", 3), ("exit 0", 1), ("kill -KILL $$", 9)],
    ids=["failure", "without finalizing", "killed"],
)
def test_one_rank_ends_all_ranks_and_their_children(ending, status):
    launcher = launch(f'sleep 100 & if [ "$PMI_RANK" = 1 ]; then {ending}; fi; wait')
    assert launcher.communicate(timeout=60) == ("", "")
    assert launcher.returncode == status


@pytest.mark.slow
def test_signals_are_forwarded_and_a_killed_launcher_leaves_nothing():
    # The answer shows that the launcher has registered the rank.
    begin = f'trap "" USR1; sleep 100 & trap "echo warned" USR1; {FINALIZE}; echo ready'
    launcher = launch(f"{begin}; for k in {{1..1000}}; do sleep 0.1; done")
    assert [launcher.stdout.readline() for _ in range(2)] == ["ready\n"] * 2
    launcher.send_signal(signal.SIGUSR1)
    assert [launcher.stdout.readline() for _ in range(2)] == ["warned\n"] * 2
    launcher.kill()
    launcher.communicate(timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda world: world.Abort(7), "exited with status 7"),
        (lambda world: world.Spawn("true"), r"MPI_Comm_spawn; pass hosts=\['localhost:1'\]"),
    ],
    ids=["abort", "spawn"],
)
def test_a_request_of_mpi_ends_the_job(call, words):
    def program(comm):
        from mpi4py import MPI

        call(MPI.COMM_WORLD)
        signal.pause()

    with pytest.raises(BackendError, match=words):
        dectool.run(program, 1, backend="mpi")


@pytest.mark.slow
def test_hosts_and_settings_of_mpiexec_select_it(monkeypatch):
    for name in [name for name in os.environ if name.startswith(("SLURM", "HYDRA"))]:
        monkeypatch.delenv(name)

    def find_launcher(hosts=(), **env):
        return _command.command(2, hosts, [], env).words[0]

    assert find_launcher() == sys.executable
    assert find_launcher(HYDRA_FULL_ERROR="1") == sys.executable  # of the configuration library
    assert find_launcher(HYDRA_HOST_FILE="hosts") == mpiexec()
    assert find_launcher([Host("localhost", 2)]) == mpiexec()
