"""A study keeps large final iterates in its directory, and reads them on access."""

import dataclasses
import json
import pickle
import shutil

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems
from dectool.comparison._run import StoredIterates, peek_x, to_json
from dectool.errors import DataError


def experiment(method, seed, lr, n):
    problem = problems.Averaging(np.random.default_rng(seed).normal(size=(n, 20_000)))
    return dectool.solve(method(lr), problem, steps=2)


def study(directory):
    methods = {algorithms.ATC: {"lr": [0.1, 0.5]}}
    return dectool.study(experiment, methods, across={"n": [2]}, processes=1, directory=directory)


@pytest.mark.slow
def test_tables_and_plots_do_not_read_the_iterates(tmp_path, monkeypatch):
    pyplot = pytest.importorskip("matplotlib.pyplot")
    monkeypatch.setattr(StoredIterates, "load", lambda self: pytest.fail("x is read"))
    for found in (study(tmp_path), study(tmp_path)):
        assert all(type(peek_x(run)) is StoredIterates for run in found)
        str(found), str(found.table("gap")), found.best("gap"), found.plot()
    pyplot.close("all")


def test_copies_of_a_run_need_no_directory(tmp_path):
    found = study(tmp_path / "study")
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
