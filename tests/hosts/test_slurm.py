"""The manual's commands on a real Slurm; see ``slurm.py``.

It needs root and Debian's ``slurm-wlm``, ``munge`` and ``libpmix-dev``, and MPICH: Debian's PMIx
plugin does not start the Open MPI wheel reliably with two nodes on one host.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from dectool.backends.mpi.job._libfabric import uses_wheel
from tests.mpi.test_srun import TRAIN

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.slow, pytest.mark.slurm]


@pytest.fixture(scope="module", params=["none", "pmix"])
def slurm(request):
    """A function that runs a command in a directory with ``train.py``, for each ``MpiDefault``."""
    if not uses_wheel():
        pytest.skip("Open MPI fails in MPI_Init when two Slurm nodes share one host")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "train.py").write_text(TRAIN)
        env = {**os.environ, "SLURM_CONF": f"{folder}/slurm.conf"}
        env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
        server = [sys.executable, "-m", "tests.hosts.slurm", folder, request.param]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = ["unshare", "--net", "--mount", *server]
        with subprocess.Popen(command, cwd=ROOT, env=env, **pipes) as cluster:
            assert cluster.stdout.readline(), (folder / "daemons.log").read_text()
            enter = ["nsenter", f"--target={cluster.pid}", "--net", "--mount", f"--wd={folder}"]

            def run(*command, text=""):
                how = {"env": env, "text": True, "capture_output": True, "timeout": 150}
                done = subprocess.run([*enter, *command], input=text, **how)
                output = done.stdout + done.stderr
                for file in folder.glob("slurm-*.out"):
                    output += file.read_text()
                    file.unlink()
                return done.returncode, output

            run.folder = folder
            yield run


def list_ranks(output):
    return sorted(re.findall(r"rank \d .*", output))


def test_the_batch_script_is_one_job(slurm):
    page = (ROOT / "docs/mpi.md").read_text()
    script = re.search(r"```bash\n(#!.*?)```", page, re.DOTALL)[1]
    status, output = slurm("sbatch", "--wait", text=script)
    assert status == 0, output
    assert list_ranks(output) == [f"rank {k} of 8 on node {k // 4}: 3.5" for k in range(8)], output


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "command",
    [
        "srun --mpi=pmi2 python train.py",
        "srun --mpi=pmix python train.py",
        "dectool run train.py --backend mpi -n 2",
        "mpiexec python train.py",
    ],
    ids=["pmi2", "pmix", "dectool run", "mpiexec"],
)
def test_every_launcher_starts_in_an_allocation(slurm, command):
    status, output = slurm("salloc", "--nodes=2", "--ntasks-per-node=1", *command.split())
    assert status == 0, output
    assert list_ranks(output) == [f"rank {k} of 2 on node {k}: 0.5" for k in range(2)], output


def test_a_failed_rank_ends_the_step(slurm):
    code = f"{TRAIN}\nassert comm.rank == 0, 'on purpose'\nimport time; time.sleep(600)"
    status, output = slurm("srun", "--nodes=2", "python", "-c", code)
    assert status != 0
    assert "AssertionError: on purpose" in output


def test_one_task_is_one_rank(slurm):
    status, output = slurm("srun", "--ntasks=1", "python", "train.py")
    assert (status, list_ranks(output)) == (0, ["rank 0 of 1 on node 0: 0.0"]), output


@pytest.mark.nightly
def test_the_doctor_reports_once(slurm):
    status, output = slurm("srun", "-N2", "--ntasks-per-node=2", "dectool", "doctor", "--cluster")
    assert status == 0, output
    assert output.count("CPU; MPI network to 2, shared memory to 1") == 4
    assert output.count("correct;") == 4
