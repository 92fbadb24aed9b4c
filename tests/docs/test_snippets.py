"""The Python blocks of README.md and the manual run as copied, and print what the pages show."""

from __future__ import annotations

import doctest
import importlib.util
import json
import os
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import matplotlib as mpl
import pytest
from matplotlib import pyplot

mpl.use("Agg")

ROOT = Path(__file__).resolve().parent.parent.parent
PAGES = [
    ROOT / "README.md",
    *sorted(p for p in (ROOT / "docs").rglob("*.md") if "_build" not in p.parts),
]


def load_reader() -> Any:
    """Import docs/_ext/snippets.py, which stands in no package."""
    spec = importlib.util.spec_from_file_location(
        "snippets", ROOT / "docs" / "_ext" / "snippets.py"
    )
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


reader = load_reader()
SNIPPETS = {page: reader.snippets(page.read_text(encoding="utf-8")) for page in PAGES}


def has_picture(page: Path) -> bool:
    """Return whether the manual's build runs the blocks of a page."""
    return "```{picture}" in page.read_text(encoding="utf-8")


def marked(page: Path) -> Any:
    """Return a page as a parameter; one that starts processes runs alone."""
    mpi = re.compile("""backend="mpi"|'--backend', 'mpi'""")
    marks = [pytest.mark.manual] if has_picture(page) else []
    if any(mpi.search(s.code) for s in SNIPPETS[page] if not s.not_run):
        marks.append(pytest.mark.processes)
    if page.name == "scripts.md":  # it runs scripts, as quickstart.md does
        marks.append(pytest.mark.nightly)
    return pytest.param(page, id=page.relative_to(ROOT).as_posix(), marks=marks)


def collect_outputs(page: Path) -> dict[int, str]:
    """Return what each block prints, by its line: from the manual's build, or by running it."""
    if (built := os.environ.get("DECTOOL_BUILT_MANUAL")) and has_picture(page):
        name = page.relative_to(ROOT / "docs").with_suffix(".json")
        saved = json.loads(Path(built, "html/.doctrees/outputs", name).read_text(encoding="utf-8"))
        return {int(line): printed for line, printed in saved.items()}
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
