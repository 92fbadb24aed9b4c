"""A study holds its final iterates in memory, or reads them on access if they do not fit."""

import dataclasses
import json
import pickle
import shutil

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems
from dectool._studies import _storage
from dectool.comparison._run import StoredIterates, peek_x, to_json
from dectool.errors import AdviceWarning, DataError


def experiment(method, seed, lr, n):
    problem = problems.Averaging(np.random.default_rng(seed).normal(size=(n, 20_000)))
    return dectool.solve(method(lr), problem, steps=2)


def study(directory, processes=1):
    methods = {algorithms.ATC: {"lr": [0.1, 0.5]}}
    return dectool.study(
        experiment, methods, across={"n": [2]}, processes=processes, directory=directory
    )


def study_beyond_memory(directory, limit="available_bytes"):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_storage, limit, lambda: 2_000_000)  # enough for one of the two runs
        with pytest.warns(AdviceWarning, match="each access to Run.x reads a new copy") as caught:
            found = study(directory)
    assert [warning.filename for warning in caught] == [__file__]
    return found


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_iterates_that_fit_keep_edits_and_need_no_directory(tmp_path, processes):
    first = study(tmp_path / "study", processes)
    first.runs[0].x[0] = 7
    second = study(tmp_path / "study", processes)
    shutil.rmtree(tmp_path / "study")
    assert (second.runs[0].x == experiment(algorithms.ATC, 0, 0.1, 2).x).all()
    second.runs[0].x[0] = 7
    for found in (first, second):
        assert (dectool.Comparison.load(found.save(tmp_path / "all.json")).runs[0].x[0] == 7).all()


@pytest.mark.parametrize("limit", ["available_bytes", "memory_limit"])
def test_beyond_memory_each_access_gives_a_writable_copy(tmp_path, limit):
    run = study_beyond_memory(tmp_path, limit).runs[0]
    x = run.x
    x += 1
    assert (x == run.x + 1).all()


def test_a_damaged_file_fails_only_the_access_to_it(tmp_path):
    (file,) = (tmp_path / study(tmp_path).runs[0].directory).glob("*.npy")
    file.write_bytes(file.read_bytes()[:1000])
    damaged, intact = study(tmp_path).runs
    assert intact.x is intact.x
    with pytest.raises(DataError, match="delete the file"):
        _ = damaged.x


@pytest.mark.slow
def test_tables_and_plots_do_not_read_the_iterates(tmp_path, monkeypatch):
    pyplot = pytest.importorskip("matplotlib.pyplot")
    monkeypatch.setattr(StoredIterates, "load", lambda self: pytest.fail("x is read"))
    for found in (study_beyond_memory(tmp_path), study_beyond_memory(tmp_path)):
        assert all(type(peek_x(run)) is StoredIterates for run in found)
        str(found), str(found.table("gap")), found.best("gap"), found.plot()
    pyplot.close("all")


def test_copies_of_a_run_need_no_directory(tmp_path):
    found = study_beyond_memory(tmp_path / "study")
    run = found.runs[0]
    copies = [pickle.loads(pickle.dumps(run)), dataclasses.replace(run, seed=1)]
    copies.append(dectool.Comparison.load(found.save(tmp_path / "all.json")).runs[0])
    expected = experiment(algorithms.ATC, 0, 0.1, 2).x
    assert (run.x == expected).all()
    shutil.rmtree(tmp_path / "study")
    assert all((copy.x == expected).all() for copy in copies)
    with pytest.raises(DataError, match="call the study again"):
        _ = run.x


def test_format_1_is_read_and_a_run_without_its_file_is_repeated(tmp_path):
    first, second = study(tmp_path).runs
    x, file = first.x, tmp_path / first.directory / "result.json"
    content = json.loads(file.read_text())
    content["outcome"] |= to_json({"x": x + 1})
    file.write_text(json.dumps(content | {"format": 1}))
    expected = second.x
    for path in tmp_path.rglob("*.npy"):
        path.unlink()
    first, second = study(tmp_path).runs
    assert (first.x == x + 1).all()
    assert (second.x == expected).all()
