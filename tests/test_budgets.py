"""The budgets of the test tiers, from the committed durations; no test here reads a clock."""

import re

import pytest

from tests import durations

NOT_IN_CI = re.compile(r"^[^#\n]*\bmark\.(nightly|large|slurm)\b", re.MULTILINE)


def test_each_tier_is_within_its_budget():
    overruns = durations.list_overruns(durations.read_durations())
    assert not overruns, "make tests cheaper, or sample them; see CONTRIBUTING.md"


def test_every_test_file_has_a_recorded_duration():
    expected = {
        path.relative_to(durations.ROOT).as_posix()
        for path in durations.ROOT.glob("tests/**/test_*.py")
        if path.parent.name != "gpu" and not NOT_IN_CI.search(path.read_text(encoding="utf-8"))
    }
    recorded = {file for _, file in durations.read_durations()}
    assert not expected - recorded, "run make durations, or add an estimate; see CONTRIBUTING.md"


def test_an_overrun_names_its_tier():
    recorded = {("fast", "a.py"): 6.0, ("fast", "b.py"): 5.0, ("slow", "a.py"): 10.0}
    budgets = dict.fromkeys(durations.BUDGETS, 10)
    assert durations.list_overruns(recorded, budgets) == [
        "the fast tier takes 11 s, and its budget is 10 s"
    ]


@pytest.mark.parametrize("slowdown", [0.5, 4.0])
def test_the_speed_of_the_recording_machine_cancels(slowdown):
    recorded = {("slow", f"{k}.py"): 1.0 + k for k in range(12)}
    true = recorded | {("slow", "3.py"): 50.0, ("fast", "new.py"): 2.0}
    measured = {key: slowdown * seconds for key, seconds in true.items()}
    measured["slow", "9.py"] *= 1.1  # noise
    assert durations.merge_durations(measured, recorded) == true


def test_a_report_is_summed_by_tier_and_file(tmp_path):
    def case(tier, seconds, weight=1):
        values = {"file": "a.py", "tier": tier, "weight": weight}
        tags = "".join(f'<property name="{name}" value="{x}"/>' for name, x in values.items())
        return f'<testcase time="{seconds}"><properties>{tags}</properties></testcase>'

    cases = case("fast", 1) + case("slow", 2) + case("slow", 4) + '<testcase time="8"/>'
    cases += case("slow-rotating", 32, weight=0.5)
    reports = [tmp_path / "parallel.xml", tmp_path / "cuda.xml"]
    for report in reports:
        report.write_text(f"<testsuite>{cases}</testsuite>")
    expected = {("fast", "a.py"): 1.0, ("slow", "a.py"): 6.0, ("cuda", "a.py"): 7.0}
    expected |= {("slow-rotating", "a.py"): 16.0, ("cuda-rotating", "a.py"): 16.0}
    assert durations.read_reports(reports) == expected
    assert durations.sum_by_tier(expected) == {"fast": 1, "slow": 22, "timed": 0, "cuda": 23}
    durations.write_durations(expected, tmp_path / "durations.txt")
    assert durations.read_durations(tmp_path / "durations.txt") == expected


def test_a_tier_that_a_file_has_left_is_dropped(tmp_path):
    moved, other = "tests/test_budgets.py", "tests/test_run.py"
    values = {"file": moved, "tier": "slow", "tiers": "slow timed"}
    tags = "".join(f'<property name="{name}" value="{x}"/>' for name, x in values.items())
    (report := tmp_path / "slow.xml").write_text(f'<testcase time="1">{tags}</testcase>')
    kept = [("slow", moved), ("timed", moved), ("cuda", moved), ("fast", other)]
    recorded = dict.fromkeys([*kept, ("fast", moved), ("fast", "tests/deleted.py")], 1.0)
    assert list(durations.drop_obsolete(recorded, [report])) == kept
