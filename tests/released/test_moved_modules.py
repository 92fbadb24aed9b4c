"""Pickles of earlier releases name private modules by their paths at that time."""

import importlib
import pickle

import pytest

from dectool._utils._moved import CURRENT_PATHS


def test_each_earlier_path_gives_the_current_module():
    for earlier, current in CURRENT_PATHS.items():
        module = importlib.import_module(earlier)
        assert module is importlib.import_module(current)
        assert module.__spec__.name == current


def test_the_study_in_a_pickled_comparison_is_found():
    from dectool._experiments.training._training import Study

    assert pickle.loads(b"cdectool._experiments.studies._training\nStudy\n.") is Study


def test_other_paths_are_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("dectool._experiments.studies._absent")
