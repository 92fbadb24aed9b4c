"""Preemption, the end of a failed run, and processes that a rank spawns."""

import multiprocessing
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

import dectool
from dectool.backends.mpi.job import _processes

pytestmark = pytest.mark.slow

PREEMPTED = """
import os, signal, subprocess, time
import dectool
from dectool.backends.mpi.job import _processes

def program(comm):
    received = []
    if comm.rank == 0:
        signal.signal(signal.SIGTERM, lambda *_: received.append(1))
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    comm.barrier()
    print("training", os.getpid())
    if comm.rank == 1:
        comm.recv(0)
    while not received or STUBBORN:
        time.sleep(0.01)
    time.sleep(2.5)  # longer than ranks get after a failure; rank 1 has no handler and has stopped
    print("saved", len(received), child.poll())
    raise SystemExit

if STUBBORN:
    _processes.STOP_TIMEOUT = 0.1
try:
    dectool.run(program, 2, backend="mpi")
finally:
    print("continued", flush=True)
"""


@pytest.mark.parametrize(("stubborn", "output"), [(False, "[0] saved 1 None\n"), (True, "")])
@pytest.mark.sample(1)
def test_sigterm_gives_ranks_time_and_then_ends_the_script(stubborn: bool, output: str) -> None:
    command = [sys.executable, "-c", f"STUBBORN = {stubborn}{PREEMPTED}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as script:
        assert script.stdout is not None
        pids = [int(script.stdout.readline().split("training")[1]) for _ in range(2)]
        script.terminate()
        assert script.stdout.read() == output
    assert script.returncode == -signal.SIGTERM
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):  # a zombie has no command line
            assert not Path(f"/proc/{pid}/cmdline").read_bytes()


def test_a_live_thread_does_not_hold_back_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def program(comm: dectool.Communicator) -> None:
        threading.Thread(target=threading.Event().wait).start()
        raise ValueError("diverged")

    monkeypatch.setattr(_processes, "_LEAVE", float("inf"))
    with pytest.raises(ValueError, match="diverged"):
        dectool.run(program, 1, backend="mpi")


SPAWNING = """
def prepare():
    global SCALE
    SCALE = 3

class Sample:
    def load(self):
        self.value = 2 * SCALE
        return self

def work(prepare, sample, pipe):
    prepare()
    pipe.send(sample.load())

def program(comm):
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    child = context.Process(target=work, args=(prepare, Sample(), theirs))
    child.start()
    theirs.close()
    sample = ours.recv()
    child.join()
    return type(sample) is Sample, sample.value
"""


def test_a_spawned_child_gets_the_definitions_of_the_script(
    cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = {"__name__": "__main__", "multiprocessing": multiprocessing}
    exec(SPAWNING, script)
    for name in ("prepare", "Sample", "work"):
        monkeypatch.setattr(sys.modules["__main__"], name, script[name], raising=False)
    assert cluster.run(script["program"], 1).values == [(True, 6)]
