"""Every export has a page in the manual, and a row in the table of its module."""

from __future__ import annotations

import ast
import importlib.util
import inspect
import math
import re
import sys
from pathlib import Path

import pytest

import dectool
from dectool import algorithms, compression, optim, problems, theory, topology

SOURCE = Path(__file__).resolve().parent.parent.parent / "docs" / "_ext" / "reference.py"


@pytest.fixture(scope="module")
def reference():
    spec = importlib.util.spec_from_file_location("reference", SOURCE)
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    yield module
    del sys.modules[spec.name]


@pytest.fixture(scope="module")
def files(reference):
    return reference.files()


def row(files, module, name):
    """Return the cells of the only row that a class or function has in the tables of its module."""
    lines = files[f"{module}.txt"].splitlines()
    (found,) = [line for line in lines if re.match(rf"\s*\| :(class|func):`{name}` ", line)]
    return [cell.strip() for cell in found.strip()[1:-1].split(" | ")]


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "module",
    [
        dectool,
        algorithms,
        compression,
        optim,
        problems,
        problems.partition,
        dectool.planning,
        dectool.sim,
        theory,
        theory.claims,
        topology,
    ],
    ids=lambda module: module.__name__,
)
def test_every_export_has_a_page_and_a_row(files, module):
    values = {name: getattr(module, name) for name in module.__all__}
    names = [
        name
        for name, value in values.items()
        if (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__ != "builtins"
    ]
    assert names
    for name in names:
        (entry,) = re.findall(
            rf"^   .+ <generated/({re.escape(module.__name__)}\.{name}(?:-\d)?)>$",
            files[f"{module.__name__}.txt"],
            re.MULTILINE,
        )
        page = files[f"{entry}.rst"]
        assert f"\n{name}\n{'=' * len(name)}\n" in f"\n{page}"
        assert re.search(rf"^\.\. auto(class|function):: {name}$", page, re.MULTILINE)
        row(files, module.__name__, name)


@pytest.mark.slow
def test_no_two_pages_differ_by_upper_case_alone(files):
    assert len({name.lower() for name in files}) == len(files)


def test_rows_of_algorithms_say_what_the_theory_asks(files):
    rows = {name: row(files, "dectool.algorithms", name)[2:] for name in algorithms.ALGORITHMS}
    assert rows["EXTRA"] == ["optimum", "symmetric, fixed, λ > -1", ""]
    assert rows["DGD"] == ["near the optimum", "doubly stochastic", ""]
    assert rows["CHOCOGossip"] == ["average", "symmetric, fixed", "compressed"]
    assert rows["RelaySGD"][1] == "tree, fixed"
    assert "asynchronous" in rows["ADPSGD"][2]
    assert rows["GTSAGA"][2] == rows["GTSARAH"][2] == ""
    assert rows["DecentralizedADMM"][2] == rows["SSDA"][2] == "solves local problems"


def test_rows_of_graphs_are_measured(files):
    ring = ((1 + 2 * math.cos(2 * math.pi / 16)) / 3) ** 2  # weights of 1/3
    expected = {
        "ring": ["``ring``", "16", "2", f"{1 - ring:.3f}"],
        "complete": ["``complete``", "16", "15", "all"],
        "one_peer_exponential": ["``one_peer_exponential``", "16", "1", "all, in 4 rounds"],
    }
    assert {name: row(files, "dectool.topology", name)[2:] for name in expected} == expected


def test_rows_of_compressors_are_measured(files):
    rows = {k.__name__: k for k in compression.COMPRESSORS.values()}
    rows = {name: row(files, "dectool.compression", name) for name in rows}
    assert rows["TopK"][1:2] + rows["TopK"][3:] == ["``topk:0.01``", "60", "δ = 0.01"]
    assert rows["Natural"][3:] == ["1,125", "ω = 0.125"]
    for _, text, *_ in rows.values():
        assert compression.get(text.strip("`")).name == text.strip("`")


def test_the_page_of_an_algorithm_shows_its_code(files):
    page = files["dectool.algorithms.DGD.rst"]
    assert "return State(x=Wx.wait() - self.lr * g)" in page
    assert "Decentralized gradient descent" not in page  # the docstring, which autodoc shows


def test_writing_again_changes_only_what_differs(reference, files, monkeypatch, tmp_path):
    monkeypatch.setattr(reference, "files", lambda: files)
    reference.write(tmp_path)
    kept, changed = tmp_path / "dectool.solve.rst", tmp_path / "dectool.run.rst"
    before = kept.stat().st_mtime_ns
    changed.write_text("old")
    (tmp_path / "dectool.gone.rst").write_text("a name that is exported no more")
    reference.write(tmp_path)
    assert kept.stat().st_mtime_ns == before
    assert changed.read_text(encoding="utf-8") == files["dectool.run.rst"]
    assert {file.name for file in tmp_path.iterdir()} == set(files)


def test_the_page_that_compares_strategies_has_all():
    text = (SOURCE.parent.parent / "strategies.md").read_text(encoding="utf-8")
    compared = set(re.findall(r"^\| `optim\.(\w+)`", text, re.MULTILINE))
    known = {
        name
        for name, value in vars(optim).items()
        if inspect.isclass(value) and issubclass(value, optim.Strategy)
    }
    assert known - compared == {"Strategy", "Periodic"}


def test_limits_of_internal_packages_are_shown_without_their_layout(files):
    page = (SOURCE.parent.parent / "api/devices.md").read_text(encoding="utf-8")
    text = "".join(files[name] for name in re.findall("include:: generated/(.+)", page))
    assert "``np.errstate`` has no effect" in text
    assert "CUDA graph have no timeout" in text
    assert "_mirrors" not in text


def list_public_names(file):
    """Return the names in a module's ``__all__``, or else its public classes and functions."""
    body = ast.parse(file.read_text(encoding="utf-8")).body
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and ast.unparse(node).startswith("__all__"):
            return [one.value for one in ast.walk(node.value) if isinstance(one, ast.Constant)]
    defined = [node.name for node in body if isinstance(node, ast.ClassDef | ast.FunctionDef)]
    return [name for name in defined if not name.startswith("_")]


def test_every_public_name_is_documented(reference):
    root = SOURCE.parents[2]
    pages = "\n".join(page.read_text(encoding="utf-8") for page in root.glob("docs/api/*.md"))
    modules = {*reference.MODULES, *re.findall(r"automodule:: (\S+)", pages)}
    modules = {name for name in modules if "compat" not in name}
    shown = {name for module in modules for name in importlib.import_module(module).__all__}
    shown |= set(re.findall(r"(?:auto\w+|py:data):: \S+\.(\w+)$", pages, re.MULTILINE))
    missing = []
    for folder in ("dectool", "backends", "sim"):
        for file in (root / folder).rglob("*.py"):
            path = file.relative_to(root).as_posix()
            if not re.search(r"/(_(?!_init__)|cli/|compat/)", path):
                missing += [f"{path}: {n}" for n in list_public_names(file) if n not in shown]
    assert missing == []
