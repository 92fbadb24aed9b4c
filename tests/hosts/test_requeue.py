"""The manual's long run through the time limits and node failures of a real Slurm."""

import re
import sys

import pytest

import dectool
from tests.hosts.test_slurm import ROOT
from tests.hosts.test_slurm_recipes import check_against_simulation, slurm  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.slow, pytest.mark.slurm]


def find_block(page, language, text):
    blocks = re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    return next(block for block in blocks if text in block)


def slow_down(script):
    return script.replace('backend="mpi"', 'compute=dectool.sim.Constant(0.05), backend="mpi"')


@pytest.mark.timeout(900)
def test_a_run_survives_two_time_limits(slurm, monkeypatch):  # noqa: F811
    tracking = find_block("README.md", "python", "class Tracking").partition("\n\nmine,")[0]
    (slurm.home / "tracking.py").write_text(tracking)
    file = slurm.home / "experiment.py"
    script = "from tracking import Tracking\n"
    script += file.read_text().replace("algorithms.DIGing", "Tracking")
    script = script.replace("checkpoint_every=100", "checkpoint_every=1000")
    # Slurm's shortest time limit is a minute, and 5000 such steps outlast two of them.
    file.write_text(slow_down(script))
    batch = (slurm.home / "experiment.sbatch").read_text()

    steps = [0]
    for text in (batch.replace("@60", "@20"), batch.replace("#SBATCH --signal=USR1@60\n", "")):
        status, output = slurm.submit("sbatch --time=1 /dev/stdin 5000", text)
        saved = dectool.History.load(slurm.home / "run.npz")
        print(f"status {status}, {saved!r}: {output}")
        assert status != 0
        assert (saved.status, saved.step > steps[-1]) == ("unfinished", True), output
        steps.append(saved.step)
    assert any(step % 1000 for step in steps)
    file.write_text(script)
    status, output = slurm.submit("sbatch experiment.sbatch 5000")
    assert status == 0, output
    check_against_simulation(slurm, 5000, monkeypatch)
    del sys.modules["tracking"]  # a later study would look for its file


def test_a_run_is_requeued_after_its_node_has_crashed(slurm, monkeypatch):  # noqa: F811
    file = slurm.home / "experiment.py"
    script = file.read_text()
    file.write_text(slow_down(script))
    slurm.run("sbatch experiment.sbatch 500; until [ -e run.npz ]; do sleep 0.1; done")
    slurm.crash("n1")
    assert dectool.History.load(slurm.home / "run.npz").status == "unfinished"
    file.write_text(script)
    slurm.boot("n1")
    status, output = slurm.wait("1")
    assert status == 0, output
    check_against_simulation(slurm, 500, monkeypatch)
