"""The manual's experiment on a real Slurm, whose two nodes each have only their own shards."""

import re

import numpy as np
import pytest

import dectool
from tests.hosts.test_slurm import ROOT, slurm  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.nightly, pytest.mark.slurm]

RANKS, DIM = 4, 200


def find_block(page, language, text):
    blocks = re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    return next(block for block in blocks if text in block)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("slurm", ["none"], indirect=True)
def test_a_run_survives_two_time_limits(slurm, monkeypatch):  # noqa: F811
    folder = slurm.home
    for rank in range(RANKS):
        rng = np.random.default_rng(rank)
        shard = {"A": rng.normal(size=(100 + rank, DIM)), "y": rng.choice([-1, 1], 100 + rank)}
        for place in (folder / "local", slurm.disk("n1" if rank < RANKS // 2 else "n2")):
            np.savez(place / f"shard-{rank}.npz", **shard)
    tracking = find_block("README.md", "python", "class Tracking").partition("\n\nmine,")[0]
    (folder / "tracking.py").write_text(tracking)
    script = find_block("docs/mpi.md", "python", "load_shard")
    script += "from tracking import Tracking\nhistory = run(Tracking(lr=0.03))\n"
    script = script.replace("64", str(RANKS)).replace("2000", str(DIM)).replace("100_000", "5000")
    # Slurm's shortest time limit is a minute, and 5000 such steps outlast two of them.
    slowed = 'compute=dectool.sim.Constant(0.05), backend="mpi"'
    (folder / "experiment.py").write_text(script.replace('backend="mpi"', slowed))
    batch = find_block("docs/mpi.md", "bash", "experiment.py").replace("64", str(RANKS))
    batch = batch.replace(
        "#SBATCH --time=4:00:00", "#SBATCH --nodes=2 --ntasks-per-node=2 --time=1"
    )

    steps = [0]
    for text in (batch.replace("@60", "@20"), batch.replace("#SBATCH --signal=USR1@60\n", "")):
        status, output = slurm.run("sbatch --wait", text)
        output += slurm.read_logs()
        saved = dectool.History.load(folder / "run.npz")
        print(f"status {status}, {saved!r}: {output}")
        assert status != 0
        assert (saved.status, saved.step > steps[-1]) == ("unfinished", True), output
        steps.append(saved.step)
    assert any(step % 1000 for step in steps)
    (folder / "experiment.py").write_text(script)
    status, output = slurm.run("sbatch --wait", batch.replace("--time=1", "--time=9"))
    assert status == 0, output + slurm.read_logs()
    real = dectool.History.load(folder / "run.npz")

    (folder / "run.npz").unlink()
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    exec(script.replace('"mpi"', '"stacked"'), names := {})
    simulated = names["history"]
    for name, value in simulated.state.items():
        assert real.state[name].tobytes() == value.tobytes()
    assert real["step"].tolist() == simulated["step"].tolist() == [*range(0, 5001, 1000)]
    for name in ("objective", "grad_norm", "change", "bytes", "gradients"):
        np.testing.assert_allclose(real[name], simulated[name], rtol=1e-12)
