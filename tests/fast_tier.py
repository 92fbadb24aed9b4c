"""Choose the fast tier by measurement, and write ``tests/costly.txt``.

Usage: python -m tests.fast_tier [PYTEST ARGUMENTS], or ``make fast-tier``. The candidates are the
tests that no marker makes slow. They run twice, for their times and for the lines of the source
that they run. The fast tier gets the tests that are cheap anyway, and then, as in the greedy
algorithm for weighted set cover, the case with the most new lines per second, until it has all
lines.
"""

from __future__ import annotations

import heapq
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.tiers import COSTLY, ROOT, format_list, name_test

ALWAYS_FAST = "tests/backends/test_smoke.py"
"""Its lines run in other processes, which are not traced."""
CHEAP = 0.1
"""A test is always fast if its cases together take less [s]."""

_QUANTITY = os.environ.get("TIERS_QUANTITY")  # read once, since tests replace the environment
_measured: dict[str, object] = {}


def choose_costly(seconds: dict[str, float], lines: dict[str, set]) -> dict[str, set[str]]:
    """Return the costly tests and their fast cases, from each case's time and lines."""
    cases = defaultdict(list)
    for case in seconds:
        cases[name_test(case)].append(case)
    fast = set()
    for of_test in cases.values():
        if sum(map(seconds.get, of_test)) < CHEAP:
            fast.update(of_test)
    covered = set().union(*(lines[case] for case in fast))

    def price(case: str) -> float:
        return seconds[case] / len(lines[case])

    # Prices only rise, so a case is the cheapest if its price is still the one in the heap.
    heap = sorted((price(case), case) for case in seconds.keys() - fast if lines[case])
    lines = dict(lines)
    while heap:
        known, case = heapq.heappop(heap)
        lines[case] = lines[case] - covered
        if lines[case] and price(case) > known:
            heapq.heappush(heap, (price(case), case))
        elif lines[case]:
            fast.add(case)
            covered |= lines[case]
    return {
        test: fast.intersection(of_test)
        for test, of_test in cases.items()
        if not fast.issuperset(of_test)
    }


def measure(quantity: str, arguments: list[str]) -> dict:
    """Run some tests with this module as a plugin; return each case's "seconds" or "lines"."""
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.fast_tier", "--sample=0"]
    command += arguments
    with tempfile.TemporaryDirectory() as folder:
        variables = {"TIERS_QUANTITY": quantity, "TIERS_FOLDER": folder}
        # Tracing disturbs the tests that count calls or memory, so only the timed run must pass.
        subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=quantity == "seconds")
        parts = [json.loads(path.read_text("utf-8")) for path in Path(folder).iterdir()]
    return {case: value for part in parts for case, value in part.items()}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Time a case, without its fixtures, which other tests may share."""
    start = time.perf_counter()
    try:
        return (yield)
    finally:
        if _QUANTITY == "seconds":
            _measured[item.nodeid] = time.perf_counter() - start


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Name the case whose lines are being traced."""
    if _QUANTITY == "lines":
        item.session.coverage.switch_context(item.nodeid)
        _measured[item.nodeid] = {}
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Iterator[None]:
    """Trace the tests if lines are measured, and store this process's measurements."""
    import coverage

    session.coverage = coverage.Coverage(data_file=None, concurrency=["greenlet", "thread"])
    session.coverage.set_option("run:branch", False)
    session.coverage.set_option("run:core", "ctrace")  # the others have no contexts
    session.coverage.set_option("run:disable_warnings", ["no-data-collected"])
    if _QUANTITY == "lines":
        session.coverage.start()
    try:
        return (yield)
    finally:
        session.coverage.stop()
        data = session.coverage.get_data()
        for path in data.measured_files():
            for line, cases in data.contexts_by_lineno(path).items():
                for case in cases:
                    _measured.setdefault(case, {}).setdefault(path, []).append(line)
        file = Path(os.environ["TIERS_FOLDER"], f"{os.getpid()}.json")
        file.write_text(json.dumps(_measured), "utf-8")


def main(arguments: list[str]) -> None:
    """Measure the tests, and write the list."""
    candidates = ["--with-costly", "-m", "not slow and not large", *arguments]
    seconds = measure("seconds", candidates)
    traced = measure("lines", candidates)
    numbers: dict[tuple[str, int], int] = {}  # sets of shared integers take little memory
    # A worker that tracing has crashed reports nothing, so its cases stay fast.
    seconds = {case: seconds[case] for case in seconds.keys() & traced if ALWAYS_FAST not in case}
    lines = {case: set() for case in seconds}
    for case, of_case in lines.items():
        for path, in_file in traced[case].items():
            of_case.update(numbers.setdefault((path, line), len(numbers)) for line in in_file)
    costly = choose_costly(seconds, lines)
    COSTLY.write_text(format_list(COSTLY, costly), "utf-8")
    print(f"{len(costly)} tests are costly; the fast tier runs all {len(numbers)} lines")


if __name__ == "__main__":
    main(sys.argv[1:])
