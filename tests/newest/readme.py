"""What a new user does first. ``make newest`` runs these tests on an installed wheel."""

import doctest
import importlib.util
import sys
from pathlib import Path
from types import ModuleType

import dectool
from docs._ext import snippets

README = Path(__file__).parent.parent.parent / "README.md"


def test_the_wheel_is_installed_with_its_kernels_and_without_a_framework():
    assert Path(dectool.__file__).resolve().is_relative_to(Path(sys.prefix).resolve())
    importlib.import_module("dectool._kernels._native")
    assert importlib.util.find_spec("torch") is None


def test_the_research_blocks_print_what_the_readme_shows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    blocks = snippets.snippets(README.read_text("utf-8").partition("## For engineers")[0])
    assert blocks
    module = ModuleType("__main__")
    with snippets.script(module):
        for block in blocks:
            printed = snippets.run(block, README, module)
            shown = block.output or "..."
            same = doctest.OutputChecker().check_output(shown, printed, doctest.ELLIPSIS)
            assert same, f"line {block.line} prints\n{printed}\nand the README shows\n{shown}"
