"""The integrations refuse a framework that lacks a method which they override."""

import importlib
import re
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from dectool.errors import MissingDependencyError
from dectool.integrations import _framework

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("package", "name"), [("transformers", "Trainer"), ("lightning", "DecentralizedStrategy")]
)
def test_every_override_is_checked(package, name):
    module = importlib.import_module(f"dectool.integrations.{package}")
    (base,) = (ours := getattr(module, name)).__bases__
    methods = {key for key, value in vars(ours).items() if callable(value)} - {"__init__"}
    assert {key for key in methods if hasattr(base, key)} == set(module._OVERRIDDEN)
    older = type(base.__name__, (), dict.fromkeys(module._OVERRIDDEN[1:]))
    with pytest.raises(MissingDependencyError, match=rf"{module._OVERRIDDEN[0]}, which {package} "):
        _framework.check_version(older, module._OVERRIDDEN, package)


@pytest.mark.parametrize(
    ("package", "oldest"), [("transformers", "4.57.0"), ("lightning", "2.4.0")]
)
def test_an_extra_keeps_versions_for_which_the_subclass_is_not_written(package, oldest):
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    requirements = map(Requirement, project["optional-dependencies"][package])
    (allowed,) = (needed.specifier for needed in requirements if needed.name == package)
    assert oldest in allowed
    assert "99.0" in allowed
    advice = f"{package}{_framework.SUPPORTED[package]}"
    assert metadata.version(package) in Requirement(advice).specifier
    with pytest.raises(MissingDependencyError, match=re.escape(f"pip install '{advice}'")):
        _framework.check_version(object, ["train"], package)
