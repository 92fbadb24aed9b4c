"""Pickles of earlier releases name private modules by their paths at that time."""

import importlib
import pickle

import pytest

import dectool
from dectool._moved_modules import CURRENT_PATHS


def test_each_earlier_path_gives_the_current_module():
    for earlier, current in CURRENT_PATHS.items():
        module = importlib.import_module(earlier)
        assert module is importlib.import_module(current)
        assert module.__spec__.name == current


def test_the_study_in_a_pickled_comparison_is_found():
    from dectool._training_studies._training import Study

    assert pickle.loads(b"cdectool._experiments.studies._training\nStudy\n.") is Study
    assert pickle.loads(b"cdectool._experiments.training._training\nStudy\n.") is Study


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
