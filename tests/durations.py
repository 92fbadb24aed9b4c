"""The recorded durations of the test files, and the budget of each tier.

``make durations`` records those of the last run; see CONTRIBUTING.md.
"""

from __future__ import annotations

import math
import re
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).parents[1]
FILE = ROOT / "tests/durations.txt"

BUDGETS = {"fast": 165, "slow": 1430, "timed": 60, "cuda": 100}
"""The most that the tests of each tier may take together [s].

They are durations within ``.ci/run`` on the reference machine, where tests share two cores with
each other and with Sphinx. At these sums it takes about 17 minutes, or 35 on a 2 GHz Xeon.
"""

Durations = dict[tuple[str, str], float]
"""Seconds by tier and file; a tier's rotating cases are listed apart, as ``slow-rotating``."""

_ENOUGH_FILES = 10
"""A run of fewer recorded files says too little about the speed of its machine."""


def read_durations(file: Path = FILE) -> Durations:
    """Return the recorded durations."""
    rows = map(str.split, file.read_text(encoding="utf-8").splitlines())
    return {(tier, path): float(seconds) for path, tier, seconds in rows}


def write_durations(durations: Durations, file: Path = FILE) -> None:
    """Write one line for each file and tier, in an order that keeps diffs small."""
    rows = sorted((path, tier, seconds) for (tier, path), seconds in durations.items())
    lines = [f"{path} {tier} {seconds:.1f}\n" for path, tier, seconds in rows]
    file.write_text("".join(lines), encoding="utf-8")


def read_reports(reports: Iterable[Path]) -> Durations:
    """Return the durations in JUnit XML reports; a later report replaces a file's earlier one."""
    durations: Durations = {}
    for report in reports:
        seconds: Durations = defaultdict(float)
        for case in ElementTree.parse(report).iter("testcase"):
            values = {entry.get("name"): entry.get("value") for entry in case.iter("property")}
            if "tier" in values:  # see tests.selection.label_for_budgets
                # make test-cuda repeats tests of other tiers in its own environment.
                tier = values["tier"]
                if report.stem == "cuda":
                    tier = re.sub("^[a-z]+", "cuda", tier)
                seconds[tier, values["file"]] += float(values["weight"]) * float(case.get("time"))
        durations |= seconds
    return durations


def estimate_slowdown(measured: Durations, recorded: Durations) -> float:
    """Return how many times slower than the reference machine a run was.

    Most files do not change between two recordings, so this is the median of their ratios.
    """
    ratios = [
        seconds / recorded[key] for key, seconds in measured.items() if recorded.get(key, 0) >= 1
    ]
    return statistics.median(ratios) if len(ratios) >= _ENOUGH_FILES else 1.0


def merge_durations(measured: Durations, recorded: Durations) -> Durations:
    """Return the recorded durations, updated by a run on any machine."""
    slowdown = estimate_slowdown(measured, recorded)
    merged = dict(recorded)
    for key, seconds in measured.items():
        # Noise would otherwise change every line of the file in every recording.
        if not math.isclose(seconds / slowdown, recorded.get(key, -1.0), rel_tol=0.2, abs_tol=0.2):
            merged[key] = seconds / slowdown
    return merged


def sum_by_tier(durations: Durations) -> dict[str, float]:
    """Return the total of each tier [s]."""
    return {
        tier: sum(seconds for (name, _), seconds in durations.items() if name.startswith(tier))
        for tier in BUDGETS
    }


def list_overruns(durations: Durations, budgets: Mapping[str, float] = BUDGETS) -> list[str]:
    """Describe each tier that exceeds its budget."""
    return [
        f"the {tier} tier takes {total:.0f} s, and its budget is {budgets[tier]} s"
        for tier, total in sum_by_tier(durations).items()
        if total > budgets[tier]
    ]


def main(reports: list[Path]) -> None:
    """Record the durations in some reports, and print the totals."""
    measured = read_reports(sorted(reports, key=lambda report: report.stat().st_mtime))
    durations = merge_durations(measured, read_durations())
    durations = {key: seconds for key, seconds in durations.items() if (ROOT / key[1]).exists()}
    write_durations(durations)
    for tier, total in sum_by_tier(durations).items():
        print(f"{tier}: {total:.0f} of {BUDGETS[tier]} s")


if __name__ == "__main__":
    main([Path(name) for name in sys.argv[1:]])
