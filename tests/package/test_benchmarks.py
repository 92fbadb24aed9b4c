"""The survey selects, checks and summarizes its rows, and the documents name existing scripts."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.survey import _natural_rows, _natural_steps
from benchmarks.survey.__main__ import Result, summarize_groups

ROOT = Path(__file__).parents[2]
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="the survey forks and calls glibc")


def create_member(ours, **fields):
    return Result("a case", None, True, "a group", 3.0, ours, 2.0, **fields)


def run_survey(*words):
    command = [sys.executable, "-m", "benchmarks.survey", *words]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_a_group_has_the_median_and_the_worst_of_its_ratios():
    outsider = Result("another case", None, True, ours=900.0, rival=1.0)
    middle, worst = summarize_groups([*map(create_member, (2.0, 40.0, 8.0)), outsider])
    assert (middle.ours, middle.ok) == (4.0, False)
    assert worst.ours == 20.0


@pytest.mark.parametrize(
    "unmeasured", [create_member(float("nan")), create_member(2.0, is_stopped=True)]
)
def test_a_group_with_a_failed_or_stopped_row_has_no_median(unmeasured):
    (row,) = summarize_groups([create_member(2.0), unmeasured])
    assert (row.case, row.ok) == ("a group: incomplete", False)


def test_every_natural_step_is_in_the_survey():
    assert sorted(_natural_rows.NAMES) == sorted(_natural_steps.STEPS)


def test_the_documents_name_only_scripts_that_exist():
    pages = [ROOT / "README.md", ROOT / "benchmarks" / "README.md", *(ROOT / "docs").glob("*.md")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    modules = set(re.findall(r"-m (benchmarks(?:\.[a-z_]+)+)", text))
    assert "benchmarks.survey" in modules
    for module in modules:
        path = ROOT.joinpath(*module.split("."))
        assert path.with_suffix(".py").is_file() or (path / "__main__.py").is_file(), module


@needs_linux
@pytest.mark.slow
@pytest.mark.cvxpy
def test_words_select_rows_and_a_part_of_a_group_has_no_median(tmp_path):
    file = tmp_path / "rows.json"
    done = run_survey("mix (50 ", "D-SOBA (20 ", f"--json={file}")
    assert done.returncode == 0, done.stderr
    rows = json.loads(file.read_text(encoding="utf-8"))
    assert [row["case"].split(" (")[0] for row in rows] == ["operation: mix", "published: D-SOBA"]
    assert all(row["ratio"] is not None for row in rows)


@needs_linux
@pytest.mark.slow
@pytest.mark.cvxpy
def test_a_word_that_selects_nothing_is_an_error():
    done = run_survey("ridge", "rigde")
    assert done.returncode == 1
    assert "no row has 'rigde' in its name" in done.stderr
