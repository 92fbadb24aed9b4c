"""A stored run holds only while the paths that its code has tested are as they were."""

import functools
import glob
import os
import pickle
import shutil
from contextlib import suppress
from os.path import exists
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems

PROBLEM = problems.Averaging(np.zeros((2, 1)))


@pytest.fixture(autouse=True)
def _work_in(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def experiment(method, seed, read):
    return dectool.solve(algorithms.DGD(0.1), PROBLEM, x0=np.full(1, float(read())), steps=0)


def study(read):
    """Return the value that each of two runs has read, and what changes if they run again."""
    call = functools.partial(experiment, read=read)
    runs = dectool.study(call, {"dgd": {}}, seeds=2, directory="study", processes=1)
    stamps = [path.stat().st_mtime_ns for path in sorted(Path("study/runs").glob("*/result.json"))]
    return [run.x.flat[0] for run in runs], stamps


def try_stat():
    try:
        return bool(os.stat("flag [1]"))
    except FileNotFoundError:
        return False


def load_flag():
    return np.loadtxt("flag [1]")


def try_load():
    try:
        return load_flag()
    except OSError:
        return 0


def try_size():
    try:
        return os.path.getsize("flag [1]")
    except OSError:
        return 0


def try_open():
    with suppress(FileNotFoundError):
        return Path("flag [1]").read_text()
    return 0


def write_flag(path):
    path.write_text("1")


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("test", "create"),
    [
        (lambda: os.path.exists("flag [1]"), Path.touch),
        (lambda: exists("flag [1]"), Path.touch),
        (lambda: os.path.isdir("flag [1]"), Path.mkdir),
        (lambda: Path("flag [1]").is_file(), Path.touch),
        (lambda: os.access("flag [1]", os.R_OK), Path.touch),
        (try_stat, Path.touch),
        (try_load, write_flag),
        (try_size, write_flag),
        (try_open, write_flag),
        (lambda: len(glob.glob("flag*")), Path.touch),
    ],
)
def test_a_path_that_appears_or_goes_outdates_the_runs(test, create):
    path = Path("flag [1]")
    for value, change in (0, create), (1, lambda path: path.rename("gone")), (0, str):
        first = study(test)
        assert first[0] == [value] * 2
        assert study(test) == first
        change(path)


def create_folder():
    if not os.path.exists("made"):
        os.makedirs("made")
    return 1


def create_file():
    if not Path("made").exists():
        Path("made").write_text("1")
    return 1


def create_unseen():
    if not os.path.lexists("made"):
        os.symlink(".", "made")
    return 1


def confirm_folder():
    Path("made").mkdir(exist_ok=True)
    return os.path.isdir("made")


@pytest.mark.slow
@pytest.mark.parametrize("create", [create_folder, create_file, create_unseen, confirm_folder])
def test_a_path_that_the_study_creates_does_not_count(create):
    first = study(create)
    assert study(create) == first
    Path("made").rename("gone")
    assert study(create) == first


@pytest.mark.slow
def test_data_that_only_a_library_has_tested_may_be_deleted():
    Path("data.txt").write_text("3")

    def read():
        return np.loadtxt("data.txt")

    first = study(read)
    os.remove("data.txt")
    assert study(read) == first


@pytest.mark.slow
def test_data_that_a_run_has_found_and_needs_may_be_deleted():
    Path("data.txt").write_text("3")

    def read():
        try:
            return np.loadtxt(glob.glob("*.txt")[0])
        except OSError as error:
            raise RuntimeError("download the data") from error

    first = study(read)
    os.remove("data.txt")
    assert study(read) == first


@pytest.mark.slow
def test_a_cache_that_the_study_tries_to_read_and_creates_does_not_count():
    def read():
        try:
            return np.loadtxt("cache.txt")
        except OSError:
            np.savetxt("cache.txt", [3])
            return 3

    first = study(read)
    assert study(read) == first


@pytest.mark.slow
def test_cached_shards_follow_a_tested_path():
    problem = problems.from_functions(
        lambda x, a: np.mean((x - a) ** 2),
        lambda rank: np.full((1, 1), float(os.path.exists("flag"))),
        n=2,
        shape=1,
        grad=lambda x, a: 2 * (x - a).mean(axis=0),
    )

    def compare():
        options = {"steps": 1, "directory": "study", "processes": 1}
        (run,) = dectool.compare([algorithms.DGD(0.5)], problem, **options)
        return run.records["objective"][0]

    assert compare() == 0
    Path("flag").touch()
    assert compare() == 1


def test_the_wrapped_functions_serve_as_the_originals():
    study(try_stat)
    assert pickle.loads(pickle.dumps(os.stat)) is os.stat
    assert type("Accessor", (), {"stat": os.stat})().stat(path=".") == os.stat(".")
    os.symlink("nowhere", "link")
    shutil.copy2("link", "copy", follow_symlinks=False)
