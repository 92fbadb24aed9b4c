"""Launchers on a real Slurm; see ``slurm.py``."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from dectool.backends.mpi.job._libfabric import uses_wheel
from tests.hosts.slurm import Slurm
from tests.mpi.test_srun import TRAIN

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.slow, pytest.mark.slurm]


@pytest.fixture(params=["none", "pmix"])
def slurm(request):
    """A cluster with ``train.py``, for each ``MpiDefault``."""
    if not uses_wheel() and request.param == "none":
        pytest.skip("Open MPI needs Slurm's PMIx")
    with Slurm(settings=f"MpiDefault={request.param}") as slurm:
        (slurm.home / "train.py").write_text(TRAIN)
        yield slurm


def list_ranks(output):
    return sorted(re.findall(r"rank \d .*", output))


@pytest.mark.sample(1)
def test_the_batch_script_is_one_job(slurm):
    page = (ROOT / "docs/mpi.md").read_text()
    script = re.search(r"```bash\n(#!.*?)```", page, re.DOTALL)[1]
    status, output = slurm.submit("sbatch", script)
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
    status, output = slurm.run(f"salloc --nodes=2 --ntasks-per-node=1 {command}")
    assert status == 0, output
    assert list_ranks(output) == [f"rank {k} of 2 on node {k}: 0.5" for k in range(2)], output


def test_a_failed_rank_ends_the_step(slurm):
    code = f"{TRAIN}\nassert comm.rank == 0, 'on purpose'\nimport time; time.sleep(600)"
    status, output = slurm.run("srun --nodes=2 python -", code)
    assert status != 0
    assert "AssertionError: on purpose" in output


def test_one_task_is_one_rank(slurm):
    status, output = slurm.run("srun --ntasks=1 python train.py")
    assert (status, list_ranks(output)) == (0, ["rank 0 of 1 on node 0: 0.0"]), output


def test_the_doctor_reports_once(slurm):
    status, output = slurm.run("srun -N2 --ntasks-per-node=2 dectool doctor --cluster")
    assert status == 0, output
    assert output.count("CPU; MPI network to 2, shared memory to 1") == 4
    assert output.count("correct;") == 4
