"""CPU time and memory of each feature, at two sizes, against what a user would write instead.

Words select the rows whose names contain one of them. ``--against COMMIT`` adds the ratios of an
earlier version; it needs a Git checkout. ``--markdown FILE`` writes the table of the manual.

Each row runs in a forked process, after all imports and with one thread. Its two sides alternate,
and the least measurement of each counts. Where both compute the same numbers, they are compared.
A call is stopped after 4 CPU seconds, and its ratio is then a lower bound. Needs Linux.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

from benchmarks._harness.commits import ROOT, check_out
from benchmarks._harness.tables import Row, compare, main

GENERAL_GOAL = 5.0
NOTICEABLE = 100.0
"""The general goal holds for calls that take longer than this [CPU-ms]."""
MANUAL_ROWS = 30


@dataclass(frozen=True)
class Result:
    """A feature at one size; ``ours`` and ``rival`` [CPU-ms or MB] are NaN if the row failed."""

    feature: str
    size: str
    own_goal: float | None
    is_exempt: bool
    ours: float = math.nan
    rival: float = math.nan
    is_stopped: bool = False

    @property
    def ratio(self) -> float:
        return self.ours / self.rival

    @property
    def goal(self) -> float | None:
        if self.own_goal is not None or self.is_exempt:
            return self.own_goal
        return GENERAL_GOAL if self.ours > NOTICEABLE else None

    def format_ratio(self) -> str:
        if math.isnan(self.ratio):
            return "failed"
        digits = 0 if self.ratio >= 10 else 1 if self.ratio >= 0.1 else 2
        return f"{'>' if self.is_stopped else ''}{self.ratio:,.{digits}f}"

    def judge(self) -> Row:
        case = f"{self.feature} ({self.size})"
        if math.isnan(self.ratio):
            return Row(f"{case}: failed", 0.0, ok=False)
        row = compare(case, self.ours, self.rival, ratio_at_most=self.goal)
        return replace(row, case=f"{case}: stopped", ok=False) if self.is_stopped else row


def measure_version(
    root: Path, words: Sequence[str], compiled: str, tell: Callable[[str], None]
) -> list[Result]:
    """Return the results with the dectool of some folder; ``compiled`` holds all bytecode."""
    env = {"PYTHONPYCACHEPREFIX": compiled, **os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    # Idle threads of BLAS spin, which counts as CPU time.
    env |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "MPLBACKEND": "Agg"}
    program = f"import sys; sys.path.insert(0, {str(root)!r}); import dectool; del sys.path[0]; "
    program += "from benchmarks.survey._measuring import print_results; print_results(sys.argv[1:])"
    command = [sys.executable, "-c", program, *words]
    results = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT, env=env) as process:
        for line in process.stdout or ():
            results.append(Result(**json.loads(line)))
            tell(results[-1].feature)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return results


def format_markdown(versions: Sequence[Sequence[Result]]) -> str:
    """Return a table of the features with their own goal or none, and of the worst others.

    A cell has the ratios of all versions, the current one last.
    """
    ratios = {
        row[-1]: " → ".join(map(Result.format_ratio, row)) for row in zip(*versions, strict=True)
    }
    features = [[*sizes] for _, sizes in groupby(ratios, lambda result: result.feature)]

    def find_priority(sizes: list[Result]) -> tuple[bool, float]:
        worst = max((result.ratio for result in sizes if result.ours > NOTICEABLE), default=0.0)
        return sizes[0].own_goal is not None or sizes[0].is_exempt, worst

    chosen = sorted(features, key=find_priority, reverse=True)[:MANUAL_ROWS]
    lines = ["| feature; baseline | size | ratio | other size | ratio | goal |", "|---" * 6 + "|"]
    for first, *others in sorted(chosen, key=features.index):
        last = others[-1] if others else first
        goal = first.goal or last.goal
        cells = [first.feature, first.size, ratios[first], last.size, ratios[last]]
        lines.append(f"| {' | '.join(cells)} | {f'{goal:g}' if goal else ''} |")
    return "\n".join(lines) + "\n"


def measure(
    arguments: argparse.Namespace, tell: Callable[[str], None]
) -> tuple[list[Row], list[str]]:
    versions = []
    with tempfile.TemporaryDirectory() as compiled:
        if arguments.against is not None:
            with check_out(arguments.against) as other:
                versions.append(measure_version(other, arguments.words, compiled, tell))
        versions.append(measure_version(ROOT, arguments.words, compiled, tell))
    if arguments.markdown is not None:
        arguments.markdown.write_text(format_markdown(versions), encoding="utf-8")
    rows = [result.judge() for result in versions[-1]]
    notes = [f"Synchronous calls over {NOTICEABLE:g} ms have the goal {GENERAL_GOAL:g} by default."]
    if arguments.against is not None:
        pairs = zip(rows, versions[0], strict=True)
        rows = [replace(row, earlier=result.format_ratio()) for row, result in pairs]
        notes.append(f"The earlier ratios are those of commit {arguments.against}.")
    return rows, notes


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", metavar="WORD", nargs="*")
    parser.add_argument("--against", metavar="COMMIT")
    parser.add_argument("--markdown", metavar="FILE", type=Path)
    main(
        "Features against what a user would write",
        lambda tell: measure(parser.parse_args(), tell),
        unit="CPU-ms, or MB for memory",
        parser=parser,
    )
