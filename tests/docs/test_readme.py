"""The study that README.md shows, on the script of the quick start."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.nightly
@pytest.mark.timeout(1200)
def test_the_study_makes_the_choices_that_the_readme_shows_and_advises_a_switch(tmp_path):
    quickstart = (ROOT / "docs/quickstart.md").read_text(encoding="utf-8")
    script = re.search(r"```python\n(.*?)```", quickstart, re.DOTALL)[1]
    (tmp_path / "train.py").write_text(script, encoding="utf-8")
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    command, shown = re.search(r"\$ (dectool compare .*?)\n(.*?)```", readme, re.DOTALL).groups()

    arguments = [sys.executable, "-m", *shlex.split(command)]
    printed = subprocess.check_output(arguments, cwd=tmp_path, text=True)

    # The choices rest on simulated times. Accuracies, and so the winner, depend on rounding.
    choices = re.findall(r"^[a-z]+  .*\)$", shown, re.MULTILINE)
    assert len(choices) == 7
    assert set(choices) <= set(printed.splitlines())
    assert "\nSwitch to " in printed
    assert "\nUse it: dectool run train.py -n 4 --backend mpi --strategy " in printed
