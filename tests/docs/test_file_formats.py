"""docs/reference/file_formats.md names every entry of the files that dectool writes."""

import json
import re
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology

PAGE = (Path(__file__).parents[2] / "docs/reference/file_formats.md").read_text(encoding="utf-8")
PROBLEM = problems.Quadratic.random(4, 2, seed=0)


def list_missing(heading, entries):
    """Return the entries that the text below a heading lacks; ``state/x`` needs ``state``."""
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    named = set(re.findall(r"`(\w+)[`/]", section))
    return {entry.partition("/")[0] for entry in entries} - named


def read_json(path):
    return json.loads(path.read_text(encoding="utf-8"))


def experiment(method, seed, lr):
    return dectool.solve(method(lr), PROBLEM, steps=2, seed=seed)


@pytest.mark.parametrize(
    "options",
    [
        {"compute": sim.Exponential(0.1), "among": [0, 1], "stop": {"distance": 0.0}},
        {"topology": topology.imperfect(topology.ring(4), receive="sum", delay=2)},
        {"faults": [sim.Crash(1, at=sim.Steps(1))], "missing": "self"},
    ],
    ids=["timed", "delayed", "crashed"],
)
def test_a_history(options, tmp_path):
    history = dectool.solve(algorithms.DGD(0.05), PROBLEM, steps=3, **options)
    with np.load(history.save(tmp_path / "run.npz")) as archive:
        head = json.loads(archive["head"].tobytes())
        assert not list_missing("History files", [*archive, *head, *head["about"]])


@pytest.mark.slow
def test_a_study(tmp_path):
    grid = {algorithms.DGD: {"lr": [0.05]}}
    study = dectool.study(experiment, grid, seeds=1, directory=tmp_path, processes=1)
    (run,) = map(read_json, tmp_path.glob("runs/*/result.json"))
    assert not list_missing("Stored runs", [*run, *run["outcome"]])
    assert not list_missing("Comparison files", read_json(study.save(tmp_path / "study.json")))


@pytest.mark.slow
def test_a_training_checkpoint(tmp_path):
    torch = pytest.importorskip("torch")
    from safetensors import safe_open

    from dectool import optim

    def train(comm):
        sgd = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
        optimizer = optim.DistributedOptimizer(sgd, comm, optim.DiLoCo(every=2))
        optim.save(tmp_path, optimizer, step=0)
        return [*optimizer.state_dict()["distributed"]]

    assert not list_missing("Other training state", dectool.run(train, n=2).values[0])
    with safe_open(tmp_path / "rank-0000.safetensors", "pt") as file:
        entries = [name for name, _ in json.loads(file.metadata()["dectool"])["dict"]]
    assert not list_missing(
        "Checkpoint files", [*entries, *read_json(tmp_path / "checkpoint.json")]
    )
