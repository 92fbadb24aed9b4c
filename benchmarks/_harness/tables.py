"""Timing of benchmarks, and their results as a table and as JSON."""

from __future__ import annotations

import argparse
import gc
import json
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.progress import Progress
from rich.table import Table

Timer = Callable[[], float]


@dataclass(frozen=True)
class Row:
    """One line of a benchmark.

    ``ours`` and ``rival`` are in the unit of the table. ``rival`` and ``ratio`` (ours over rival)
    are None without a rival, and ``ok`` is None without a bound. ``earlier`` is the ratio of an
    earlier version, as text.
    """

    case: str
    ours: float
    rival: float | None = None
    ratio: float | None = None
    budget: str | None = None
    ok: bool | None = None
    earlier: str | None = None


def compare(
    case: str,
    ours: float,
    rival: float | None = None,
    *,
    at_least: float | None = None,
    at_most: float | None = None,
    ratio_at_most: float | None = None,
    ratio_at_least: float | None = None,
) -> Row:
    """Return the row of a case, judged by the given bounds."""
    ratio = None if rival is None else ours / rival
    bounds: list[tuple[str, bool]] = []
    if at_least is not None:
        bounds.append((f">= {at_least:,g}", ours >= at_least))
    if at_most is not None:
        bounds.append((f"<= {at_most:,g}", ours <= at_most))
    if ratio_at_most is not None and ratio is not None:
        bounds.append((f"ratio <= {ratio_at_most:g}", ratio <= ratio_at_most))
    if ratio_at_least is not None and ratio is not None:
        bounds.append((f"ratio >= {ratio_at_least:g}", ratio >= ratio_at_least))
    budget = " and ".join(text for text, _ in bounds) or None
    return Row(case, ours, rival, ratio, budget, all(met for _, met in bounds) if bounds else None)


def interleaved(
    candidates: Mapping[str, Callable[[], object]],
    *,
    repetitions: int,
    calls: int = 1,
    timer: Timer = time.perf_counter,
) -> dict[str, float]:
    """Time candidates in turn, so that disturbances by other processes affect all alike.

    Args:
        candidates: Functions to time, by name; each is called once before to warm up.
        repetitions: Number of timings of each.
        calls: Number of calls per timing.
        timer: ``time.perf_counter``, or ``time.process_time`` for functions that run long enough.

    Returns:
        For each the median of its timings per call [s].
    """
    seconds: dict[str, list[float]] = {name: [] for name in candidates}
    for call in candidates.values():
        call()
    for _ in range(repetitions):
        for name, call in candidates.items():
            gc.collect()
            start = timer()
            for _ in range(calls):
                call()
            seconds[name].append((timer() - start) / calls)
    return {name: median(times) for name, times in seconds.items()}


def installed(module: str) -> bool:
    """Return whether a rival is installed, without importing it."""
    return find_spec(module) is not None


def show(title: str, rows: Sequence[Row], *, notes: Sequence[str] = ()) -> None:
    """Print rows as a table."""
    table = Table(title=title, title_justify="left", caption="\n".join(notes) or None)
    table.caption_justify = "left"
    table.add_column("case; rival", ratio=1)
    has_earlier = any(row.earlier for row in rows)
    for header in ("ours", "rival", "ratio", *["earlier"] * has_earlier):
        table.add_column(header, justify="right", no_wrap=True)
    table.add_column("budget")
    table.add_column("ok")
    for row in rows:
        table.add_row(
            row.case,
            _number(row.ours),
            _number(row.rival),
            "" if row.ratio is None else f"{row.ratio:.2f}",
            *[row.earlier] * has_earlier,
            row.budget or "",
            {None: "", True: "[green]yes[/]", False: "[red]no[/]"}[row.ok],
        )
    Console().print(table)


def main(
    title: str,
    measure: Callable[[Callable[[str], None]], tuple[list[Row], list[str]]],
    *,
    unit: str,
    with_notes: bool = False,
    parser: argparse.ArgumentParser | None = None,
) -> None:
    """Run a benchmark from the command line: print a table, and with ``--json FILE`` save its rows.

    Args:
        title: Title of the table.
        measure: Returns rows and notes; takes a function that reports the current case.
        unit: Unit of ``ours`` and ``rival``.
        with_notes: Whether the file has "notes" and "rows", in place of the rows alone.
        parser: One with the benchmark's own options.
    """
    parser = parser or argparse.ArgumentParser(description=title)
    parser.add_argument("--json", metavar="FILE", type=Path, help="write the rows to FILE")
    file: Path | None = parser.parse_args().json
    with Progress(transient=True, disable=not sys.stdout.isatty()) as progress:
        task = progress.add_task(title, total=None)
        rows, notes = measure(lambda what: progress.update(task, description=what))
    show(f"{title}, in {unit}", rows, notes=notes)
    if file is not None:
        temporary = file.with_name(f".{file.name}.part")
        listed = [asdict(row) for row in rows]
        content = {"notes": notes, "rows": listed} if with_notes else listed
        temporary.write_text(json.dumps(content, indent=1) + "\n")
        temporary.replace(file)


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.4g}" if value < 1000 else f"{value:,.0f}"
