"""The Python blocks of README.md and the manual run as copied, and print what the pages show."""

from __future__ import annotations

import doctest
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import matplotlib as mpl
import pytest
from matplotlib import pyplot

from docs._ext import snippets as reader
from docs._ext.refresh_pages import find_figures

mpl.use("Agg")

ROOT = Path(__file__).resolve().parent.parent.parent
PAGES = [
    ROOT / "README.md",
    *sorted(p for p in (ROOT / "docs").rglob("*.md") if "_build" not in p.parts),
]


SNIPPETS = {page: reader.snippets(page.read_text(encoding="utf-8")) for page in PAGES}


def marked(page: Path) -> Any:
    """Return a page as a parameter; one that starts processes runs alone."""
    mpi = re.compile("""backend="mpi"|'--backend', 'mpi'""")
    marks = [pytest.mark.manual] if find_figures(page) else []
    if any(mpi.search(s.code) for s in SNIPPETS[page] if not s.not_run):
        marks.append(pytest.mark.processes)
    if page.name in ("quickstart.md", "scripts.md"):  # test_readme.py runs the quick start in CI
        marks.append(pytest.mark.nightly)
    return pytest.param(page, id=page.relative_to(ROOT).as_posix(), marks=marks)


def collect_outputs(page: Path) -> dict[int, str]:
    """Return what each block prints, by its line."""
    module = ModuleType("__main__")
    try:
        with reader.script(module):
            return {s.line: reader.run(s, page, module) for s in SNIPPETS[page] if not s.not_run}
    finally:
        pyplot.close("all")


@pytest.mark.slow
@pytest.mark.parametrize("page", [marked(page) for page in PAGES if SNIPPETS[page]])
def test_blocks_print_what_the_page_shows(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    outputs = collect_outputs(page)
    for snippet in SNIPPETS[page]:
        if snippet.not_run:
            continue
        printed = outputs[snippet.line]
        if snippet.output is not None:
            same = doctest.OutputChecker().check_output(snippet.output, printed, doctest.ELLIPSIS)
            where = f"{page.name}, line {snippet.line}"
            assert same, f"{where} prints\n{printed}\nand the page shows\n{snippet.output}"


TRAINING = tuple(
    f"dectool.{name}"
    for name in (
        *("optim", "integrations", "planning", "compat", "_training", "sim.processes"),
        *("_experiments.training", "_experiments._compare_training"),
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
