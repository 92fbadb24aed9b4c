"""What editors complete, and the import from a checkout without symbolic links."""

import ast
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import dectool
from dectool import algorithms, problems

ROOT = Path(__file__).resolve().parents[2]
PROBLEM = problems.Quadratic.random(4, 2, seed=0)


def test_editors_and_dir_know_the_subpackages():
    tree = ast.parse(Path(dectool.__file__).read_text(encoding="utf-8"))
    imports = [node for node in ast.walk(tree) if getattr(node, "module", None) == "dectool"]
    declared = {alias.name for node in imports for alias in node.names}
    assert dectool._LAZY <= declared <= {*dir(dectool)}


def test_ipython_completes_the_columns_of_a_history():
    history = dectool.solve(algorithms.DGD(lr=0.05), PROBLEM, steps=2)
    assert history._ipython_key_completions_() == [*history.records]


def test_a_cost_that_all_runs_share_keeps_its_explanation():
    methods = {"first": algorithms.EXTRA(lr=0.05), "second": algorithms.EXTRA(lr=0.05)}
    html = dectool.compare(
        methods, PROBLEM, topologies=[dectool.topology.ring(4)], steps=400, processes=1
    )._repr_html_()
    assert "all runs: " in html
    assert "steps, bytes: until " in html


@pytest.mark.slow
def test_a_checkout_without_symbolic_links_imports(tmp_path):
    for name in ("dectool", "sim", "backends"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True)
    for name in ("sim", "backends"):
        (tmp_path / "dectool" / name).unlink()
        (tmp_path / "dectool" / name).write_text(f"../{name}")
    code = "import dectool; print(dectool.sim.__file__); print(dectool.backends.__file__)"
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True)
    folders = [Path(line).parent for line in output.splitlines()]
    assert folders == [tmp_path / "sim", tmp_path / "backends"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["run_script", "planning", "integrations.script.ScriptReport"])
def test_importing_dectool_suffices_to_use_a_name_of_training(name):
    code = f"import dectool; print(dectool.{name}.__name__)"
    printed = subprocess.check_output([sys.executable, "-c", code], text=True)
    assert printed.strip().endswith(name.rpartition(".")[2])
