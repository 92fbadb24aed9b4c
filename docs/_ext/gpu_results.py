"""Tables of what ``make gpu`` has measured, in place of the comment ``<!-- gpu results -->``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

RESULTS = Path(__file__).parents[2] / "benchmarks" / "results"


def tables(folder: Path) -> str:
    """Return Markdown with a table for each file of results."""
    lines = []
    for path in sorted(folder.glob("*.json")):
        found = json.loads(path.read_text(encoding="utf-8"))
        lines += [
            "",
            *found["notes"],
            "",
            "| case; baseline | dectool | baseline | ratio | budget |",
        ]
        lines.append("|---|---|---|---|---|")
        lines += map(_format_row, found["rows"])
    return "\n".join(lines)


def _format_row(row: dict[str, Any]) -> str:
    baseline = " | " if row["rival"] is None else "{rival:.4g} | {ratio:.2f}".format(**row)
    budget = "" if row["ok"] is None else f"{row['budget']}: {'met' if row['ok'] else 'missed'}"
    return f"| {row['case']} | {row['ours']:.4g} | {baseline} | {budget} |"


def fill(app: Any, name: str, source: list[str]) -> None:
    """Put the tables into a page."""
    if name == "benchmarks":
        source[0] = source[0].replace("<!-- gpu results -->", tables(RESULTS))


def setup(app: Any) -> dict[str, Any]:
    """Register the extension."""
    app.connect("source-read", fill)
    return {"parallel_read_safe": True}
