"""Signals stop a run in one way on every backend."""

import math
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import dectool
from dectool.errors import DeadlockError

pytestmark = pytest.mark.slow

STOPPING = "dectool: stopping the ranks, for at most 30 s; a second Ctrl-C kills\n"

TRAINING = """
import multiprocessing, os, pathlib, signal, sys, time
import torch, torch.distributed as dist

class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 10**6
    def __getitem__(self, index):
        if index == 2:  # as a scheduler does to every process
            for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
                os.kill(os.getpid(), number)
        return torch.full([2], index % 7 / 7)

dist.init_process_group("gloo")
rank = dist.get_rank()
child = multiprocessing.get_context("fork").Process(target=signal.pause)
child.start()
child.terminate()
child.join()
assert child.exitcode == -signal.SIGTERM
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), 1e-3)
log = open(f"log-{rank}", "w")
try:
    for step, x in enumerate(torch.utils.data.DataLoader(Data(), num_workers=1)):
        optimizer.zero_grad()
        model(x + rank).sum().backward()
        if step == 5 and rank == 0:
            pathlib.Path("started").touch()
        optimizer.step()
except Exception:
    print("error", file=log)
    raise
finally:
    print(model.module.bias.item(), file=log)
    dist.barrier()
    print("communicated", file=log)
"""

PROGRAM = """
import os, pathlib, signal, sys, threading, time
import dectool

def note(name):
    pathlib.Path(name).touch()

def program(comm, mode):
    if mode == "handles":
        signal.signal(signal.SIGUSR1, lambda *_: note(f"warned-{comm.rank}"))
    comm.barrier()
    try:
        if mode == "stuck":
            note("started")
            threading.Event().wait()
        while mode != "handles" or comm.allreduce(os.path.exists(f"warned-{comm.rank}") + 0.0) < 1:
            comm.barrier()
            note("started")
            if mode == "ahead" and comm.rank == 0:
                signal.raise_signal(signal.SIGTERM)
    except Exception:
        note("error")
        raise
    finally:
        comm.now()  # a simulated rank still has its simulator
        note(f"finally-{comm.rank}")

backend, mode = sys.argv[1:]
if backend == "impatient":
    backend = dectool.Elastic(shutdown_timeout=0.2)
try:
    dectool.run(program, 2, backend=backend, args=[mode])
except KeyboardInterrupt:
    sys.exit(130)
except dectool.errors.BackendError as error:
    sys.exit(str(error))
"""


