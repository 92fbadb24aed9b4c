"""Shards and stored runs follow the files that a user's code reads or searches for."""

import functools
import glob
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import cloudpickle
import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._user_code import _files
from tests.solve.test_run_identity import compare, create, gradient, requeue, shard, study


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkdir("data")
    np.save("data/a.npy", 0.5)


def read():
    return float(np.load("data/a.npy"))


def scaled(factor):
    return create(lambda rank: factor() * shard(rank))


def assert_scale(problem, factor):
    assert problem.objective(np.ones(2)) == scaled(lambda: factor).objective(np.ones(2))


def test_a_file_that_one_rank_reads_for_all_reloads_every_shard(tmp_path):
    cached = functools.cache(read)
    problem = scaled(cached)
    compare(problem, tmp_path)
    np.save("data/a.npy", 2.0)
    cached.cache_clear()
    assert_scale(problem, 2.0)


def test_a_stored_study_says_once_that_a_cache_hides_a_file(tmp_path):
    cached = functools.cache(read)
    cached()
    with pytest.warns(RuntimeWarning, match="the cache of read hides") as caught:
        compare(scaled(cached), tmp_path)
    assert len(caught) == 1


def read_in_child():
    code = "import sys; print(open(sys.argv[1]).read())"
    return float(subprocess.check_output([sys.executable, "-S", "-c", code, "data/scale.txt"]))


def experiment_with_child(method, seed):
    Path("log.txt").write_text(str(seed))
    return dectool.solve(algorithms.DGD(0.1), scaled(read_in_child), steps=1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*subprocess opens files outside Python")
def test_a_named_file_counts_if_code_reads_outside_python(tmp_path):
    for value in (1.0, 2.0):
        Path("data/scale.txt").write_text(str(value))
        expected = dectool.solve(algorithms.DGD(0.1), scaled(read_in_child), steps=1).x
        (run,) = study(experiment_with_child, tmp_path).runs
        np.testing.assert_array_equal(run.x, expected)
        assert "log.txt" not in (tmp_path / run.directory / "result.json").read_text()
    stored = compare(scaled(read_in_child), tmp_path / "compared")
    assert compare(scaled(read_in_child), tmp_path / "compared") == stored
    Path("data/scale.txt").write_text("3.0")
    assert compare(scaled(read_in_child), tmp_path / "compared").isdisjoint(stored)


def open_optional():
    try:
        return [read(), np.load("data/b.npy")]
    except FileNotFoundError:
        return [read()]


SEARCHES = {
    "glob": lambda: glob.glob("d*/*.npy"),
    "Path.glob": lambda: Path("data").absolute().glob("*.npy"),
    "rglob": lambda: Path().rglob("?.npy"),
    "listdir": lambda: os.listdir("data"),
    "walk": lambda: next(os.walk("data"))[2],
    "failed open": open_optional,
}


@pytest.mark.parametrize("kind", SEARCHES)
def test_a_new_file_is_an_edit_only_if_the_loader_would_find_it(kind, tmp_path):
    search = SEARCHES[kind]
    problem = scaled(lambda: len([*search()]))
    stored = compare(problem, tmp_path)
    Path("figure.pdf" if kind in ("listdir", "walk") else "data/figure.pdf").touch()
    assert compare(problem, tmp_path) == stored
    np.save("data/b.npy", 1.0)
    assert compare(problem, tmp_path).isdisjoint(stored)
    assert_scale(problem, 2)


@pytest.mark.parametrize("name", ["data/a b.db", "file:data/a%20b.db?mode=ro"])
@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_a_database_is_an_input_by_its_path_or_uri_with_its_log(name, journal, tmp_path):
    def query():
        with closing(sqlite3.connect(name, uri=True)) as database:
            return database.execute("select x from scale").fetchone()[0]

    with closing(sqlite3.connect("data/a b.db")) as database:
        database.execute(f"pragma journal_mode={journal}")
        database.executescript("create table scale (x); insert into scale values (1);")
        problem = scaled(query)
        stored = compare(problem, tmp_path)
        assert compare(problem, tmp_path) == stored
        database.executescript("update scale set x = 2;")
        assert compare(problem, tmp_path).isdisjoint(stored)
        assert_scale(problem, 2)


def test_a_folder_with_too_many_names_is_not_checked(tmp_path, monkeypatch):
    monkeypatch.setattr(_files, "MOST_NAMES", 0)
    with pytest.warns(RuntimeWarning, match="cannot check all data files"):
        compare(scaled(lambda: len(os.listdir("data"))), tmp_path)


def test_a_checkpoint_in_a_listed_folder_is_no_edit(tmp_path):
    for _ in range(2):
        requeue(tmp_path, problem=scaled(lambda: os.listdir().count("data")))


def test_a_relative_name_follows_the_working_directory():
    problem = scaled(read)
    assert_scale(problem, 0.5)
    os.chdir("data")
    assert_scale(problem, 0.5)  # the name finds nothing here
    os.mkdir("data")
    np.save("data/a.npy", 2.0)
    assert_scale(problem, 2.0)


def mix(k):
    return topology.Topology(read() * np.eye(3) + (1 - read()) / 3)


@pytest.mark.parametrize("part", ["gradient", "metric", "schedule", "schedule of a worker"])
def test_the_files_of_any_part_are_inputs_of_each_stored_run(part, tmp_path):
    problem = problems.Averaging(np.eye(3)).with_noise(1.0)  # its seeds make a joint run
    options = {"optimum": False, "seeds": range(4)}
    if part == "gradient":
        problem = create(grad=lambda x, A: gradient(x, A) + 1e-12 * read())
    if part == "metric":
        options["metrics"] = {"own": lambda X: read()}
    if "schedule" in part:
        schedule = topology.Schedule(mix, size=3, period=2, name="read")
        schedule.contraction()
        if "worker" in part:
            schedule = cloudpickle.loads(cloudpickle.dumps(schedule))
        options["topologies"] = [schedule]
    stored = compare(problem, tmp_path, **options)
    assert compare(problem, tmp_path, **options) == stored
    np.save("data/a.npy", 0.25)
    assert compare(problem, tmp_path, **options).isdisjoint(stored)


def test_a_checkpoint_is_no_input(tmp_path):
    requeue(tmp_path)
    study(lambda method, seed: requeue(tmp_path), tmp_path)
    (result,) = tmp_path.glob("runs/*/result.json")
    assert "inputs" not in result.read_text()


def test_a_run_that_is_not_stored_is_not_watched():
    options = {"metrics": {"watches": lambda X: len(_files._watching)}, "steps": 1, "processes": 1}
    runs = dectool.compare(
        [algorithms.DGD(0.1)], create(), topologies=[topology.ring(3)], **options
    ).runs
    assert not runs[0].records["watches"].any()
