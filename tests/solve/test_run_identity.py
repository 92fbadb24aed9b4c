"""A resume names what was edited, and a stored run holds only for its files and its checkpoint."""

import ctypes
import itertools
import os
import threading
import warnings
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._user_code import _files
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.sim import AlphaBeta


def loss(x, A):
    return np.mean((A @ x - 1) ** 2) / 2


def gradient(x, A):
    return A.T @ (A @ x - 1) / len(A)


def shard(rank):
    return np.random.default_rng(rank).normal(size=(4 + rank, 2))


def create(data=shard, grad=gradient):
    return problems.from_functions(loss, data, n=3, shape=2, grad=grad)


def requeue(folder, **options):
    usual = {"algorithm": algorithms.DGD(0.1), "problem": create(), "steps": 4, "batch_size": 2}
    return dectool.solve(**usual | options, checkpoint=folder, resume=folder, checkpoint_every=2)


EDITS = {
    "algorithm": algorithms.DGD(lambda k: 0.1),
    "problem": create(grad=lambda x, A: gradient(x, A) + 1e-12),
    "topology": topology.ring(3, weights="lazy"),
    "network": AlphaBeta(1e-3, 1e6),
    "sampler": "epochs",
    "x0": np.ones(2),
}


def test_a_finished_checkpoint_warns_of_another_start(tmp_path):
    old = requeue(tmp_path)
    with pytest.warns(RuntimeWarning, match="x0") as caught:
        assert requeue(tmp_path, x0=EDITS["x0"]).about == old.about
    assert len(caught) == 1


@pytest.mark.parametrize("part", [part for part in EDITS if part != "x0"])
def test_a_finished_checkpoint_names_the_edited_part(part, tmp_path):
    old = requeue(tmp_path)
    with pytest.raises(dectool.errors.ArgumentError, match=part):
        requeue(tmp_path, **{part: EDITS[part]})
    assert requeue(tmp_path, **{part: EDITS[part]}, check=False).about == old.about
    requeue(tmp_path, backend="sim")


def test_a_continued_run_names_all_parts_at_once(tmp_path):
    requeue(tmp_path)
    with pytest.warns(RuntimeWarning, match=r"this run has lr=0\.2"):
        requeue(tmp_path, algorithm=algorithms.DGD(0.2), steps=6)
    with pytest.raises(dectool.errors.ArgumentError, match=r"sampler.*algorithm.*problem.*topo"):
        requeue(tmp_path, **EDITS, steps=8)
    requeue(tmp_path, **EDITS, steps=8, check=False)
    requeue(tmp_path, **EDITS, steps=10)


def test_what_a_run_changes_itself_is_no_edit(tmp_path):
    def build():
        log, cache, count, lock = [], {}, itertools.count(), threading.Lock()
        config = {"calls": 0, "scale": 1.0}
        rng = np.random.default_rng(0)

        def metric(X):
            with lock:
                log.append((next(count), rng.random()))
            config["calls"] += 1
            return config["scale"] * cache.setdefault(X.shape, 1.0)

        return {"own": metric}, config

    metrics, config = build()
    requeue(tmp_path, metrics=metrics)
    requeue(tmp_path, metrics=metrics, steps=6)
    requeue(tmp_path, metrics=build()[0], steps=8)
    config["scale"] = 2.0
    with pytest.warns(RuntimeWarning, match="the metric 'own'"):
        history = requeue(tmp_path, metrics=metrics, steps=10)
    np.testing.assert_array_equal(history["own"], [1.0] * 9 + [2.0] * 2)


def test_data_that_cannot_be_hashed_hide_no_edit(tmp_path):
    deep = []
    for _ in range(2000):
        deep = [deep]
    table = np.full(100_000, 0.1)
    method = algorithms.DGD(lambda k: table[k] * len(deep))
    requeue(tmp_path, algorithm=method)
    table[3] = 0.2
    with pytest.raises(dectool.errors.ArgumentError, match=r"algorithm \(table\)"):
        requeue(tmp_path, algorithm=method)


