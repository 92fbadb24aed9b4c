"""The quick start and the README's half for engineers, on the PyTorch that a new user gets."""

from __future__ import annotations

import doctest
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.cuda_build]

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
QUICK_START = (ROOT / "docs/quickstart.md").read_text(encoding="utf-8")
PYTHON = re.compile(r"```python\n(.*?)```", re.DOTALL)


def find_commands(page, name):
    """Return a page's uses of a command of dectool, each with the output that it shows."""
    return re.findall(rf"\$ (dectool {name} .*?)\n(.*?)```", page, re.DOTALL)


@pytest.fixture
def run(tmp_path):
    """Runs a command beside the script of the quick start, and returns its output."""
    (tmp_path / "train.py").write_text(PYTHON.search(QUICK_START)[1], encoding="utf-8")

    def run(command):
        arguments = [sys.executable, "-m", *shlex.split(command)]
        done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert "leaked" not in done.stderr  # Triton's report of objects that outlive Python
        return done.stdout

    return run


@pytest.mark.parametrize("index", [0, 1], ids=["simulated", "mpi"])
def test_the_quick_start_prints_what_it_shows(run, index):
    command, shown = find_commands(QUICK_START, "run")[index]
    printed = run(command)
    assert doctest.OutputChecker().check_output(shown, printed, doctest.ELLIPSIS), printed


@pytest.mark.timeout(1200)
def test_the_study_makes_the_choices_that_the_readme_shows_and_advises_a_switch(run):
    [(command, shown)] = find_commands(README, "compare")
    assert [command] == [command for command, _ in find_commands(QUICK_START, "compare")]

    printed = run(command)

    # The choices rest on simulated times. Accuracies, and so the winner, depend on rounding.
    choices = re.findall(r"^[a-z]+  .*\)$", shown, re.MULTILINE)
    assert len(choices) == 5
    assert set(choices) <= set(printed.splitlines())
    assert "\nSwitch to " in printed
    assert "\nUse it: dectool run train.py -n 4 --backend mpi --strategy " in printed
