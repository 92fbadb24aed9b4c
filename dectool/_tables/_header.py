"""Detection of column names, and of titles and units above the data."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import NamedTuple

from dectool._tables._cells import is_missing, is_number, number
from dectool._tables._lines import Record
from dectool.errors import DataError

_LONG_COUNT = 6
"""Number of consecutive integers from which a line is unlikely to be a sample."""
_YEAR = re.compile(r"(19|20)\d\d")


class TableHeader(NamedTuple):
    """The part of a table above its data.

    Attributes:
        names: Names of the columns, or empty.
        skip: Number of lines before the first data record.
        data: The data records.
        row_names: Whether the first column contains row names and has no header cell.
        units: The cells of a further row below the names, or empty.
    """

    names: tuple[str, ...]
    skip: int
    data: list[Record]
    row_names: bool
    units: tuple[str, ...] = ()


def width_of(rows: Sequence[Record]) -> int:
    """Return the number of cells per record, ignoring empty cells from trailing delimiters."""
    counts = Counter(len(cells) for _, cells in rows)
    most = max(counts.values())
    first = len(rows[0][1])
    width = first if counts[first] == most else max(w for w, c in counts.items() if c == most)
    while width > 2 and all(not "".join(cells[width - 1 :]).strip() for _, cells in rows):
        width -= 1
    return width


def find_header(
    name: str,
    table_rows: list[Record],
    width: int,
    comment: Record | None,
    wanted: bool | None,
    notes: list[str],
    search: Callable[[str], Iterable[Record]],
) -> TableHeader:
    """Detect the column names and the first data record.

    Args:
        name: Name of the file, for messages.
        table_rows: The first records.
        width: Number of cells in a record.
        comment: The last comment above the table, split into cells; it may contain the header.
        wanted: Whether there is a header; ``None`` to detect it.
        notes: List to which guesses are added.
        search: Yields the records of the whole file that contain a text.

    Raises:
        DataError: There are more names than values, or a numeric first line could be either a
            header or data.
    """
    if wanted is False:
        return TableHeader((), table_rows[0][0] - 1, table_rows, False)
    table_rows = _drop_repetitions(table_rows[_count_titles(table_rows, width) :])
    if comment is not None and len(comment[1]) == width and not any(map(is_number, comment[1])):
        return TableHeader(_tidy(comment[1]), table_rows[0][0] - 1, table_rows, False)
    line, first = table_rows[0]
    words = not any(map(is_number, first))
    if words and len(first) == width - 1 and len(table_rows) > 1 and len(table_rows[1][1]) >= width:
        return TableHeader(("", *_tidy(first)), line, table_rows[1:], True)
    if words and any(cell.strip() for cell in first[width:]) and len(table_rows) > 1:
        raise DataError(
            f"{name}, line {table_rows[1][0]}: {width} values, where line {line} has {len(first)} "
            "names; every line must have as many values as there are names"
        )
    rows = _find_text_rows(table_rows, width)
    if len(rows) > 1:
        # The header is the row with the most distinct cells; rows of units or group names have
        # blanks or repeats.
        names = max(rows, key=lambda row: len({cell.strip() for cell in row[1]} - {""}))
        notes.append(f"line {names[0]} is the header")
        units = () if rows[-1][1] == names[1] else _tidy(rows[-1][1])
        return TableHeader(
            _tidy(names[1][:width]), rows[-1][0], table_rows[len(rows) :], False, units
        )
    if wanted or _is_header(name, table_rows, width, notes, search):
        return TableHeader(_tidy(first[:width]), line, table_rows[1:], False)
    return TableHeader((), line - 1, table_rows, False)


def check_repetition(name: str, header: Sequence[str], rows: Sequence[Record]) -> None:
    """Raise a ``DataError`` if one of some records repeats the header, in any order."""
    names = _list_names(header)
    if not names:
        return
    word = max(" ".join(names).split(), key=len)
    is_numeric = all(map(is_number, header))
    for line, cells in rows:
        if is_numeric:
            is_like = cells[0].strip("\ufeff ") == header[0] and _tidy(cells[1:]) == (*header[1:],)
            if is_like and _may_be_sample(cells, rows):
                return
        else:
            is_like = word in "".join(cells) and _list_names(cells) == names
            is_like = is_like and not all(map(is_number, cells))
        if is_like:
            raise DataError(
                f"{name}, line {line}, repeats the header, as in files that were concatenated; "
                "remove that line, and check that the columns below it have the same order"
            )


def _may_be_sample(numbers: list[str], rows: Sequence[Record]) -> bool:
    """Return whether a line of numbers is short, and each column has others written like it."""
    others = [cells for _, cells in rows if cells != numbers]
    return len(numbers) < _LONG_COUNT and all(
        not column
        or any(cell.strip().isdigit() == number_text.strip().isdigit() for cell in column)
        for number_text, *column in zip(numbers, *others, strict=False)
    )


def _list_names(cells: Sequence[str]) -> list[str]:
    """Return the sorted names in a header, which may be a comment or begin with a BOM."""
    return sorted(filter(None, (cell.lstrip("\ufeff#%/ ").strip('"') for cell in _tidy(cells))))


def _drop_repetitions(rows: list[Record]) -> list[Record]:
    """Return the records without the copies of a first line that may be a header."""
    first = rows[0][1]
    if any(map(is_number, first)):
        return rows
    rest = [record for record in rows[2:] if _list_names(record[1]) != _list_names(first)]
    has_numbers = any(is_number(cell) for _, cells in rest for cell in cells)
    # Among words alone, a line that is as common as the others is a sample.
    commonest = max(Counter(cells[-1] for _, cells in rows[1:2] + rest).values(), default=0)
    return rows[:2] + rest if has_numbers or len(rows) - len(rest) - 1 < commonest else rows


def _tidy(cells: Sequence[str]) -> tuple[str, ...]:
    return tuple(" ".join(cell.split()) for cell in cells)


def _count_titles(rows: Sequence[Record], width: int) -> int:
    """Count the title records above the table."""
    if width < 2:
        return 0
    for index, (_, cells) in enumerate(rows[:-1]):
        full = [cell for cell in cells if cell.strip()]
        short = len(full) == 1 < width - 1 or len(cells) < width - 1 or len(cells) == 1
        if not short or any(map(is_number, full)):
            return index
    return 0


def _find_text_rows(table_rows: Sequence[Record], width: int) -> list[Record]:
    """Return the leading records that have text in otherwise numeric columns."""
    below = [cells for _, cells in table_rows[2:] if len(cells) >= width]
    columns = [
        j
        for j in range(width)
        if below and 2 * sum(is_number(cells[j]) for cells in below) > len(below)
    ]
    rows = []
    for line, cells in table_rows:
        given = [cells[j] for j in columns if j < len(cells) and not is_missing(cells[j])]
        if not given or any(map(is_number, cells)):
            break
        rows.append((line, cells))
    return rows


def _is_header(
    name: str,
    rows: Sequence[Record],
    width: int,
    notes: list[str],
    search: Callable[[str], Iterable[Record]],
) -> bool:
    """Return whether the first record is a header, by comparing its cell types with the rest."""
    line = rows[0][0]
    first = rows[0][1][:width]
    rest = [cells for _, cells in rows[1:] if len(cells) >= width]
    numbers = [is_number(cell) for cell in first]
    named = [j for j, cell in enumerate(first) if not numbers[j] and not is_missing(cell)]
    if not rest:
        return len(named) == len(first)
    below = [[cells[j] for cells in rest if not is_missing(cells[j])] for j in range(len(first))]
    counted = [cell.strip() for j, cell in enumerate(first) if numbers[j]]
    counting = counts(counted)
    numbered = counting and len(counted) > 1 and counted[0] in ("0", "1")
    fractions = any(not cell.strip().isdigit() for column in below for cell in column)
    if any(below[j] and all(map(is_number, below[j])) for j in named):
        # A header may contain numbers, such as years next to a text name; otherwise this is a data
        # row with a malformed number.
        return not counted or numbered or (counting and (fractions or len(first) > 3))
    if not counted:
        # In text columns, a header cell is a string that does not recur in the data.
        return len(named) > 0 and not any(first[j] in below[j] for j in named)
    is_unusual = not numbered and bool(named) and _are_unlike_values(first, below)
    if not (numbered or is_unusual):
        return False
    if numbered and counted[0] == "1" and (not named or len(rest) == 1):
        # "1,2,3" is an ordinary sample, and in two samples of two classes no name can recur.
        if fractions and len(counted) >= _LONG_COUNT:
            raise _ambiguous(name, line, first)
        return False
    if named:
        for j in named:
            word = first[j].strip()
            # A rare class may recur only far below the first records.
            later = (cells for at, cells in chain(rows, search(word)) if at > line)
            if not below[j] or any(j < len(cells) and cells[j].strip() == word for cells in later):
                return False
        # The name may also be a class with one sample, or the sample's own name.
        has_classes = any(len(set(below[j])) < len(below[j]) for j in named)
        if is_unusual and not has_classes:
            return False
        if is_unusual or (counted[0] == "1" and not (has_classes and len(counted) >= _LONG_COUNT)):
            raise _ambiguous(name, line, first)
    elif len(first) < 3:
        return False
    elif not fractions and len(first) < _LONG_COUNT:
        raise _ambiguous(name, line, first)
    notes.append(f"line {line} is the header, with numeric column names")
    return True


def _are_unlike_values(first: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Return whether the numbers of a line are ascending years, or all far from their columns."""
    indices = [j for j, cell in enumerate(first) if is_number(cell)]
    years = [first[j].strip() for j in indices]
    if len(years) > 1 and all(map(_YEAR.fullmatch, years)) and years == sorted(set(years)):
        return True
    for j in indices:
        first_value, *values = (
            number(cell) or number(cell, ",") or 0.0 for cell in (first[j], *below[j])
        )
        if len(values) < _LONG_COUNT:
            return False
        span = max(values) - min(values)
        if min(values) - span <= first_value <= max(values) + span:
            return False
    return True


def _ambiguous(name: str, line: int, cells: Sequence[str]) -> DataError:
    shown = ", ".join(cells[:_LONG_COUNT]) + (", ..." if len(cells) > _LONG_COUNT else "")
    return DataError(
        f"{name}, line {line}: {shown} may be a header or data; specify which with "
        "header=True or header=False (--header yes or no)"
    )


def counts(cells: Sequence[str]) -> bool:
    """Return whether cells are consecutive integers.

    Example:
        >>> counts(["3", "4", "5"]), counts(["1", "3"])
        (True, False)
    """
    texts = [cell.strip().removesuffix(".0") for cell in cells]
    if not texts or not all(text.isdigit() and text.isascii() for text in texts):
        return False
    values = list(map(int, texts))
    return values == list(range(values[0], values[0] + len(values)))
