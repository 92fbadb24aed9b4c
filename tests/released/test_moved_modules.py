"""Pickles of earlier releases name private modules by their paths at that time."""

import importlib
import pickle
from pathlib import Path

import pytest

import dectool
from dectool._moved_modules import MOVED_PATHS, find_current_path


def test_each_earlier_path_gives_the_current_module():
    for earlier in MOVED_PATHS:
        current = find_current_path(earlier)
        module = importlib.import_module(earlier)
        assert module is importlib.import_module(current)
        assert module.__spec__.name == current


def test_the_study_in_a_pickled_comparison_is_found():
    from dectool._training.studies._study import Study

    assert pickle.loads(b"cdectool._experiments.studies._training\nStudy\n.") is Study
    assert pickle.loads(b"cdectool._experiments.training._training\nStudy\n.") is Study


def test_a_training_comparison_that_version_0_11_has_pickled_gives_its_verdict():
    """It has two seeds of ``AllReduce()`` and ``LocalSGD(2)``, for six steps of a linear model."""
    pytest.importorskip("torch")
    stored = Path(__file__).with_name("training_comparison_0_11.pickle").read_bytes()
    assert b"dectool._experiments.training._training" in stored
    comparison = pickle.loads(stored)
    assert len(comparison.runs) == 4
    ranking = str(comparison.ranking())
    assert ranking.startswith("Do not switch from AllReduce: LocalSGD takes 0.953 times as long.")


def test_a_module_of_a_moved_package_is_loaded_once():
    from dectool._solve.records._report import Report

    earlier = b"cdectool._experiments.solving.records._report\nReport\n."
    assert pickle.loads(earlier) is Report
    assert pickle.loads(b"cdectool._experiments.solving._solve\nsolve\n.") is dectool.solve


def test_a_result_of_the_first_releases_is_found_and_run_stays_a_function():
    assert pickle.loads(b"cdectool.run\nResult\n.") is dectool.Result
    assert pickle.loads(b"cdectool.cluster\nCluster\n.") is dectool.Cluster
    assert dectool.run.__name__ == "run"


def test_other_paths_are_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("dectool._experiments.studies._absent")