def start(directory: Path, *words: str) -> subprocess.Popen[str]:
    """Start Python in a directory, and return once the file "started" exists."""
    job = subprocess.Popen(
        [sys.executable, *words],
        cwd=directory,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
        # A shell that starts tests in the background has them ignore Ctrl-C.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    while not (directory / "started").exists():
        assert job.poll() is None, job.communicate()[1]
        time.sleep(0.02)
    return job


def finish(job: subprocess.Popen[str]) -> tuple[int, str]:
    try:
        errors = job.communicate(timeout=60)[1]
    finally:
        job.kill()
    lines = errors.splitlines(keepends=True)
    return job.returncode, "".join(line for line in lines if "has joined" not in line)


def list_notes(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()} - {"started"}


@pytest.mark.parametrize(
    ("options", "number", "status"),
    [
        ("", signal.SIGINT, 130),
        ("--strategy allreduce", signal.SIGTERM, -signal.SIGTERM),
        ("--backend mpi", signal.SIGUSR2, -signal.SIGTERM),
        ("--backend mpi --strategy ddp", signal.SIGINT, 130),
        ("--backend elastic --missing error", signal.SIGINT, 130),
        ("run_script", signal.SIGUSR1, -signal.SIGTERM),
    ],
)
def test_a_script_unwinds_with_equal_weights(options, number, status, tmp_path):
    (tmp_path / "train.py").write_text(TRAINING)
    words = ["-m", "dectool", "run", "train.py", "-n", "2", *options.split()]
    if options == "run_script":
        words = ["-c", "import dectool; dectool.run_script('train.py', 2)"]
    job = start(tmp_path, *words)
    os.killpg(job.pid, number)
    code, errors = finish(job)
    # PyTorch's DDP keeps no checkpoint, which an elastic run says after a time stamp.
    unsaved = "no step was saved, and the run has no checkpoint\n" * ("elastic" in options)
    assert (code, re.sub(r"\[dectool [\d:]+\] ", "", errors)) == (status, STOPPING + unsaved)
    first, second = ((tmp_path / f"log-{rank}").read_text() for rank in range(2))
    bias, *rest = first.split()
    assert first == second
    assert math.isfinite(float(bias))
    # Over Gloo, the ranks have agreed on their last step.
    assert rest == (["communicated"] if options.endswith("ddp") else [])


@pytest.mark.parametrize("backend", ["sim-processes", "mpi", "elastic"])
def test_a_program_stops_at_its_next_communication(backend, tmp_path):
    job = start(tmp_path, "-c", PROGRAM, backend, "loops")
    job.terminate()
    assert finish(job) == (-signal.SIGTERM, STOPPING)
    assert list_notes(tmp_path) == {"finally-0", "finally-1"}


@pytest.mark.parametrize("backend", ["sim-processes", "mpi", "elastic"])
@pytest.mark.parametrize("handler", ["SIG_DFL", "SIG_IGN"])
def test_a_closed_terminal_stops_a_program_except_under_nohup(handler, backend, tmp_path):
    program = f"import signal; signal.signal(signal.SIGHUP, signal.{handler})\n{PROGRAM}"
    job = start(tmp_path, "-c", program, backend, "loops")
    os.killpg(job.pid, signal.SIGHUP)
    cause = signal.SIGHUP
    if handler == "SIG_IGN":
        job.send_signal(cause := signal.SIGTERM)
    assert finish(job) == (-cause, STOPPING)
    assert list_notes(tmp_path) == {"finally-0", "finally-1"}


@pytest.mark.parametrize("backend", ["sim-processes", "mpi"])
def test_a_rank_that_waits_for_a_stopped_one_stops_too(backend, tmp_path):
    status, errors = finish(start(tmp_path, "-c", PROGRAM, backend, "ahead"))
    assert (status, errors) == (
        1,
        f"{STOPPING}the run has stopped early, since a rank got a signal\n",
    )
    assert list_notes(tmp_path) == {"finally-0", "finally-1"}


@pytest.mark.parametrize("backend", ["sim-processes", "mpi", "elastic"])
def test_a_programs_handler_decides_on_a_warning(backend, tmp_path):
    job = start(tmp_path, "-c", PROGRAM, backend, "handles")
    job.send_signal(signal.SIGUSR1)
    assert finish(job) == (0, "")
    assert list_notes(tmp_path) == {"finally-0", "finally-1", "warned-0", "warned-1"}


def test_the_deadline_kills(tmp_path):
    job = start(tmp_path, "-c", PROGRAM, "impatient", "stuck")
    job.terminate()
    killing = "dectool: killing the ranks that have not stopped within 0.2 s\n"
    assert finish(job) == (-signal.SIGTERM, STOPPING.replace("30", "0.2") + killing)


@pytest.mark.parametrize("backend", ["sim-processes", "mpi", "elastic"])
def test_a_second_ctrl_c_kills(backend, tmp_path):
    job = start(tmp_path, "-c", PROGRAM, backend, "stuck")
    job.send_signal(signal.SIGINT)
    assert job.stderr.readline() == STOPPING
    time.sleep(0.2)  # an earlier one counts as a copy of the first
    job.send_signal(signal.SIGINT)
    assert finish(job) == (130, "")


LATE = """
import datetime, sys, time
import torch.distributed as dist
short = {"timeout": datetime.timedelta(seconds=0.5)}
dist.init_process_group("gloo", **(short if sys.argv[1] == "world" else {}))
group = dist.new_group(**short) if sys.argv[1] == "group" else None
time.sleep(20 * dist.get_rank())
dist.barrier(group)
"""


@pytest.mark.parametrize(("backend", "which"), [("mpi", "group"), ("elastic", "world")])
def test_the_timeout_of_a_process_group_applies(backend, which, tmp_path):
    (tmp_path / "late.py").write_text(LATE)
    with pytest.raises(DeadlockError, match="rank 0 waits"):
        dectool.run_script(tmp_path / "late.py", 2, args=[which], backend=backend, missing="error")
