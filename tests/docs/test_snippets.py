"""The Python blocks of README.md and the manual run as copied, and print what the pages show."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from docs._ext import snippets as reader
from docs._ext.refresh_pages import find_figures
from tests.docs.blocks import check_blocks, choose_marks

ROOT = Path(__file__).resolve().parent.parent.parent
PAGES = [
    ROOT / "README.md",
    *sorted(p for p in (ROOT / "docs").rglob("*.md") if "_build" not in p.parts),
]


SNIPPETS = {page: reader.snippets(page.read_text(encoding="utf-8")) for page in PAGES}


def marked(page: Path) -> Any:
    """Return a page as a parameter."""
    marks = choose_marks(SNIPPETS[page])
    if find_figures(page):
        marks.append(pytest.mark.manual)
    return pytest.param(page, id=page.relative_to(ROOT).as_posix(), marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize("page", [marked(page) for page in PAGES if SNIPPETS[page]])
def test_blocks_print_what_the_page_shows(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    check_blocks(page, SNIPPETS[page])


TRAINING = tuple(
    f"dectool.{name}"
    for name in (
        "optim",
        "integrations",
        "planning",
        "compat",
        "_training",
        "_frontend._compare_training",
    )
)


@pytest.mark.slow
def test_the_research_examples_of_the_readme_load_no_training_module(tmp_path):
    research = (ROOT / "README.md").read_text(encoding="utf-8").partition("## For engineers")[0]
    blocks = [snippet.code for snippet in reader.snippets(research)]
    code = "\n".join([*blocks, "import sys", "print(*sys.modules)"])
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True)
    loaded = printed.splitlines()[-1].split()
    assert {"dectool.theory.proofs", "dectool.backends.mpi"} <= set(loaded)
    assert [name for name in loaded if name == "torch" or name.startswith(TRAINING)] == []


def list_installed(extras: list[str]) -> set[str]:
    """Return the packages that dectool's extras require, also through other extras."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    packages = set()
    for extra in extras:
        for requirement in project["optional-dependencies"][extra]:
            name, nested = re.match(r"([\w-]+)(?:\[(.+?)\])?", requirement).groups()
            packages |= list_installed(nested.split(",")) if name == "dectool" else {name}
    return packages


def test_an_install_line_above_each_block_of_the_readme_covers_its_imports():
    # A reader runs the first install line, and may then skip to any section.
    first, *sections = (ROOT / "README.md").read_text(encoding="utf-8").split("\n## ")
    install_line = re.compile(r'pip install "\.\[([\w,]+)\]"')
    for section in [first, *sections]:
        for block in reader.snippets(section):
            above = "\n".join([first, *section.splitlines()[: block.line]])
            extras = ",".join(install_line.findall(above)).split(",")
            imported = set(re.findall(r"^(?:import|from) (\w+)", block.code, re.MULTILINE))
            assert imported - sys.stdlib_module_names - {"dectool"} <= list_installed(extras)


def test_a_block_inherits_no_future_import():
    block = reader.Snippet("def f(x: int): ...\nprint(f.__annotations__['x'] is int)", line=1)
    assert reader.run(block, Path("page.md"), ModuleType("__main__")) == "True\n"


def test_blocks_with_numbers_are_found():
    shown = [s for page in PAGES for s in SNIPPETS[page] if s.output]
    assert len(shown) >= 15


def test_few_blocks_are_left_out():
    reasons = [s.not_run for page in PAGES for s in SNIPPETS[page] if s.not_run]
    assert len(reasons) <= 2, reasons


@pytest.mark.parametrize(
    "text",
    [
        "```output\n1\n```",
        "```python\nprint(1)\n```\nand\n```output\n1\n```",
        "<!-- not run: a reason -->\n\n```python\nx\n```\n\n```output\n1\n```",
        "<!-- not run: a reason -->\n\nText.",
    ],
)
def test_a_mark_without_its_block_is_refused(text):
    with pytest.raises(ValueError, match="Python block"):
        reader.snippets(text)
