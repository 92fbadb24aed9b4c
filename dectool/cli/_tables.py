"""Output of tables to CSV, JSON or Markdown files, chosen by the suffix."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import typer

from dectool._display._column_table import Column
from dectool._io._atomic import written_whole
from dectool._io._csv import write_csv
from dectool.cli._output import check_target, format_number
from dectool.errors import ArgumentError

Row = Mapping[str, Any]


def check_table(option: str, path: Path | None) -> None:
    """Check that a table can be written to a file before anything runs.

    Args:
        option: Option that names the file.
        path: The file, or ``None``.

    Raises:
        FileNotFoundError: Its directory does not exist.
        ArgumentError: It is a directory, or its extension is not supported.
    """
    check_target(option, path)
    if path is not None and path.suffix.lower() not in _WRITERS:
        raise ArgumentError(
            f"{option} {path} has no supported table extension; use one of {', '.join(_WRITERS)}"
        )


def save_table(rows: Sequence[Row], path: Path) -> None:
    """Atomically write rows that all have the same keys.

    A missing value is an empty cell in CSV, and infinity is ``inf``; JSON has ``null`` for both.
    Text in CSV that looks like a formula gets a leading apostrophe. Numbers keep all digits, except
    in Markdown, which rounds them as the terminal output does.

    Args:
        rows: At least one row.
        path: A file accepted by :func:`check_table`.
    """
    with written_whole(path) as temporary:
        _WRITERS[path.suffix.lower()](rows, temporary)


def save_records(records: Mapping[str, Column], path: Path) -> None:
    """Like :func:`save_table`, for the columns of a history or of curves."""
    rows = zip(*(column.tolist() for column in records.values()), strict=True)
    save_table([dict(zip(records, row, strict=True)) for row in rows], path)


def _write_json(rows: Sequence[Row], path: Path) -> None:
    text = json.dumps([to_json_value(dict(row)) for row in rows], indent=2, allow_nan=False)
    path.write_text(text + "\n", encoding="utf-8")


def print_json(value: Any) -> None:
    """Print a value as JSON; objects without a JSON form appear as their ``repr``."""
    typer.echo(json.dumps(to_json_value(value), indent=2, allow_nan=False, default=repr))


def to_json_value(value: Any) -> Any:
    """Convert a value for JSON, replacing infinity and NaN by ``None``.

    Example:
        >>> to_json_value({"a": [1.0, math.nan]})
        {'a': [1.0, None]}
    """
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, dict):
        return {str(name): to_json_value(one) for name, one in value.items()}
    if isinstance(value, list | tuple):
        return [to_json_value(one) for one in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def _write_markdown(rows: Sequence[Row], path: Path) -> None:
    texts = [[_format_markdown_cell(value) for value in row.values()] for row in rows]
    align = ["---" if isinstance(value, str) else "---:" for value in rows[0].values()]
    lines = [[name.replace("_", " ") for name in rows[0]], align, *texts]
    path.write_text("".join(f"| {' | '.join(line)} |\n" for line in lines), encoding="utf-8")


def _format_markdown_cell(value: Any) -> str:
    if not isinstance(value, str):
        return format_number(value)
    return _MARKS.sub(r"\\\g<0>", " ".join(value.split()))


_MARKS = re.compile(r"[\\|`*\[<$~&]|\b_\B|\B_\b|\B_\B")
"""Characters that Markdown would interpret; an underscore inside a word needs no escape."""

_WRITERS = {".csv": write_csv, ".json": _write_json, ".md": _write_markdown}

TABLES = tuple(_WRITERS)
"""Suffixes of files to which tables can be written."""
