"""Placement of ranks under a batch system: by its variables, with and without its commands."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path
from typing import Any

import pytest

import dectool
from dectool.backends._hosts import Host
from dectool.backends.mpi.job import _allocations, _command, _processes, _variables
from dectool.backends.mpi.job._variables import inside_job
from dectool.errors import BackendError

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

HOST = socket.gethostname()
ONE_NODE = {
    "SLURM_JOB_ID": "77",
    "SLURM_JOB_NODELIST": HOST,
    "SLURM_NODELIST": HOST,
    "SLURM_JOB_NUM_NODES": "1",
    "SLURM_NNODES": "1",
    "SLURM_TASKS_PER_NODE": "2",
    "SLURM_NTASKS": "2",
}
THREE_NODES = {
    **ONE_NODE,
    "SLURM_JOB_NODELIST": "n[1-3]",
    "SLURM_NODELIST": "n[1-3]",
    "SLURM_JOB_NUM_NODES": "3",
    "SLURM_NNODES": "3",
    "SLURM_TASKS_PER_NODE": "2(x2),1",
    "SLURMD_NODENAME": "n2",
    "SLURM_NODEID": "1",
}
STEP = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "1", "SLURM_STEP_NUM_NODES": "1"}


@pytest.fixture(autouse=True)
def _without_slurm(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the ``srun`` of a machine that has Slurm."""
    real, which = shutil.which("srun"), shutil.which
    monkeypatch.setattr(shutil, "which", lambda name: None if which(name) == real else which(name))


