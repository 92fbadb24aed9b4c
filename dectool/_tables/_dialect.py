"""Detection of a table's format: delimiter, decimal mark, header, and columns without data."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from dectool._io._input_files import Source
from dectool._tables._cells import (
    THREE_DIGITS,
    TRUTHS,
    Unit,
    is_missing,
    marks,
    number,
    simplify_unit,
    unit_of,
)
from dectool._tables._header import TableHeader, counts, find_header, width_of
from dectool._tables._lines import (
    COMPARED,
    DELIMITERS,
    find_delimiter,
    preamble,
    read_head,
    records,
    search_records,
)
from dectool._tables._missing import find_signs
from dectool.errors import ArgumentError, DataError

INDEX_NAMES = frozenset(["index", "id", "no", "no.", "nr", "row", "row_id", "rowid", "rownames"])
_SAVED_INDEX = re.compile(r"Unnamed: 0.*", re.IGNORECASE)
_GRADES = 5
"""Number of classes in the scale --, -, 0, +, ++."""
_COUNTED = 5
"""Minimum number of records for an unnamed column of consecutive integers to count as an index."""


@dataclass(frozen=True)
class Shape:
    """Format of a table.

    Attributes:
        delimiter: Character between cells; " " for any number of spaces and tabs.
        decimal: Decimal mark, "." or ",".
        skip: Number of lines before the first data record.
        names: Names of the columns, or empty.
        width: Number of cells in a record.
        kinds: Kind of each column: "number", "truth", "text", "empty", or "missing" if it has
            only marks such as "?".
        units: Prefix and suffix of the numbers of each column, such as "$" or "cm".
        indices: Positions of the row index columns.
        notes: Descriptions of what was guessed.
        decimal_basis: "known"; "assumed" if a point was read as the decimal mark, but may separate
            thousands; or "unused" if no number shows the mark.
        unit_names: The unit of each column, from its cells or from below its name; "" if it has
            none, and ``None`` if it has no numbers.
        na_values: The cells that the user has declared missing.
    """

    delimiter: str
    decimal: str
    skip: int
    names: tuple[str, ...]
    width: int
    kinds: tuple[str, ...]
    units: tuple[Unit | None, ...]
    indices: range
    notes: tuple[str, ...]
    decimal_basis: str
    unit_names: tuple[str | None, ...]
    na_values: tuple[str, ...] | None

    def column(self, index: int) -> str:
        """Return the name of a column for messages."""
        name = self.names[index] if self.names else ""
        return f"column {index + 1} ({name})" if name else f"column {index + 1}"


def shape(
    source: Source,
    *,
    delimiter: str | None = None,
    decimal: str | None = None,
    header: bool | None = None,
    na_values: tuple[str, ...] | None = None,
    usual: tuple[str | None, str] | None = None,
) -> Shape:
    """Detect the format of a table; arguments that are not None override the detection.

    ``usual`` has the name of the delimiter and the decimal mark of a related file.

    Raises:
        DataError: The file is empty, or its numbers are ambiguous.
        ArgumentError: An argument has an invalid value.
    """
    if delimiter is not None and len(delimiter) != 1:
        raise ArgumentError(f"delimiter={delimiter!r} must be one character, such as ';'")
    if decimal not in (None, ".", ","):
        raise ArgumentError(f"decimal={decimal!r} must be '.' or ','")
    lines = read_head(source)
    above = preamble(lines)
    lines = lines[above.lines :]
    delimiter = delimiter or above.delimiter or find_delimiter(lines, source.name)
    rows = list(itertools.islice(records(lines, delimiter, source.name, above.lines), COMPARED))
    if not rows:
        raise DataError(f"{source.name} is empty; it must contain one sample per line")
    width = width_of(rows)
    comment = above.comment
    if comment is not None:
        comment = next(records(comment[1], delimiter, source.name, comment[0] - 1), None)
    notes: list[str] = []
    search = partial(search_records, source, delimiter)
    top = find_header(source.name, rows, width, comment, header, notes, search)
    if not top.data:
        raise DataError(
            f"{source.name} contains a header only; it must contain one sample per line"
        )
    if 0 < len(top.names) < width:
        raise DataError(
            f"{source.name}: the header has {len(top.names)} names, where most lines have {width} "
            "values; every line must have as many values as there are names"
        )
    columns = [[cells[j] for _, cells in top.data if j < len(cells)] for j in range(width)]
    if na_values:
        columns = [["?" if cell.strip() in na_values else cell for cell in c] for c in columns]
    if len(rows) == COMPARED:
        _find_late_values(source, delimiter, rows[-1][0], columns, na_values or ())
    units = tuple(map(unit_of, columns))
    for index, unit in enumerate(units):
        if unit is not None:
            columns[index] = [unit.strip(cell) for cell in columns[index]]
    basis = "known"
    if decimal is None:
        decimal, basis = _detect_decimal(source.name, columns, delimiter, usual)
    kinds = tuple(_detect_kind(column, decimal) for column in columns)
    return Shape(
        delimiter,
        decimal,
        top.skip,
        top.names,
        width,
        kinds,
        units,
        _find_saved_indices(top, columns) or _detect_index(top.names, columns, notes),
        tuple(notes),
        basis,
        tuple(_name_units(kinds, units, top.units)),
        na_values,
    )


def _find_late_values(
    source: Source, delimiter: str, skip: int, columns: list[list[str]], na_values: Sequence[str]
) -> None:
    """Add values from further down to the columns that have none in the first lines."""
    wanted = {j: COMPARED for j, column in enumerate(columns) if all(map(is_missing, column))}
    with source.text() as stream:
        lines = itertools.islice(stream, skip, None) if wanted else ()
        for _, cells in records(lines, delimiter, source.name, skip):
            for j in [j for j in wanted if j < len(cells)]:
                if not (is_missing(cells[j]) or cells[j].strip() in na_values):
                    columns[j].append(cells[j])
                    wanted[j] -= 1
            if not any(wanted.values()):
                return
            wanted = {j: left for j, left in wanted.items() if left}


def _name_units(
    kinds: Sequence[str], units: Sequence[Unit | None], below: Sequence[str]
) -> Iterator[str | None]:
    for index, (kind, unit) in enumerate(zip(kinds, units, strict=True)):
        name = "".join(unit or below[index : index + 1])
        yield simplify_unit("" if is_missing(name) else name) if kind == "number" else None


def _detect_decimal(
    name: str,
    columns: Sequence[Sequence[str]],
    delimiter: str,
    usual: tuple[str | None, str] | None,
) -> tuple[str, str]:
    """Return the decimal mark, and :attr:`Shape.decimal_basis`."""
    point, comma, either = marks(cell for column in columns for cell in column)
    if comma is not None and point is None:
        return ",", "known"
    if point is not None and not THREE_DIGITS.fullmatch(point):
        return ".", "known"
    if usual is not None:
        # Commas between cells go with a decimal point, and semicolons often with a decimal comma.
        differs = usual[0] != DELIMITERS.get(delimiter, delimiter)
        if not (differs and (delimiter, usual[1]) in ((",", ","), (";", "."))):
            return usual[1], "known"
    if delimiter == ",":
        return ".", "known" if point or either else "unused"
    if either is not None and point is None:
        raise DataError(
            f"{name}: {either!r} may be {either.replace(',', '.')} or {either.replace(',', '')}, "
            "and no other number resolves the ambiguity; specify which with decimal=',' or "
            "decimal='.' (--decimal)"
        )
    return ".", "assumed" if point else "unused"


def _detect_kind(column: Sequence[str], decimal: str) -> str:
    signs = find_signs([cell.strip() for cell in column])
    given = [cell for cell in column if not is_missing(cell) or cell.strip() in signs]
    if not given:
        return "missing" if any(cell.strip() for cell in column) else "empty"
    numbers = sum(number(cell, decimal) is not None for cell in given)
    is_scale = signs and len(set(given)) <= _GRADES
    if 2 * numbers >= len(given) and not is_scale:
        return "number"
    return "truth" if all(cell.strip().lower() in TRUTHS for cell in given) else "text"


def _find_saved_indices(top: TableHeader, columns: Sequence[Sequence[str]]) -> range:
    """Return the leading columns that pandas or R has saved as an index, maybe several times."""
    count = int(top.row_names)
    while count < len(top.names) - 2:
        name = top.names[count]
        cells = [cell.strip().removesuffix(".0") for cell in columns[count]]
        is_first = not any(map(any, columns[:count]))  # a row of Markdown begins with a delimiter
        # Rows that are drawn with replacement, or concatenated, repeat their numbers.
        has_numbers = bool(top.names[count + 1]) and all(map(str.isdigit, cells))
        is_index = has_numbers or len(set(cells)) == len(cells) or not any(cells)
        if not (is_index and (_SAVED_INDEX.fullmatch(name) or (is_first and not name))):
            break
        count += 1
    return range(count if any(map(any, columns[:count])) else 0)


def _detect_index(
    names: Sequence[str], columns: Sequence[Sequence[str]], notes: list[str]
) -> range:
    """Return the position of a column that numbers the rows, if there is one."""
    if len(columns) < 3:
        return range(0)
    for index, column in enumerate(columns):
        cells = [cell.strip().removesuffix(".0") for cell in column]
        if len(set(cells)) < len(cells):
            continue
        name = names[index].lower() if names else None
        numbers = name in INDEX_NAMES and all(cell.isdigit() for cell in cells)
        if numbers or (name is not None and name.endswith("id") and counts(cells)):
            notes.append(f"column {index + 1} ({names[index]}) is a row index and is ignored")
            return range(index, index + 1)
        unnamed = index == 0 and name is None and len(cells) >= _COUNTED
        if unnamed and cells[0] in ("0", "1") and counts(cells):
            notes.append("column 1 is a row index and is ignored")
            return range(1)
    return range(0)
