"""Which cells of a column of names are missing values, and which only look like one."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from dectool._tables._cells import TRUTHS, is_missing

_WORDS = re.compile(r"(?!NULL)(?i:none|null|missing)|--?|\.|Na")
"""The marks of a missing value that people also use as names; NULL comes from a database."""
_CODE = re.compile(r"[A-Z]{2}")
"""A code beside which NA may be North America or Namibia."""


def find_signs(cells: Collection[str]) -> set[str]:
    """Return the dashes that are names, since the column has a plus too."""
    return {"-", "--"} if "+" in cells or "++" in cells else set()


def sort_marks(
    cells: Iterable[str], known: Collection[str], na_values: Collection[str] | None
) -> tuple[set[str], set[str]]:
    """Return the cells of a column that are missing values, and those that may also be names.

    Args:
        cells: The distinct cells.
        known: The names that this column has in another file.
        na_values: The cells that are missing among names, if the user has listed them.

    Example:
        >>> sort_marks(["+", "-", "?"], (), None), sort_marks(["flu", "None"], (), None)
        (({'?'}, set()), (set(), {'None'}))
    """
    words = {*cells, *known}
    listed = words & {"", *(na_values or ())}
    marks = set(filter(is_missing, words)) - listed - {*known} - find_signs(words)
    names = words - listed - marks
    has_codes = any(map(_CODE.fullmatch, names))
    doubtful = {mark for mark in marks if _WORDS.fullmatch(mark) or (has_codes and mark == "NA")}
    truths = {TRUTHS.get(name.lower()) for name in names}
    # Beside a single truth value, a word such as "none" may be the other category.
    if truths == {0, 1} or (truths in ({0}, {1}) and not doubtful):
        return listed | marks, set()
    if na_values is not None:
        return listed, set()
    return listed | marks - doubtful, doubtful