def test_a_history_counts_in_a_key_without_what_only_a_resume_reads(tmp_path):
    history = requeue(tmp_path)
    key = fingerprint(history)
    del history._identity, history._evaluations
    assert fingerprint(history) == key


def study(experiment, folder):
    return dectool.study(experiment, {"DGD": None}, seeds=[0], directory=folder, processes=1)


@pytest.mark.parametrize("steps", [4, 6])
def test_a_study_does_not_store_the_run_of_another_checkpoint(steps, tmp_path):
    study(lambda method, seed: requeue(tmp_path), tmp_path)
    edited = {"algorithm": algorithms.DGD(0.2), "steps": steps, "check": False}
    for _ in range(2):
        with pytest.warns(RuntimeWarning, match="not stored.*differs in lr"):
            study(lambda method, seed: requeue(tmp_path, **edited), tmp_path)
    assert len([*tmp_path.glob("runs/*/result.json")]) == 1


@pytest.mark.parametrize("is_file", [False, True])
def test_a_study_stores_a_run_that_starts_from_another(is_file, tmp_path):
    requeue(tmp_path)
    (path,) = tmp_path.glob("*.npz")

    def experiment(method, seed):
        start = path if is_file else dectool.solve(algorithms.DGD(0.1), create(), steps=4)
        graph = topology.star(3)
        options = {"topology": graph, "steps": 6, "resume": start, "check": False}
        return dectool.solve(algorithms.DGD(0.1), create(), **options)

    study(experiment, tmp_path / "study")
    assert len([*tmp_path.glob("study/runs/*/result.json")]) == 1


@pytest.fixture
def load(tmp_path):
    for rank in range(3):
        np.save(tmp_path / f"{rank}.npy", shard(rank))
    return lambda rank: np.load(tmp_path / f"{rank}.npy")


def compare(problem, folder, **options):
    """Return the times at which the runs of a comparison were stored."""
    usual = {"topologies": [topology.ring(3)], "steps": 2, "processes": 1, "seeds": [0, 1]}
    dectool.compare([algorithms.DGD(0.1)], problem, directory=folder, **usual | options)
    return {path.stat().st_mtime_ns for path in folder.glob("runs/*/result.json")}


@pytest.mark.parametrize("hashed", [0, 1 << 20])
def test_only_an_edit_of_a_shard_repeats_its_runs(hashed, load, tmp_path, monkeypatch):
    monkeypatch.setattr(_files, "_HASHED", hashed)
    problem = create(load)
    stored = compare(problem, tmp_path)
    os.utime(tmp_path / "2.npy", (1, 1))
    assert compare(create(load), tmp_path) == stored
    np.save(tmp_path / "2.npy", 2 * shard(2))
    assert compare(problem, tmp_path).isdisjoint(stored)


def test_a_comparison_does_not_store_a_run_that_resumes_on_edited_data(load, tmp_path):
    saving = {"checkpoint": tmp_path / "saved", "checkpoint_every": 2}
    compare(create(load), tmp_path / "first", **saving)
    np.save(tmp_path / "2.npy", 2 * shard(2))
    with pytest.warns(RuntimeWarning, match="not stored|2.npy"):
        assert not compare(create(load), tmp_path / "second", steps=4, resume=tmp_path / "saved")


def test_stored_runs_outlive_their_data(load, tmp_path):
    def experiment(method, seed):
        return dectool.solve(algorithms.DGD(0.1), create(load), steps=2)

    first = study(experiment, tmp_path / "study")
    (tmp_path / "1.npy").unlink()
    np.testing.assert_array_equal(study(experiment, tmp_path / "study").runs[0].x, first.runs[0].x)


def test_a_resume_names_an_edited_shard(load, tmp_path):
    requeue(tmp_path, problem=create(load))
    np.save(tmp_path / "1.npy", shard(1)[::-1])  # the objective is the same
    with pytest.raises(dectool.errors.ArgumentError, match=r"problem \(the file .*1\.npy"):
        requeue(tmp_path, problem=create(load))


