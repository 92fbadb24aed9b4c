"""The scripts and commands of ``docs/slurm.md`` as printed, on a real Slurm."""

from __future__ import annotations

import re
import sys
from contextlib import chdir

import numpy as np
import pytest

import dectool
from dectool.backends.mpi.job._libfabric import uses_wheel
from tests.hosts.slurm import Slurm
from tests.hosts.test_slurm import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.slurm]

PAGE = (ROOT / "docs/slurm.md").read_text()


@pytest.fixture
def slurm():
    """A cluster with the page's files, whose nodes each have only the shards of their two ranks."""
    with Slurm(cpus=2, settings="" if uses_wheel() else "MpiDefault=pmix") as slurm:
        for block in re.findall(r"```(?:python|bash)\n(.*?)```", PAGE, re.DOTALL):
            (slurm.home / re.search(r"# (\S+)", block)[1]).write_text(block)
        for rank, node in enumerate(["n1", "n1", "n2", "n2"]):
            rng = np.random.default_rng(rank)
            shard = {"A": rng.normal(size=(100 + rank, 200)), "y": rng.choice([-1, 1], 100 + rank)}
            for folder in (slurm.home / "local", slurm.disk(node)):
                np.savez(folder / f"shard-{rank}.npz", **shard)
        yield slurm


def find_command(start):
    (command,) = re.findall(rf"^\$ ({start}.*)", PAGE, re.MULTILINE)
    return command


def check_against_simulation(slurm, steps, monkeypatch):
    """Compare the checkpoint of ``experiment.py`` with an uninterrupted run in this process."""
    real = dectool.History.load(slurm.home / "run.npz")
    (slurm.home / "run.npz").unlink()
    monkeypatch.syspath_prepend(slurm.home)
    monkeypatch.setenv("SLURM_NTASKS", "4")
    monkeypatch.setattr(sys, "argv", ["experiment.py", str(steps)])
    script = (slurm.home / "experiment.py").read_text()
    with chdir(slurm.home):
        exec(script.replace('"mpi"', '"stacked"').replace("gather=False,", ""), names := {})
    simulated = names["history"]
    for name, value in simulated.state.items():
        assert real.state[name].tobytes() == value.tobytes()
    assert real["step"].tolist() == simulated["step"].tolist() == [*range(0, steps + 1, 100)]
    for name in ("objective", "grad_norm", "change", "bytes", "gradients"):
        np.testing.assert_allclose(real[name], simulated[name], rtol=1e-12)


def test_a_long_run_resumes_after_the_warning(slurm, monkeypatch):
    await_save = 'while [ ! -e run.npz ] && [ "$(squeue --noheader)" ]; do sleep 0.1; done'
    command = find_command("sbatch experiment")
    status, output = slurm.submit(f"{command}; {await_save}; scancel --signal=USR1 1")
    assert "exit code 143" in output
    saved = dectool.History.load(slurm.home / "run.npz")
    assert saved.status == "unfinished"
    steps = 100 * (saved.step // 100 + 1)
    status, output = slurm.submit(f"sbatch experiment.sbatch {steps}")
    assert status == 0, output
    check_against_simulation(slurm, steps, monkeypatch)


@pytest.mark.parametrize("jobs", [3, 50])
def test_every_job_of_an_array_prints_the_local_table(slurm, jobs):
    status, output = slurm.submit(find_command("sbatch --array").replace("0-49", f"0-{jobs - 1}"))
    assert status == 0, output
    status, table = slurm.run("rm -r results && python paper.py 2> /dev/null")
    assert status == 0
    assert "NIDS" in table
    assert output.count(table) == jobs, output


def check_scaling_table(status, output):
    assert status == 0, output
    assert re.search(r"n +2 +4\n.*time.*\nDIGing +\d.* +\d", output), output


def test_a_batch_job_prints_a_scaling_table(slurm):
    check_scaling_table(*slurm.submit(find_command("sbatch --nodes")))


def test_a_shell_prints_a_scaling_table(slurm):
    check_scaling_table(*slurm.run_in_shell(find_command("srun"), find_command("python")))


def test_a_scaling_table_under_srun_fails_with_the_fix(slurm):
    _, output = slurm.run("srun --nodes=2 --ntasks=3 --mpi=none python scaling.py")
    assert "Run it without srun: sbatch" in output
