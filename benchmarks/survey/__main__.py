"""CPU time and memory of each feature, against what a user would write instead.

    python -m benchmarks.survey [WORD ...] [--against COMMIT] [--all-sizes]

Words select the rows whose names contain one of them, such as ``paper``, ``natural``, ``published``
or ``ridge``. The module of each subject describes its cases and their baselines.

Each row runs in a forked process, after its imports and with one thread. Its two sides alternate,
and the least measurement of each counts. Where both compute the same numbers, they are compared.
A call is stopped after a CPU minute, and its ratio is then a lower bound. Needs Linux.

Only the rows that use PyTorch import it, since that slows down steps that run in lockstep.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from benchmarks._harness.commits import ROOT, build_command, check_out
from benchmarks._harness.tables import Row, compare, main

GENERAL_GOAL = 5.0
NOTICEABLE = 100.0
"""The general goal holds for calls that take longer than this [CPU-ms]."""
REGRESSION = 1.2
"""A ratio should not grow by more than this factor from an earlier commit."""


@dataclass(frozen=True)
class Result:
    """A feature at one size; ``ours`` and ``rival`` [CPU-ms or MB] are NaN if the row failed."""

    case: str
    own_goal: float | None
    is_exempt: bool
    group: str | None = None
    group_goal: float | None = None
    ours: float = math.nan
    rival: float = math.nan
    note: str = ""
    is_stopped: bool = False

    @property
    def ratio(self) -> float:
        return self.ours / self.rival

    @property
    def has_failed(self) -> bool:
        return math.isnan(self.ratio)

    @property
    def goal(self) -> float | None:
        if self.own_goal is not None or self.is_exempt:
            return self.own_goal
        return GENERAL_GOAL if self.ours > NOTICEABLE else None

    def format_ratio(self) -> str:
        if self.has_failed:
            return "failed"
        return f"{'>' if self.is_stopped else ''}{self.ratio:,.2f}"

    def judge(self) -> Row:
        if self.has_failed:
            return Row(f"{self.case}: failed", 0.0, ok=False)
        case = f"{self.case}, {self.note}" if self.note else self.case
        row = compare(case, self.ours, self.rival, ratio_at_most=self.goal)
        return replace(row, case=f"{case}: stopped", ok=False) if self.is_stopped else row


def measure_version(
    root: Path, arguments: argparse.Namespace, compiled: str, tell: Callable[[str], None]
) -> list[Result]:
    """Return the results with the dectool of some folder; ``compiled`` holds all bytecode."""
    env = {"PYTHONPYCACHEPREFIX": compiled, **os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    # Idle threads of BLAS spin, which counts as CPU time.
    env |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "MPLBACKEND": "Agg"}
    command = build_command(
        root,
        "from benchmarks.survey._measuring import print_results",
        f"print_results({arguments.words!r}, all_sizes={arguments.all_sizes})",
    )
    results = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT, env=env) as process:
        for line in process.stdout or ():
            results.append(Result(**json.loads(line)))
            tell(results[-1].case)
    if process.returncode:
        sys.exit(process.returncode)
    return results


def summarize_groups(results: Sequence[Result]) -> Iterator[Row]:
    """Yield the median and the worst ratio of each group of rows."""
    groups = defaultdict(list)
    for result in results:
        if result.group is not None:
            groups[result.group].append(result)
    for name, members in groups.items():
        if any(member.has_failed or member.is_stopped for member in members):
            yield Row(f"{name}: incomplete", 0.0, ok=False)
            continue
        ratios = [member.ratio for member in members]
        yield compare(f"{name}: median ratio", median(ratios), at_most=members[0].group_goal)
        yield compare(f"{name}: worst ratio", max(ratios))


def measure(
    arguments: argparse.Namespace, tell: Callable[[str], None]
) -> tuple[list[Row], list[str]]:
    earlier = []
    with tempfile.TemporaryDirectory() as compiled:
        if arguments.against is not None:
            with check_out(arguments.against) as other:
                earlier = measure_version(other, arguments, compiled, tell)
        results = measure_version(ROOT, arguments, compiled, tell)
    rows = [result.judge() for result in results]
    notes = [f"Synchronous calls over {NOTICEABLE:g} ms have the goal {GENERAL_GOAL:g} by default."]
    if earlier:
        notes.append(f"The earlier ratios are those of commit {arguments.against}.")
    for index, old in enumerate(earlier):
        rows[index] = replace(rows[index], earlier=old.format_ratio())
        if results[index].ratio > REGRESSION * old.ratio:
            notes.append(f"Over {REGRESSION:g} times the earlier ratio: {old.case}")
    return [*rows, *summarize_groups(results)], notes


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("words", metavar="WORD", nargs="*")
    parser.add_argument(
        "--against", metavar="COMMIT", help="add the ratios of a commit; needs a Git checkout"
    )
    parser.add_argument(
        "--all-sizes", action="store_true", help="add unusual sizes, such as ten times a paper's"
    )
    main(
        "Features against what a user would write",
        lambda tell: measure(parser.parse_args(), tell),
        unit="CPU-ms, or MB for memory",
        parser=parser,
    )