@pytest.mark.parametrize("reason", ["ctypes", "only the first", "cannot read"])
def test_a_study_says_once_that_it_cannot_check_files(reason, load, tmp_path, monkeypatch):
    problem = create((lambda rank: ctypes and shard(rank)) if reason == "ctypes" else load)
    if reason == "only the first":
        monkeypatch.setattr(_files, "MOST_FILES", 0)
    if reason == "cannot read":
        problem.objective(np.zeros(2))
        (tmp_path / "1.npy").unlink()
    with pytest.warns(RuntimeWarning, match=reason) as caught:
        stored = compare(problem, tmp_path)
    assert len(caught) == 1
    with pytest.warns(RuntimeWarning, match=reason):
        assert compare(problem, tmp_path) == stored


@pytest.mark.slow
def test_the_files_of_a_dataset_are_inputs(load, tmp_path):
    torch = pytest.importorskip("torch")

    class Images:
        def __len__(self):
            return 3

        def __getitem__(self, index):
            return torch.tensor(load(index)[0]) + torch.rand(2), index % 2

    def build():
        return problems.Network(torch.nn.Linear(2, 2), Images(), n=3)

    def experiment(method, seed):
        return dectool.solve(algorithms.DGD(0.1), build(), steps=2)

    problem = build()
    requeue(tmp_path, problem=build())
    requeue(tmp_path, problem=problem, steps=6)
    requeue(tmp_path, problem=problem, steps=8)
    old = study(experiment, tmp_path).runs[0].x
    np.save(tmp_path / "2.npy", 2 * shard(2))
    assert (study(experiment, tmp_path).runs[0].x != old).any()
    with pytest.raises(dectool.errors.ArgumentError, match=r"2\.npy has changed"):
        dectool.solve(algorithms.DGD(0.1), problem, steps=1)
    assert dectool.solve(algorithms.DGD(0.1), problem, steps=1, check=False).step == 1


@dataclass(frozen=True)
class Decaying(algorithms.Algorithm):
    branches: bool = False

    def init(self, comm, x, grad):
        return algorithms.State(x=x - 0.1 * grad.full(x))

    def step(self, comm, state, grad):
        lr = 1 / (5 + grad.evaluations)
        if self.branches and comm.rank == 1:
            lr = lr / 2
        return algorithms.State(x=comm.neighbor_allreduce(state.x - lr * grad(state.x)))


@pytest.mark.parametrize(("batch_size", "has_counts"), [(None, True), (2, True), (2, False)])
@pytest.mark.parametrize("path", ["batched", "lockstep", "per rank"])
def test_evaluations_continue_after_a_resume(path, batch_size, has_counts, tmp_path):
    warnings.simplefilter("ignore", dectool.errors.AdviceWarning)
    run = (
        Decaying(path != "batched"),
        create([*map(shard, range(3))] if path == "lockstep" else shard),
    )
    options = {"batch_size": batch_size, "backend": "sim" if path == "per rank" else "stacked"}
    past = dectool.solve(*run, steps=3, **options)
    if not has_counts:
        past._evaluations = None
    past.save(tmp_path / "past.npz")
    resumed = dectool.solve(*run, steps=20, resume=tmp_path / "past.npz", **options)
    whole = dectool.solve(*run, steps=20, **options)
    assert resumed.about["execution"] == path
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(resumed["gradients"], whole["gradients"])


@pytest.mark.parametrize(("step", "advice"), [(1, "not yet written"), (3, r"resume='.*\.npz'")])
def test_an_interrupted_history_names_its_checkpoint(step, advice, tmp_path):
    def lr(k):
        if k == step:
            raise KeyboardInterrupt
        return 0.1

    with pytest.raises(KeyboardInterrupt) as caught:
        requeue(tmp_path, algorithm=algorithms.DGD(lr))
    with pytest.raises(dectool.errors.ArgumentError, match=advice):
        dectool.solve(algorithms.DGD(0.1), create(), steps=4, resume=caught.value.history)
