"""CSV output that spreadsheets do not take for formulas."""

from __future__ import annotations

import csv
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

_FORMULAS = ("=", "+", "-", "@", "\t", "\r")


def write_csv(rows: Sequence[Mapping[str, Any]], path: Path) -> None:
    """Write rows with equal keys below a header of the keys.

    Numbers keep all digits, and NaN becomes an empty cell. Text that a spreadsheet would evaluate,
    such as ``=1+2``, gets a leading apostrophe.

    Args:
        rows: At least one.
        path: The file to write.
    """
    with path.open("w", newline="", encoding="utf-8") as file:
        table = csv.writer(file)
        table.writerow(map(cell, rows[0]))
        table.writerows(map(cell, row.values()) for row in rows)


def cell(value: Any) -> Any:
    """Return the CSV cell of a value.

    Example:
        >>> cell("=1+2"), cell(-1.5), cell(float("nan"))
        ("'=1+2", -1.5, '')
    """
    if isinstance(value, str):
        return f"'{value}" if value.startswith(_FORMULAS) else value
    return "" if isinstance(value, float) and math.isnan(value) else value