@pytest.fixture
def srun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A command that notes that it was called; to call it would be wrong."""
    folder = tmp_path / "slurm"
    folder.mkdir()
    (folder / "srun").write_text(f"#!/bin/sh\ntouch {tmp_path}/called\nsleep 60\n")
    (folder / "srun").chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")
    return tmp_path / "called"


def give(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    for name in [name for name in os.environ if name.startswith("SLURM")]:
        monkeypatch.delenv(name)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    "variables",
    [
        ONE_NODE,
        {**ONE_NODE, "SLURM_JOB_NODELIST": "the-host-of-this-container"},
        {**ONE_NODE, "PMIX_RANK": "0"},
        {**THREE_NODES, **STEP, "PMIX_RANK": "0", "PMIX_SERVER_URI2": "gone"},
        THREE_NODES,
        {"LSB_JOBID": "5", "LSB_HOSTS": "other other"},
        {"PBS_JOBID": "5", "PBS_NODEFILE": "/not/in/this/container"},
    ],
    ids=["slurm", "container", "left-over", "shell of srun", "one node of three", "LSF", "PBS"],
)
def test_two_ranks_need_no_batch_system(
    variables: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    give(monkeypatch, variables)
    assert not inside_job()
    assert _allocations.starts_here(2)


@pytest.mark.slow
def test_ranks_start_where_srun_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    give(monkeypatch, {**THREE_NODES, "PMIX_RANK": "0"})
    result = dectool.run(lambda comm: os.environ["SLURM_JOB_ID"], 2, backend="mpi")
    assert list(result.values) == ["77", "77"]


@pytest.mark.slow
def test_srun_is_not_called_for_this_node(srun: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """From a shell that it opened, it would wait for the end of that shell."""
    shell = {**THREE_NODES, **STEP, "PMI_RANK": "0", "PMI_SIZE": "1", "PMIX_SERVER_URI2": "gone"}
    give(monkeypatch, shell)
    assert list(dectool.run(lambda comm: comm.rank, 2, backend="mpi").values) == [0, 1]
    assert not srun.exists()


def test_nodes_out_of_reach_are_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    give(monkeypatch, THREE_NODES)
    with pytest.raises(
        BackendError, match=r"has 2 slots in job 77 of Slurm, and srun is not available"
    ):
        dectool.run(lambda comm: None, 3, backend="mpi")


def test_nodes_within_reach_are_left_to_mpiexec(
    srun: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    give(monkeypatch, THREE_NODES)
    assert not _allocations.starts_here(2)
    give(monkeypatch, {**ONE_NODE, "SLURM_JOB_NODELIST": "n1"})  # a shell of salloc on another host
    assert not _allocations.starts_here(2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "more", "has_terminal", "is_refused"),
    [
        (1, {}, False, True),
        (0, {}, False, False),
        (1, {}, True, False),
        (1, {"HYDRA_LAUNCHER": "ssh"}, False, False),
        (1, {"SLURM_STEP_NUM_NODES": "1"}, False, False),
    ],
    ids=["busy nodes", "free nodes", "shell", "own launcher", "one node"],
)
def test_only_tasks_that_hold_the_nodes_cannot_launch(
    status: int,
    more: dict[str, str],
    has_terminal: bool,
    is_refused: bool,
    srun: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (srun.parent / "slurm/srun").write_text(f"#!/bin/sh\nexit {status}\n")
    step = {**STEP, "SLURM_STEP_NUM_TASKS": "5", "SLURM_STEP_NUM_NODES": "3"}
    give(monkeypatch, {**THREE_NODES, **step, **more})
    monkeypatch.setattr(os, "isatty", lambda number: has_terminal)
    if is_refused:
        with pytest.raises(BackendError, match=r"n=2 .* 5 tasks.*sbatch --ntasks=5.*--ntasks=2"):
            _command.command(2, [], [], {})
    else:
        assert _command.command(2, [], [], {}).environment["SLURM_OVERLAP"] == "1"


def test_a_shell_launches_ranks_but_has_none_to_join(monkeypatch: pytest.MonkeyPatch) -> None:
    give(monkeypatch, {**ONE_NODE, **STEP, "SLURM_STEP_NUM_TASKS": "2"})
    monkeypatch.setattr(os, "isatty", lambda number: True)
    _variables.check_slurm_step(2)
    with pytest.raises(BackendError, match="dectool run SCRIPT --backend mpi -n 2"):
        _variables.check_slurm_step()


@pytest.mark.parametrize(
    ("variables", "inside"),
    [
        ({}, False),
        ({"PMIX_RANK": "0"}, False),
        ({"PMIX_RANK": "0", "PMIX_SERVER_URI2": "x"}, True),
        ({"PMI_RANK": "1", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "4"}, True),
        ({"PMI_RANK": "0", **STEP}, False),
        ({"PMI_RANK": "0", "MPI_LOCALNRANKS": "1", **STEP}, True),
        ({"OMPI_COMM_WORLD_RANK": "0", **STEP}, True),
    ],
)
def test_who_is_a_rank(
    variables: dict[str, str], inside: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    give(monkeypatch, variables)
    monkeypatch.setattr(os, "isatty", lambda number: False)
    assert inside_job() == inside


def test_a_rank_of_another_job_leaves_no_number(monkeypatch: pytest.MonkeyPatch) -> None:
    """That of Open MPI would otherwise take 0 of all its ranks for the number of each."""
    give(monkeypatch, {"PMI_RANK": "0", "PMIX_MCA_gds": "hash", **STEP})
    found = _variables.environment({})
    assert "PMI_RANK" not in found
    assert found["PMIX_MCA_gds"] == "hash"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("says", "named", "other"),
    [
        ("mpiexec (OpenRTE) 4.1.8", "--mca plm_rsh_agent", "--prtemca"),
        ("mpiexec (Open MPI) 5.0.11", "--prtemca plm_ssh_agent", "--mca"),
        ("HYDRA build details:", "-launcher ssh", "mca"),
    ],
    ids=["Open MPI 4", "Open MPI 5", "MPICH"],
)
def test_each_launcher_is_told_hosts_in_its_words(
    says: str, named: str, other: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    launcher = tmp_path / "mpiexec"
    launcher.write_text(f"#!/bin/sh\necho '{says}'\n")
    launcher.chmod(0o755)
    monkeypatch.setattr(_command, "mpiexec", lambda: str(launcher))
    words = " ".join(_command.command(2, [Host("localhost", 2)], ["/bin/sh"], {}).words)
    assert f" {named} /bin/sh" in words or f" {named} -launcher-exec /bin/sh" in words
    assert f" {other} " not in words


@pytest.mark.slow
def test_what_mpiexec_says_is_shown_while_one_waits(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    original = _processes.command

    def slow(*arguments: Any) -> Any:
        made = original(*arguments)
        says = 'echo "job 5 is queued" >&2; echo "no newline yet"; sleep 4; exec "$@"'
        return made._replace(words=["/bin/sh", "-c", says, "sh", *made.words])

    monkeypatch.setattr(_processes, "command", slow)
    assert list(dectool.run(lambda comm: print("started"), 1, backend="mpi").values) == [None]
    shown = capfd.readouterr()
    assert shown.out == "[0] started\n"
    assert shown.err.startswith("[mpiexec] job 5 is queued\n[mpiexec] no newline yet\n")
