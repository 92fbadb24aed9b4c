"""Results name their version, and runs of a version before the last correction are repeated."""

import json
import subprocess
import sys

import pytest

import dectool
from dectool import algorithms, problems, sim
from dectool._studies import _versions
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.errors import AdviceWarning

PROBLEM = problems.Quadratic.random(4, 2, seed=1).with_noise(1.0)
WRONG = 123.0
"""The last value of each column in a run of an earlier version."""

pytestmark = pytest.mark.filterwarnings("error")


def experiment(method, seed):
    return dectool.solve(method(0.02), PROBLEM, steps=3, seed=seed)


def train(comm, strategy):
    import torch

    x = torch.nn.Parameter(torch.ones(4))
    optimizer = dectool.optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), comm, strategy)
    x.square().sum().backward()
    optimizer.step()
    yield x.square().sum().item()


def study(directory):
    return dectool.study(experiment, [algorithms.DGD], seeds=2, directory=directory, processes=1)


def compare(directory):
    problem = problems.Quadratic.random(2, 20_000, seed=1)  # its iterates get a file of their own
    options = {"steps": 3, "seeds": 2, "directory": directory, "processes": 1}
    return dectool.compare([algorithms.DGD(0.02)], problem, **options)


def compare_training(directory):
    pytest.importorskip("torch")
    options = {"n": 2, "seeds": 1, "network": sim.AlphaBeta(1e-3, 1e9), "processes": 1}
    return dectool.compare(["ddp", "localsgd:1"], train, directory=directory, **options)


def age(directory, version="0.11.0"):
    """Give the stored runs an earlier version, and a wrong result."""
    for path in directory.glob("runs/*/result.json"):
        content = json.loads(path.read_text())
        outcome = content["outcome"]
        del outcome["version"]
        outcome |= {"version": version} if version else {}
        outcome["records"].get("distance", outcome["records"].get("loss"))[-1] = WRONG
        path.write_text(json.dumps(content))


def read_files(folder):
    files = [path for path in folder.glob("*/*") if path.is_file()]
    return {path.relative_to(folder): path.read_bytes() for path in files}


def list_results(result):
    return [run.records["loss" if run.training else "distance"][-1] for run in result]


def test_results_name_their_version(tmp_path):
    options = {"checkpoint": tmp_path / "a.npz", "checkpoint_every": 1}
    history = dectool.solve(algorithms.DGD(0.1), PROBLEM, steps=1, **options)
    result = study(tmp_path)
    abouts = [
        history.about,
        dectool.History.load(tmp_path / "a.npz").about,
        vars(dectool.Comparison.load(result.select(seed=0).save(tmp_path / "a.json"))),
        json.loads(next(tmp_path.rglob("result.json")).read_text())["outcome"],
    ]
    assert [about["version"] for about in abouts] == [dectool.__version__] * 4
    keys = [*map(fingerprint, (history, result))]
    del history.about["version"], result.version
    assert [*map(fingerprint, (history, result))] == keys


def test_a_finished_resume_keeps_the_version_of_its_history():
    history = dectool.solve(algorithms.DGD(0.1), PROBLEM, steps=1)
    del history.about["version"]
    same, longer = (
        dectool.solve(algorithms.DGD(0.1), PROBLEM, steps=k, resume=history) for k in (1, 2)
    )
    assert (same.about.get("version"), longer.about["version"]) == (None, dectool.__version__)


def test_versions_count_by_their_numbers():
    assert all(map(_versions.is_old, ["", "0.9.0", "0.10.0.dev0", "0.11.7"]))
    assert not any(map(_versions.is_old, [dectool.__version__, _versions.OLDEST_VALID, "0.100.0"]))


