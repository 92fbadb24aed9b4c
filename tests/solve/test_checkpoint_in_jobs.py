"""Checkpoints of batch jobs: one writer at a time, and what the log says."""

import errno
import os
import signal
import struct
import subprocess
import sys
from contextlib import contextmanager

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim
from dectool._display._job_log import _JOB_IDS
from dectool._io._locks import FileLock
from dectool._solve.arguments._checkpoint_lock import CheckpointLock
from dectool.errors import ArgumentError

PROBLEM = problems.Quadratic.random(2, 3, seed=0)
TIMED = {"steps": None, "resume": None, "duration": 1.0, "compute": sim.Constant(0.25)}
IN_USE = r"checkpoint='.*\.npz' is in use by another run"
posix = pytest.mark.skipif(sys.platform == "win32", reason="needs signals, forks or links")


@pytest.fixture
def file(tmp_path, monkeypatch):
    for name in (*_JOB_IDS, "SLURM_RESTART_COUNT"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "run.npz"


def solve(file, lr=0.1, **options):
    usual = {"steps": 4, "checkpoint": file, "resume": file, "checkpoint_every": 2}
    return dectool.solve(algorithms.DGD(lr), PROBLEM, **usual | options)


@contextmanager
def held(file):
    lock = CheckpointLock()
    assert lock.acquire(file, 0, None, resumes_own=False)
    try:
        yield
    finally:
        lock.close()


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"backend": "sim", "resume": None},
        TIMED | {"record_interval": 0.25},
        *(
            pytest.param({"backend": name}, marks=[pytest.mark.slow, posix])
            for name in ("sim-processes", "mpi", "elastic")
        ),
    ],
)
@pytest.mark.usefixtures("no_torch_in_workers")
def test_a_second_run_is_refused_before_its_first_record(file, options):
    refused = []

    def start_another(record):
        if not refused:
            with pytest.raises(ArgumentError, match=IN_USE):
                solve(file, **options | {"resume": None}, on_record=pytest.fail)
            refused.append(record)

    assert solve(file, **options, on_record=start_another).status == "completed"
    assert refused
    assert os.listdir(file.parent) == [file.name]


@posix
def test_all_names_of_a_file_share_its_lock(tmp_path):
    (tmp_path / "link.npz").symlink_to("checkpoint.npz")
    with held(tmp_path):
        for name in ("link.npz", "checkpoint.npz"):
            with pytest.raises(ArgumentError, match=IN_USE):
                solve(tmp_path / name)


def test_a_checkpoint_in_use_can_be_read(file):
    first = solve(file)
    with held(file):
        assert dectool.History.load(file).step == 4
        assert solve(file, steps=6, checkpoint=file.with_name("other.npz")).step == 6
        np.testing.assert_array_equal(solve(file).x, first.x)  # no step remains
        with pytest.raises(ArgumentError, match=IN_USE):
            solve(file, steps=6)


@pytest.mark.parametrize("kind", [KeyboardInterrupt, ZeroDivisionError, ArgumentError])
def test_an_exception_that_a_notebook_keeps_holds_no_lock(file, kind):
    def fail(record):
        raise kind

    options = {"checkpoint_every": -1} if kind is ArgumentError else {"on_record": fail}
    with pytest.raises(kind) as kept:
        solve(file, **options)
    assert not os.listdir(file.parent)
    assert solve(file).step == 4
    assert kept.tb is not None


@posix
@pytest.mark.parametrize("name", ["ENOLCK", "ENOSYS", "EOPNOTSUPP"])
def test_a_run_proceeds_without_locks(file, name, monkeypatch):
    def refuse(*args):
        raise OSError(getattr(errno, name), name)

    monkeypatch.setattr("fcntl.flock", refuse)
    with held(file):
        assert solve(file).step == 4
    assert os.listdir(file.parent) == [file.name]


