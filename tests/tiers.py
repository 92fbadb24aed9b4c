"""The lists of the tiers, and the choice of the slow tests that every CI run has.

Usage: python -m tests.tiers FOLDER, or ``make tiers``, after ``make measure`` has filled the
folder. CI has the fast tier, the promises and the brief cases. As in the greedy algorithm for
weighted set cover, it then gets the case that enters the most new functions per second, until it
covers every package. The other cases are written to ``tests/nightly.txt``.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Iterable
from functools import reduce
from operator import or_
from pathlib import Path

from tests.measurement import COLLECTION, ROOT, Measurements, load

COSTLY = ROOT / "tests/costly.txt"
NIGHTLY = ROOT / "tests/nightly.txt"
PROMISES = ROOT / "tests/promises.txt"
HEADERS = {
    COSTLY: "# Written by make fast-tier. These tests are slow, except for the cases below them.\n",
    NIGHTLY: "# Written by make tiers. These tests are nightly, or only the cases below them.\n",
}
BRIEF = 0.3
"""A slow case runs in every CI run if it takes less [s]."""
COVERAGE = 0.95
"""The share that CI enters in each package, of the functions that all tests enter."""
NOT_IN_CI = frozenset({"large", "manual"})
"""The markers of the tests that only the nightly run has."""


def name_test(case: str) -> str:
    """Return the id of a case without its parameters."""
    return case.partition("[")[0]


def read_list(path: Path) -> dict[str, set[str]]:
    """Return the tests of a list, each with the ids of the cases below it."""
    tests: dict[str, set[str]] = {}
    for line in path.read_text("utf-8").splitlines()[1:]:
        if line.startswith("  ["):
            test = next(reversed(tests))
            tests[test].add(test + line.strip())
        else:
            tests[line] = set()
    return tests


def format_list(path: Path, tests: dict[str, set[str]]) -> str:
    """Return the text that :func:`read_list` reads."""
    lines = [HEADERS[path]]
    for test, cases in sorted(tests.items()):
        lines.append(f"{test}\n")
        lines += [f"  {case.removeprefix(test)}\n" for case in sorted(cases - {test})]
    return "".join(lines)


def read_nightly() -> set[str]:
    """Return the ids of the nightly cases. A new test, or a new case of one, is not among them."""
    return {case for test, cases in read_list(NIGHTLY).items() for case in cases or [test]}


def read_promises() -> list[str]:
    """Return the patterns of the ids of the cases that run in every CI run."""
    lines = PROMISES.read_text("utf-8").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def is_promised(case: str, patterns: Iterable[str]) -> bool:
    """Return whether a case's id begins with one of the patterns, in which * is any text."""
    return any(re.match(re.escape(pattern).replace(r"\*", ".*"), case) for pattern in patterns)


def is_defined(test: str) -> bool:
    """Return whether a test still exists; for a doctest, whether its module does."""
    file, _, name = test.partition("::")
    if not (ROOT / file).exists():
        return False
    return not file.startswith("tests/") or f"def {name}(" in (ROOT / file).read_text("utf-8")


class Selection:
    """Some measured cases, with the time that they take and the functions that they enter."""

    def __init__(self, measured: Measurements, cases: Iterable[str] = ()) -> None:
        self._measured = measured
        self.cases: set[str] = set()
        self._fixtures: set[str] = set()
        self.seconds = 0.0
        self.functions = measured.fixtures[COLLECTION].functions
        for case in cases:
            self.add(case)

    def cost(self, case: str) -> float:
        """Return the time that a case would add, on one of two cores [s]."""
        measurement = self._measured.cases[case]
        unpaid = [name for name in measurement.fixtures if name not in self._fixtures]
        seconds = measurement.seconds + sum(
            self._measured.fixtures[name].seconds for name in unpaid
        )
        return 2 * seconds if "timed" in measurement.markers else seconds  # it runs alone

    def list_functions(self, case: str) -> int:
        """Return the functions that a case and its shared fixtures enter, as bits."""
        measurement = self._measured.cases[case]
        shared = (self._measured.fixtures[name].functions for name in measurement.fixtures)
        return reduce(or_, shared, measurement.functions)

    def add(self, case: str) -> None:
        self.seconds += self.cost(case)
        self.functions |= self.list_functions(case)
        self._fixtures.update(self._measured.cases[case].fixtures)
        self.cases.add(case)

    def add_brief(self, cases: Iterable[str]) -> None:
        for case in cases:
            if case not in self.cases and self.cost(case) < BRIEF:
                self.add(case)


def group_by_package(names: list[str], functions: int) -> dict[str, int]:
    """Return the given functions of each package, without those of its subpackages, as bits."""
    packages: dict[str, int] = defaultdict(int)
    for position, name in enumerate(names):
        if functions >> position & 1:
            packages[name.rpartition("/")[0]] |= 1 << position
    return packages


def measure_share(entered: int, functions: int) -> float:
    return (entered & functions).bit_count() / functions.bit_count()


def choose_ci(measured: Measurements, promises: list[str]) -> Selection:
    """Return the cases of every CI run."""
    cases = sorted(
        case for case, row in measured.cases.items() if NOT_IN_CI.isdisjoint(row.markers)
    )
    packages = group_by_package(measured.functions, Selection(measured, cases).functions).values()
    ci = Selection(measured)
    for case in cases:
        if "slow" not in measured.cases[case].markers or is_promised(case, promises):
            ci.add(case)
    ci.add_brief(cases)
    gains = {case: ci.list_functions(case) for case in cases}
    while short := [bits for bits in packages if measure_share(ci.functions, bits) < COVERAGE]:
        wanted = reduce(or_, short) & ~ci.functions
        gains = {case: gain for case, bits in gains.items() if (gain := bits & wanted)}
        ci.add(min(gains, key=lambda case: ci.cost(case) / gains[case].bit_count()))
    ci.add_brief(cases)  # those whose shared fixtures the run now has
    return ci


def list_nightly(measured: Iterable[str], ci: set[str], before: set[str]) -> dict[str, set[str]]:
    """Return the nightly cases by test; a case that is not measured stays in its tier."""
    tests = defaultdict(set)
    for case in before.union(measured) - ci:
        tests[name_test(case)].add(case)
    return tests


def main(folder: Path) -> None:
    """Write the list of nightly cases, and print what CI covers."""
    measured = load(folder)
    if not measured.cases:
        sys.exit(f"{folder} has no measurement; run make measure")
    promises = read_promises()
    before = {case for case in read_nightly() if not is_promised(case, promises)}
    tests = set(filter(is_defined, {*map(name_test, [*measured.cases, *before])}))
    for case in [case for case in measured.cases if name_test(case) not in tests]:
        del measured.cases[case]
    ci = choose_ci(measured, promises)
    nightly = list_nightly(measured.cases, ci.cases, before)
    existing = {test: cases for test, cases in nightly.items() if test in tests}
    NIGHTLY.write_text(format_list(NIGHTLY, existing), "utf-8")

    everything = Selection(measured, measured.cases)
    packages = group_by_package(measured.functions, everything.functions)
    for package, functions in [*sorted(packages.items()), ("all", everything.functions)]:
        share = measure_share(ci.functions, functions)
        print(f"{package:45} {share:6.1%} of {functions.bit_count()} functions")
    print(f"CI has {len(ci.cases)} of {len(everything.cases)} measured cases,", end=" ")
    print(f"which take {ci.seconds:.0f} of {everything.seconds:.0f} s")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
