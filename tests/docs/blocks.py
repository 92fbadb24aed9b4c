"""Run the Python blocks of a page, and compare what they print with what the page shows."""

from __future__ import annotations

import doctest
import re
from pathlib import Path
from types import ModuleType

import matplotlib as mpl
import pytest
from matplotlib import pyplot

from docs._ext import snippets as reader

mpl.use("Agg")


def choose_marks(blocks: list[reader.Snippet]) -> list[pytest.MarkDecorator]:
    """Return the marks of a page with these blocks; one that starts processes runs alone."""
    mpi = re.compile("""backend="mpi"|'--backend', 'mpi'""")
    uses_mpi = any(mpi.search(block.code) for block in blocks if not block.not_run)
    return [pytest.mark.processes] if uses_mpi else []


def check_blocks(page: Path, blocks: list[reader.Snippet]) -> None:
    """Run the blocks in the working directory, as one script, and assert that they print right."""
    module = ModuleType("__main__")
    try:
        with reader.script(module):
            outputs = {b: reader.run(b, page, module) for b in blocks if not b.not_run}
    finally:
        pyplot.close("all")
    for block, printed in outputs.items():
        if block.output is not None:
            same = doctest.OutputChecker().check_output(block.output, printed, doctest.ELLIPSIS)
            where = f"{page.name}, line {block.line}"
            assert same, f"{where} prints\n{printed}\nand the page shows\n{block.output}"
