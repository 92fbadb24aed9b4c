"""The recorded durations of the test files, and the budget of each tier.

``make durations`` records those of the last run; see CONTRIBUTING.md.
"""

from __future__ import annotations

import math
import re
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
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
        for values, duration in _read_cases(report):
            tier = values["tier"]
            if report.stem == "cuda":  # it repeats tests of other tiers in its own environment
                tier = re.sub("^[a-z]+", "cuda", tier)
            seconds[tier, values["file"]] += float(values["weight"]) * duration
        durations |= seconds
    return durations


def drop_obsolete(durations: Durations, reports: Iterable[Path]) -> Durations:
    """Return the durations without those of deleted files, and of tiers that a file has left."""
    tiers = {}
    for report in reports:
        for values, _ in _read_cases(report):
            tiers[values["file"]] = values["tiers"].split()
    return {
        (tier, file): seconds
        for (tier, file), seconds in durations.items()
        if (ROOT / file).exists() and (tier.startswith("cuda") or tier in tiers.get(file, [tier]))
    }


def _read_cases(report: Path) -> Iterator[tuple[dict[str, str], float]]:
    """Yield the seconds of each case that ``tests.selection.label_for_budgets`` has labeled."""
    for case in ElementTree.parse(report).iter("testcase"):
        values = {entry.get("name"): entry.get("value") for entry in case.iter("property")}
        if "tier" in values:
            yield values, float(case.get("time"))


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
    reports = sorted(reports, key=lambda report: report.stat().st_mtime)
    durations = merge_durations(read_reports(reports), read_durations())
    durations = drop_obsolete(durations, reports)
    write_durations(durations)
    for tier, total in sum_by_tier(durations).items():
        print(f"{tier}: {total:.0f} of {BUDGETS[tier]} s")


if __name__ == "__main__":
    main([Path(name) for name in sys.argv[1:]])