@pytest.mark.parametrize(
    ("call", "version"), [(study, ""), (compare, "0.11.0"), (compare_training, "0.10.0")]
)
def test_old_runs_are_computed_again_and_kept(call, version, tmp_path, monkeypatch):
    first = call(tmp_path)
    right = list_results(first)
    age(tmp_path, version)
    old = read_files(tmp_path / "runs")
    with pytest.warns(AdviceWarning, match="computed again.*DECTOOL_REUSE_OLD_RUNS=1") as caught:
        again = call(tmp_path)
    assert len(caught) == 1
    assert list_results(again) == list_results(call(tmp_path)) == right
    assert [run.directory for run in again] == [run.directory for run in first]
    assert read_files(tmp_path / "runs" / "old") == old

    monkeypatch.setenv("DECTOOL_REUSE_OLD_RUNS", "1")
    reused = call(tmp_path)
    assert list_results(reused) == [WRONG] * len(right)
    assert all(run.directory.startswith("runs/old/") for run in reused)


def test_old_runs_are_reused_in_place_on_request(tmp_path, monkeypatch):
    study(tmp_path)
    age(tmp_path)
    old = read_files(tmp_path / "runs")
    monkeypatch.setenv("DECTOOL_REUSE_OLD_RUNS", "1")
    assert list_results(study(tmp_path)) == [WRONG] * 2
    assert read_files(tmp_path / "runs") == old


def test_an_old_run_does_not_replace_an_older_one(tmp_path):
    study(tmp_path)
    for version in ("0.10.0", "0.11.0"):
        age(tmp_path, version)
        with pytest.warns(AdviceWarning):
            study(tmp_path)
    kept = map(json.loads, read_files(tmp_path / "runs" / "old").values())
    assert sorted(one["outcome"]["version"] for one in kept) == ["0.10.0"] * 2 + ["0.11.0"] * 2


def test_the_old_run_stays_if_its_repetition_fails(tmp_path, monkeypatch):
    study(tmp_path)
    age(tmp_path)
    old = read_files(tmp_path / "runs")
    monkeypatch.setattr(dectool, "solve", lambda *args, **kwargs: 1 / 0)
    with pytest.warns(AdviceWarning), pytest.raises(ZeroDivisionError):
        study(tmp_path)
    assert read_files(tmp_path / "runs") == old


def test_an_old_run_that_cannot_be_moved_is_not_overwritten(tmp_path):
    right = list_results(study(tmp_path))
    age(tmp_path)
    old = read_files(tmp_path / "runs")
    (tmp_path / "runs" / "old").touch()
    with pytest.warns(RuntimeWarning, match="computed again|is not stored"):
        assert list_results(study(tmp_path)) == right
    assert read_files(tmp_path / "runs") == old


def test_a_run_continues_an_old_history_with_advice(tmp_path):
    old = dectool.solve(algorithms.DGD(0.02), PROBLEM, steps=9)
    old.about["version"] = "0.11.0"
    old.records["distance"][0] = WRONG

    def resume(method, seed):
        return dectool.solve(method(0.02), PROBLEM, steps=10, resume=old)

    with pytest.warns(AdviceWarning, match="resumed a history from before"):
        (run,) = dectool.study(resume, [algorithms.DGD], directory=tmp_path, processes=1)
    assert (run.records["distance"][0], run.records["step"][-1]) == (WRONG, 10)


SCRIPT = """
import dectool
from dectool import algorithms, problems

def experiment(method, seed):
    print("run", seed, flush=True)
    problem = problems.Quadratic.random(4, 2, seed=1).with_noise(1.0)
    return dectool.solve(method(0.02), problem, steps=3, seed=seed)

result = dectool.study(experiment, [algorithms.DGD], seeds=4, directory=".", processes=1)
print(*(run.records["distance"][-1] for run in result))
"""


@pytest.mark.slow
def test_two_processes_divide_the_repetitions(tmp_path):
    def start():
        command = [sys.executable, "-W", "ignore", "study.py"]
        return subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)

    (tmp_path / "study.py").write_text(SCRIPT)
    right = start().communicate()[0].splitlines()[-1]
    age(tmp_path)
    old = read_files(tmp_path / "runs")
    outputs = [process.communicate()[0].splitlines() for process in [start(), start()]]
    made = sorted(line for output in outputs for line in output[:-1])
    assert made == [f"run {seed}" for seed in range(4)]
    assert [output[-1] for output in outputs] == [right] * 2
    assert read_files(tmp_path / "runs" / "old") == old