@posix
def test_a_requeued_job_passes_the_lock_of_its_crashed_node(file, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    with held(file):
        with pytest.raises(ArgumentError, match=IN_USE):
            solve(file)
        monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
        assert solve(file).step == 4


JOB = """
import os, signal, sys
import dectool
from dectool import algorithms, problems, sim

def end(record):
    if record["step"] >= 2 and not ended:
        ended.append(True)
        if {forks} and os.fork() == 0:
            os.read(0, 1)
            os._exit(0)
        os.kill(os.getpid(), signal.{signal})

ended = []
problem = problems.Quadratic.random(2, 3, seed=0)
saving = dict(checkpoint=sys.argv[1], checkpoint_every=2)
dectool.solve(algorithms.DGD(0.1), problem, on_record=end, **saving, {options})
"""


@posix
@pytest.mark.slow
def test_the_child_of_a_killed_job_holds_no_lock(file):
    code = JOB.format(forks=True, signal="SIGKILL", options="steps=4")
    with subprocess.Popen([sys.executable, "-c", code, file], stdin=subprocess.PIPE) as job:
        assert job.wait(120) == -signal.SIGKILL
        assert solve(file).step == 4
    assert os.listdir(file.parent) == [file.name]


@posix
@pytest.mark.slow
@pytest.mark.parametrize("backend", ["mpi", "elastic"])
@pytest.mark.parametrize("length", ["steps=10_000", "duration=100.0, record_interval=0.05"])
def test_a_driver_that_a_signal_ends_logs_the_save_and_leaves_only_that(file, backend, length):
    options = f"{length}, backend={backend!r}, compute=sim.Constant(0.01), progress=True"
    code = JOB.format(forks=False, signal="SIGUSR1", options=options)
    command = [sys.executable, "-c", code, file]
    job = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert job.returncode == -signal.SIGTERM, job.stderr
    assert job.stderr.count(f"step {dectool.History.load(file).step} to {file}") == 1, job.stderr
    assert os.listdir(file.parent) == [file.name]


def test_other_hyperparameters_warn_only_for_the_runs_own_checkpoint(file):
    solve(file)
    solve(file, steps=6)
    solve(file, 0.2, steps=8, checkpoint=file.with_name("other.npz"))
    with pytest.warns(
        dectool.errors.AdviceWarning, match=r"resume has lr=0\.1, but this run has lr=0\.2"
    ):
        solve(file, 0.2, steps=8)
    solve(file, 0.3, steps=10, check=False)


def test_a_resume_is_logged_in_a_batch_job_or_on_request(file, capsys, monkeypatch):
    solve(file)
    solve(file, steps=6)
    assert capsys.readouterr() == ("", "")
    solve(file, steps=8, progress=True)
    assert f"resuming from step 6 of {file}" in capsys.readouterr().err
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    solve(file.with_name("new.npz"))
    solve(file, steps=10)
    solve(file, steps=10)
    assert capsys.readouterr().err.splitlines() == [
        f"dectool: resuming from step 8 of {file}",
        f"dectool: the run in {file} has already finished at step 10",
    ]


TRY_LOCK = """
import fcntl, sys
{patch}
from pathlib import Path
from dectool._io._locks import FileLock
print(FileLock(Path(sys.argv[1])).acquire())
"""
WITHOUT_FLOCK = "fcntl.flock = lambda *args: None"
ONLY_FLOCK = "fcntl.lockf = lambda *args: None"


@pytest.mark.slow
@pytest.mark.skipif(os.name == "nt", reason="Windows has one kind of lock")
@pytest.mark.parametrize("patch", [WITHOUT_FLOCK, ONLY_FLOCK], ids=["GPFS", "version 0.9"])
def test_a_lock_excludes_a_process_that_sees_only_one_kind(tmp_path, patch):
    def try_elsewhere():
        command = [sys.executable, "-c", TRY_LOCK.format(patch=patch), tmp_path / "lock"]
        return subprocess.check_output(command, text=True).strip()

    lock = FileLock(tmp_path / "lock")
    assert lock.acquire()
    assert not FileLock(tmp_path / "lock").acquire()  # it closes a descriptor of the same file
    assert try_elsewhere() == "False"
    lock.release()
    assert try_elsewhere() == "True"


@pytest.mark.skipif(sys.platform != "linux", reason="needs the locks of open file descriptions")
def test_a_job_does_not_refuse_itself_where_both_kinds_of_lock_conflict(tmp_path, monkeypatch):
    import fcntl

    def lock_as_on_nfs(descriptor, operation):
        fcntl.fcntl(
            descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)
        )

    monkeypatch.setattr(fcntl, "flock", lock_as_on_nfs)
    first, second = (FileLock(tmp_path / "lock") for _ in range(2))
    assert first.acquire()
    assert not second.acquire()
    first.release()
