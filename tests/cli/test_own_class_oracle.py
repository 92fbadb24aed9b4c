"""A generated algorithm that is named on the command line trains a script as ``solve`` does."""

import pytest

from tests.cli.generated_methods import Case
from tests.integrations.launch import DECTOOL, call

pytest.importorskip("torch", reason="needs the extra torch")

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(case, backend, *arguments):
    options = ["-n", case.n, "--backend", backend, "--topology", "ring"]
    output = call(*DECTOOL, "train.py", *options, "--strategy", case.strategy, "--", *arguments)
    assert output.count("runs as AsOptimizer") == 1


@pytest.mark.parametrize("seed", range(8))
def test_in_the_simulator(tmp_path, seed):
    case = Case(tmp_path, seed, 4)
    train(case, "sim")
    case.check()


@pytest.mark.processes
@pytest.mark.parametrize(("seed", "backend"), [(8, "mpi"), (11, "mpi"), (9, "elastic")])
def test_on_processes(tmp_path, seed, backend):
    case = Case(tmp_path, seed, 4)
    train(case, backend)
    case.check()


@pytest.mark.parametrize(
    ("seed", "saver", "backend"),
    [
        (15, "all", "sim"),
        (12, "all", "sim"),
        (13, "all", "sim"),
        (14, "first", "sim"),
        (17, "first", "sim"),
        pytest.param(19, "all", "mpi", marks=pytest.mark.processes),
    ],
)
def test_after_a_resume_from_the_checkpoint_of_the_script(tmp_path, seed, saver, backend):
    case = Case(tmp_path, seed, 4)
    train(case, backend, "--saver", saver, "--stop", 3)  # with two gradients, within a step
    assert not list(tmp_path.glob("weights-*-4.npy"))
    written = (tmp_path / "weights-0-3.npy").stat().st_mtime_ns
    train(case, backend, "--saver", saver)
    assert (tmp_path / "weights-0-3.npy").stat().st_mtime_ns == written
    # Rank 0's last save has the mean model but lacks the others' states, so the algorithm restarts.
    case.check(restart=3 if saver == "first" else 0)
