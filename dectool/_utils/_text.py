"""Helpers for messages and reports: nearest names, shortened lists, units and text tables."""

from __future__ import annotations

import difflib
import locale
import sys
import unicodedata
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import TextIO

_SPELLINGS = {"‖": "||", "≤": "<=", "≥": ">=", "²": "^2", "ᵢ": "_i", "⊥": "is orthogonal to"}

FILE_TITLES: set[str] = set()
"""The names with dollar signs that files have given to graphs and datasets: no formulas."""


def note_file_title(title: str) -> str:
    """Return the name that a file gives to its content, and remember that it is plain text."""
    if title.count("$") > 1:
        FILE_TITLES.add(title)
    return title


def make_printable(text: str, stream: TextIO | None = None) -> str:
    """Return a text with ASCII in place of the characters that a stream cannot encode.

    By default it suits both standard output and a file in the default encoding, such as cp1252.
    """
    encodings = [getattr(stream or sys.stdout, "encoding", None) or "utf-8"]
    if stream is None:
        encodings.append(locale.getpreferredencoding(False))
    for character in set(text):
        if not all(character.encode(encoding, "ignore") for encoding in encodings):
            unaccented = unicodedata.normalize("NFD", character).encode("ascii", "ignore").decode()
            text = text.replace(character, _SPELLINGS.get(character, unaccented or "?"))
    return text


def nearest(name: str, known: Iterable[str]) -> str:
    """Return a sentence with the known names nearest to ``name``, ignoring case, or all.

    Example:
        >>> nearest("rign", ["ring", "star"])
        "did you mean 'ring'?"
    """
    names = sorted(known)
    by_lower = {known_name.lower(): known_name for known_name in names}
    close = difflib.get_close_matches(name.lower(), by_lower, n=3, cutoff=0.5)
    if close:
        return f"did you mean {' or '.join(repr(by_lower[c]) for c in close)}?"
    return f"known: {', '.join(names)}"


def listing(items: Sequence[object], most: int = 8) -> str:
    """Return the items separated by commas, cut after ``most``.

    Example:
        >>> listing([1, 2, 3], most=2)
        '1, 2, ... (3 in total)'
    """
    if not items:
        return "none"
    shown = ", ".join(str(item) for item in items[:most])
    return shown if len(items) <= most else f"{shown}, ... ({len(items)} in total)"


def format_count(count: int, noun: str) -> str:
    """Return a count with its noun, such as "1 rank" or "4 ranks"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def duration(seconds: float) -> str:
    """Return a time with three digits and a unit.

    Example:
        >>> duration(0.53), duration(1.096), duration(0.0), duration(7200), duration(1.234e-5)
        ('530 ms', '1.1 s', '0 ms', '2 h', '12.3 us')
    """
    for unit, size, least in (
        ("days", 86400, 360_000),
        ("h", 3600, 6000),
        ("min", 60, 600),
        ("s", 1, 0.9995),
    ):
        if seconds >= least:
            return f"{digits(seconds / size)} {unit}"
    if 1e-9 <= seconds < 1e-4:
        return f"{digits(seconds * 1e6)} us"
    return f"{round(seconds * 1e3, 3):.3g} ms"


def format_rate(rate: float) -> str:
    """Return a bandwidth [byte/s] in bits per second, with three digits.

    Example:
        >>> format_rate(12.5e6), format_rate(1.25e9)
        ('100 Mbit/s', '10 Gbit/s')
    """
    return f"{digits(8e-6 * rate)} Mbit/s" if rate < 124.9e6 else f"{digits(8e-9 * rate)} Gbit/s"


def digits(value: float) -> str:
    """Return a number with three significant digits."""
    return f"{value:.3g}" if value < 999.5 else f"{float(f'{value:.3g}'):,.0f}"


def format_size(nbytes: float, precision: int = 3) -> str:
    """Format a number of bytes with a decimal unit and ``precision`` significant digits.

    Example:
        >>> format_size(16000), format_size(999_999), format_size(999_999, 6), format_size(12.5)
        ('16 kB', '1 MB', '999.999 kB', '12.5 B')
    """
    units = ["B", "kB", "MB", "GB", "TB", "PB"]
    while len(units) > 1 and float(f"{nbytes:.{precision}g}") >= 1000:
        nbytes, units = nbytes / 1000, units[1:]
    return f"{nbytes:.{precision}g} {units[0]}"


def format_table(
    rows: Sequence[Sequence[str]], align: str = "", widths: Sequence[int] = ()
) -> list[str]:
    """Return the lines of a text table, whose columns are two spaces apart.

    Args:
        rows: Cells of each row, including the header. A shorter row, such as a heading, does not
            affect the widths.
        align: "<" or ">" for each column; further columns are left-aligned.
        widths: Minimum widths of the first columns.

    Example:
        >>> format_table([("name", "n"), ("ring", "16")], "<>")
        ['name   n', 'ring  16']
    """
    count = max(map(len, rows), default=0)
    longest = [max(len(row[k]) for row in rows if len(row) == count) for k in range(count)]
    widths = [max(pair) for pair in zip_longest(longest, widths, fillvalue=0)]
    specs = [f"{side}{width or ''}" for side, width in zip_longest(align, widths, fillvalue="<")]
    return ["  ".join(map(format, row, specs, strict=False)).rstrip() for row in rows]


def describe_gap(gap: float) -> str:
    """Return a spectral gap 1 - ρ for display, and explain a negative one."""
    if gap < -1e-9:
        return f"{gap:.4g} (negative: ρ > 1, so one round can increase the error; see slem)"
    if gap < 0.0:
        return f"{gap:.4g} (0 up to rounding)"
    return f"{gap:.4g}"
