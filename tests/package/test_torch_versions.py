"""The tested versions of PyTorch: what installs them, what states them, and errors beyond them."""

import re
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
import torch
from packaging.requirements import Requirement

from dectool._utils import _torch_versions
from dectool._utils._torch_versions import read_tested_range
from dectool.errors import ArgumentError
from dectool.integrations.script._state import Options
from dectool.integrations.script._user_lines import explain
from tests.integrations.launch import DECTOOL, ENV, call, written

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
TESTED = read_tested_range()
MAJOR, MINOR = TESTED.newest
NEWEST = f"{MAJOR}.{MINOR}.9+cpu"
UNTESTED = f"{MAJOR}.{MINOR + 1}.0"
COMMAND = f"pip install 'torch<{MAJOR}.{MINOR + 1}'"


def read_allowed(extra):
    requirements = map(Requirement, PROJECT["optional-dependencies"][extra])
    (allowed,) = (needed.specifier for needed in requirements if needed.name == "torch")
    return allowed


def test_only_the_extra_all_excludes_untested_versions():
    assert NEWEST in read_allowed("all")
    assert UNTESTED not in read_allowed("all")
    assert "99.0" in read_allowed("torch")
    assert str(read_allowed("torch")) == ">={}.{}".format(*TESTED.oldest)


def test_the_manual_gives_the_range():
    page = (ROOT / "docs/install.md").read_text(encoding="utf-8")
    assert re.findall(r"PyTorch (\d\S+ to \d+\.\d+)", page) == [str(TESTED)]


@pytest.mark.cuda_build
def test_the_cuda_environment_has_the_newest_tested_version():
    assert torch.__version__.startswith(f"{MAJOR}.{MINOR}.")


def test_the_range_is_unknown_without_an_installation(monkeypatch):
    def requires(name):
        raise metadata.PackageNotFoundError(name)

    monkeypatch.setattr(_torch_versions.metadata, "requires", requires)
    assert read_tested_range() is None


def fail_in_pytorch():
    torch.nn.Linear(2, 1)(torch.ones(3))


def fail_in_own_layer():
    class Layer(torch.nn.Module):
        def forward(self):
            raise RuntimeError

    Layer()()


def fail_to_read():
    torch.load("no such file")


def misuse_dectool():
    import dectool

    dectool.topology.ring(-1)


@pytest.mark.parametrize(
    ("version", "fail", "is_noted"),
    [
        (UNTESTED, fail_in_pytorch, True),
        (f"{MAJOR + 1}.0.0a0+git1234", fail_in_pytorch, True),
        (NEWEST, fail_in_pytorch, False),
        (f"{MAJOR}.9.1", fail_in_pytorch, False),  # later as a text, but not as a number
        (UNTESTED, fail_in_own_layer, False),
        (UNTESTED, fail_to_read, False),
        (UNTESTED, misuse_dectool, False),
    ],
)
def test_only_an_error_inside_a_newer_pytorch_names_the_fix(version, fail, is_noted, monkeypatch):
    monkeypatch.setattr(torch, "__version__", version)
    with pytest.raises((RuntimeError, OSError, ArgumentError)) as caught:
        fail()
    explain(caught.value, Options("train.py", (), False, None, False, None))
    notes = caught.value.__notes__
    assert (f"{TESTED}, and this is {version}" in notes[-1] and COMMAND in notes[-1]) == is_noted


FUTURE_TORCH = """
import importlib.machinery, sys

class Finder:
    def find_spec(name, path=None, target=None):
        if name == "torch":
            spec = importlib.machinery.PathFinder.find_spec(name)
            execute = spec.loader.exec_module

            def change(torch):
                execute(torch)
                torch.__version__ = type(torch.__version__)({version!r})
                {change}

            spec.loader.exec_module = change
            return spec

sys.meta_path.insert(0, Finder)
"""
"""A ``sitecustomize`` under which PyTorch is a later release that has changed something."""

RENAMED = "del torch._C._current_graph_task_id"
FAILING = "torch.distributed.distributed_c10d._new_process_group_helper = None"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "command"),
    [
        pytest.param(RENAMED, "run -n 1 --strategy awc", id="import"),
        pytest.param(FAILING, "run -n 1", id="call"),
        pytest.param(RENAMED, "run -n 1", id="patches"),
        pytest.param(RENAMED, "run -n 1 --backend mpi", id="mpi"),
        pytest.param(RENAMED, "run -n 2 --check", id="check"),
        pytest.param(RENAMED, "compare --network 1Gbps", id="study"),
    ],
)
def test_a_command_names_the_fix_once(change, command, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(FUTURE_TORCH.format(version=UNTESTED, change=change))
    monkeypatch.setitem(ENV, "PYTHONPATH", f"{tmp_path}:{ENV['PYTHONPATH']}")
    monkeypatch.chdir(tmp_path)
    script = written(tmp_path, "import torch\ntorch.distributed.init_process_group('gloo')")
    printed = call(*DECTOOL[:-1], *command.split(), script, succeeds=False, preload=False)
    assert printed.count(COMMAND) == 1, printed
