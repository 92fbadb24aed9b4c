"""What a long job needs: MPI's resources do not run out, and loaders outlive a signal."""

import subprocess
import sys
import textwrap
import time
from contextlib import contextmanager
from unittest import mock

import numpy as np
import pytest

import dectool
from dectool.backends.mpi.job import _variables
from dectool.backends.mpi.messages import _incoming, _sends, _wire
from tests.mpi.window_ways import same_as_sim

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")


def launch(tmp_path, code, *args):
    """Run a script as the only task of ``mpiexec``; return the words that it prints."""
    (tmp_path / "job.py").write_text(textwrap.dedent(code))
    done = subprocess.run(
        [_variables.mpiexec(), "-n", "1", sys.executable, "job.py", *args],
        cwd=tmp_path,
        env=_variables.environment({}),
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_runs_of_a_job_free_their_communicators_and_outlast_a_failed_start(tmp_path):
    code = """
    from unittest import mock
    from mpi4py import MPI
    import dectool
    from dectool.backends.mpi.job import _execute

    def list_free():
        made = [MPI.COMM_WORLD.Dup() for _ in range(8)]
        numbers = {each.py2f() for each in made}
        for each in reversed(made):
            each.Free()
        return numbers

    def run():
        return dectool.run(lambda comm: comm.allreduce(1.0), 1, backend="mpi").values[0]

    run()
    before = list_free()
    print(sum(run() for _ in range(10)), list_free() == before)
    with mock.patch.object(_execute, "WindowService", side_effect=MemoryError):
        try:
            run()
        except MemoryError:
            print("failed")
    print(run())
    """
    assert launch(tmp_path, code) == ["10.0", "True", "failed", "1.0"]


LOADING = """
import multiprocessing, os, signal, subprocess, sys
import torch
import dectool

def read(method):
    signal.signal(signal.SIGTERM, lambda *_: None)
    signal.signal(signal.SIGUSR1, lambda *_: None)
    multiprocessing.set_forkserver_preload(["torch"])
    loader = torch.utils.data.DataLoader(range(50), num_workers=1, multiprocessing_context=method)
    batches = iter(loader)
    total = int(next(batches))
    (worker,) = multiprocessing.active_children()
    server = multiprocessing.forkserver._forkserver._forkserver_pid
    targets = " ".join(str(pid) for pid in (os.getpid(), worker.pid, server) if pid)
    subprocess.run(f"kill -USR1 {targets}; kill -TERM {targets}", shell=True, check=True)
    total += sum(map(int, batches))
    return total, server is None or os.waitpid(server, os.WNOHANG)[0] == 0

if __name__ == "__main__":
    import multiprocessing.forkserver
    if sys.argv[1] == "init":
        dectool.init()
        print(*read(sys.argv[2]))
    else:
        print(*dectool.run(lambda comm: read(sys.argv[2]), 1, backend="mpi").values[0])
"""


@pytest.mark.parametrize(
    ("entry", "method"),
    [
        ("run", "forkserver"),
        ("run", "fork"),
        ("init", "fork"),
    ],
)
def test_a_loader_of_pytorch_outlives_signals_to_every_process(tmp_path, entry, method):
    pytest.importorskip("torch")
    assert launch(tmp_path, LOADING, entry, method) == [str(sum(range(50))), "True"]


class HeldComm:
    """A communicator whose requests complete only for the ranks in ``receiving``."""

    size = 4

    def __init__(self):
        self.receiving = set()
        self.started = []

    def Isend(self, buffer, rank, tag, kind="standard"):
        self.started.append((rank, buffer[0], kind))
        return mock.Mock(Test=lambda: rank in self.receiving)

    def Issend(self, *args):
        return self.Isend(*args, "synchronous")

    Irecv = Isend


def test_packets_beyond_the_limit_wait_in_order_and_delay_no_other_rank(monkeypatch):
    monkeypatch.setattr(_sends, "MAX_POSTED", 40)
    monkeypatch.setattr(_sends, "_SYNCHRONOUS_EVERY", 50)
    comm = HeldComm()
    sends = _sends.SendQueue(comm)
    for dest in (1, 2):
        for number in range(100):
            sends.send(number, dest, 0)
    assert len(comm.started) == 40 + _sends.MIN_POSTED
    comm.receiving = {2}
    assert not any(sends.advance() for _ in range(100))
    assert (len(comm.started), sends.completed) == (140, 100)
    comm.receiving = {1}
    assert any(sends.advance() for _ in range(100))
    for dest in (1, 2):
        assert [data for rank, data, _ in comm.started if rank == dest] == list(range(100))
    assert [data for _, data, kind in comm.started if kind == "synchronous"] == [49, 99] * 2


def test_a_large_message_has_a_bounded_number_of_receives(monkeypatch):
    monkeypatch.setattr(_incoming, "_MAX_RECEIVES", 40)
    message = dectool.communicator.Message((np.zeros(100_000, np.uint8),), None)
    comm = HeldComm()
    incoming = _incoming.begin(comm, 1, _wire.encode(message, ("test",), 1000)[0])
    assert not incoming.advance()
    assert (len(comm.started), incoming.missing) == (10 + _sends.MIN_POSTED, 100)


@contextmanager
def tight_limits():
    """Cut messages into many packets, of which two at a time have a request."""
    with (
        mock.patch.multiple(_sends, MAX_POSTED=2, MIN_POSTED=2, _SYNCHRONOUS_EVERY=50),
        mock.patch.multiple(_incoming, _MAX_RECEIVES=0, MIN_POSTED=2),
        mock.patch.multiple(_wire, CUT=512),
    ):
        yield


def test_queued_packets_arrive_while_their_sender_computes(cluster, tmp_path):
    def program(comm):
        x = np.arange(20_000.0)
        with tight_limits():
            if comm.rank:
                received = [comm.recv(0).tolist() for _ in range(4)]
                (tmp_path / "received").touch()
                return received == [x.tolist(), [0.0], (x + 1).tolist(), [1.0]]
            for k in range(2):
                comm.send(x + k, 1)
                comm.send(np.full(1, float(k)), 1)
            deadline = time.monotonic() + 60
            while not (tmp_path / "received").exists() and time.monotonic() < deadline:
                time.sleep(0.01)
            return (tmp_path / "received").exists()

    assert dectool.run(program, 2, backend=cluster).values == [True] * 2


def test_windows_between_nodes_queue_their_packets(cluster):
    def program(comm):
        x = np.arange(200_000.0) * (comm.rank + 1)
        with tight_limits(), comm.window(x, name="w") as window:
            window.get()
            comm.barrier()
            read = window.update().copy()
            comm.barrier()
            window.put()
            comm.barrier()
            return read, window.update().copy()

    same_as_sim(cluster, program, 2, "messages")
