"""Reading of table columns: in bulk if no cell needs special parsing, otherwise line by line."""

from __future__ import annotations

import functools
import itertools
import math
import os
import sys
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dectool._io._input_files import Source
from dectool._tables._cells import column, is_missing, number
from dectool._tables._dialect import Shape
from dectool._tables._header import check_repetition
from dectool._tables._lines import records
from dectool._tables._missing import sort_marks
from dectool.errors import DataError

_BLOCK = 4096
_LARGE = 4_000_000
"""File size [byte] from which a table is read in bulk."""
_MISSING = "which marks a missing value"
_SWAPPED_MARKS = str.maketrans(",.", ".,")


class Columns(NamedTuple):
    """The values of a table.

    Attributes:
        numbers: Numeric columns, (records, columns); NaN for missing values.
        texts: Text columns, in order; "" for missing values.
    """

    numbers: NDArray[np.float64]
    texts: list[list[str]]


def read(
    source: Source,
    shape: Shape,
    numbers: Sequence[int],
    texts: Mapping[int, Collection[str]],
    *,
    gaps: bool,
) -> Columns:
    """Read selected columns of a table.

    Args:
        source: The file.
        shape: Format of the table.
        numbers: Indices of the numeric columns.
        texts: Indices of the text columns to return, each with the names that it is known to have.
        gaps: Whether values may be missing.

    Raises:
        DataError: A line has too many or too few cells, a cell is not a number, or a value is
            or may be missing. The message gives the file, the line, the value and the fix.
    """
    is_large = not source.plain or os.path.getsize(source.plain) >= _LARGE
    if is_large and shape.delimiter != " " and len(texts) <= 1 and not shape.na_values:
        columns = _read_in_bulk(source, shape, numbers, [*texts])
        if columns is not None:
            return columns
    return _read_by_line(source, shape, numbers, texts, gaps)


def _read_in_bulk(
    source: Source, shape: Shape, numbers: Sequence[int], texts: Sequence[int]
) -> Columns | None:
    """Read with NumPy; ``None`` if a cell needs the line-by-line parser."""
    # NumPy knows only the decimal point, so commas and points are swapped, and back in names.
    swap = _SWAPPED_MARKS if shape.decimal == "," else {}
    names: dict[str, int] = {}

    @functools.cache
    def code(cell: str) -> float:
        name = unicodedata.normalize("NFC", cell.translate(swap).strip())
        # NumPy keeps quotes that follow a space.
        if is_missing(name) or name.startswith('"') or name in shape.names[-1:]:
            raise ValueError(name)
        return float(names.setdefault(name, len(names)))

    # With usecols, NumPy would not check the width of each line; len accepts any cell.
    converters: dict[Any, Any] = dict.fromkeys(set(range(shape.width)) - set(numbers), len)
    converters.update(dict.fromkeys(texts, code))
    with source.text() as stream:
        try:
            table = np.loadtxt(
                (line.translate(swap) for line in stream) if swap else stream,
                delimiter=shape.delimiter.translate(swap),
                skiprows=shape.skip,
                ndmin=2,
                comments=None,
                quotechar='"',
                converters=converters,
            )
        except UnicodeError:
            raise
        except ValueError:
            return None
    if not np.isfinite(table).all():
        return None
    header = [*map(number, shape.names)]
    if header and None not in header:  # it may be repeated
        is_like = table[:, list(numbers)] == np.array(header)[list(numbers)]
        if is_like.all(axis=1).any():
            return None
    known = list(names)
    named = [[known[int(value)] for value in table[:, index]] for index in texts]
    in_order = list(numbers) == list(range(table.shape[1]))  # then no copy is needed
    return Columns(table if in_order else table[:, list(numbers)], named)


def _read_by_line(
    source: Source,
    shape: Shape,
    numbers: Sequence[int],
    texts: Mapping[int, Collection[str]],
    gaps: bool,
) -> Columns:
    blocks: list[NDArray[np.float64]] = []
    named: dict[int, list[str]] = {index: [] for index in texts}
    first_lines: dict[int, dict[str, int]] = {index: {} for index in texts}
    with source.text() as stream:
        lines = itertools.islice(stream, shape.skip, None)
        remaining = records(lines, shape.delimiter, source.name, shape.skip)
        while block := list(itertools.islice(remaining, _BLOCK)):
            check_repetition(source.name, shape.names, block)
            for line, cells in block:
                _check_width(source, shape, line, cells)
            faults: list[tuple[int, int, str, str]] = []
            blocks.append(_parse_numbers(shape, block, numbers, gaps, faults))
            if faults:
                raise _cell_error(source, shape, *min(faults))
            for index, words in named.items():
                for line, cells in block:
                    word = sys.intern(unicodedata.normalize("NFC", cells[index].strip()))
                    first_lines[index].setdefault(word, line)
                    words.append(word)
    for index, missing in _find_missing(source, shape, first_lines, texts, gaps).items():
        named[index] = ["" if word in missing else word for word in named[index]]
    return Columns(np.concatenate(blocks), [*named.values()])


def _find_missing(
    source: Source,
    shape: Shape,
    first_lines: dict[int, dict[str, int]],
    known: Mapping[int, Collection[str]],
    gaps: bool,
) -> dict[int, set[str]]:
    """Return the missing values of each text column, given the first line of each of its cells."""
    missing = {}
    ambiguous = []
    for index, lines in first_lines.items():
        missing[index], doubtful = sort_marks(lines, known[index], shape.na_values)
        ambiguous += [(lines[word], index, word) for word in doubtful]
    faults = [
        (first_lines[j][word], j, word) for j in missing for word in missing[j] & {*first_lines[j]}
    ]
    if ambiguous:
        line, index, word = min(ambiguous)
        sure = sorted({word for *_, word in faults} - {"", *(word for *_, word in ambiguous)})
        raise DataError(
            f"{source.name}, line {line}: {word!r} in {shape.column(index)} may be a name or a "
            f"missing value; pass na_values={sure} if it is a name, or na_values={[*sure, word]} "
            "if it is missing (--na-values)"
        )
    if faults and not gaps:
        raise _cell_error(source, shape, *min(faults), _MISSING)
    return missing


def _check_width(source: Source, shape: Shape, line: int, cells: list[str]) -> None:
    count = len(cells)
    if count < shape.width or (count > shape.width and "".join(cells[shape.width :]).strip()):
        fix = "every line must have as many values as the first"
        if any("\\" in cell for cell in cells) and any('"' in cell for cell in cells):
            fix = 'write a quotation mark in a cell as "", not as \\" (in R, qmethod="double")'
        raise DataError(
            f"{source.name}, line {line}: {count} values, where the first line has {shape.width}; "
            f"{fix}"
        )


def _parse_numbers(
    shape: Shape,
    block: list[tuple[int, list[str]]],
    numbers: Sequence[int],
    gaps: bool,
    faults: list[tuple[int, int, str, str]],
) -> NDArray[np.float64]:
    """Parse the numeric columns of a block; add the first error of each column to ``faults``."""
    table = np.empty((len(block), len(numbers)))
    listed = shape.na_values or ()
    codes = set(map(number, listed)) - {None}  # -999 is also -999.0
    for k, index in enumerate(numbers):
        unit = shape.units[index]
        cells = [
            record[index] if unit is None else unit.strip(record[index]) for _, record in block
        ]
        plain = None if listed else column(cells, shape.decimal)
        if plain is not None:
            table[:, k] = plain
            continue
        for row, cell in enumerate(cells):
            value = number(cell, shape.decimal)
            is_listed = block[row][1][index].strip() in listed or value in codes
            if gaps and (is_listed or (value is None and is_missing(cell))):
                value = math.nan
            elif is_listed:
                faults.append((block[row][0], index, cell.strip(), _MISSING))
                break
            elif value is None or not math.isfinite(value):
                faults.append((block[row][0], index, cell.strip(), _describe_invalid(cell)))
                break
            table[row, k] = value
    return table


def _describe_invalid(cell: str) -> str:
    try:
        finite = math.isfinite(float(cell))
    except ValueError:
        finite = True
    return "which is not a number" if finite else "which is not finite"


def _cell_error(
    source: Source, shape: Shape, line: int, index: int, cell: str, why: str
) -> DataError:
    what = f"contains {cell!r}, {why}" if cell else "is empty"
    is_text = shape.kinds[index] == "text"
    fix = f"write a {'name' if is_text else 'finite number'} there, or remove the line"
    if is_missing(cell) or why == _MISSING:
        fix += "; missing='drop' (--gaps drop) drops such lines"
        if is_text and cell and shape.na_values is None:
            fix += ", and na_values=[] (--na-values '') reads it as a name"
    elif number(cell, "," if shape.decimal == "." else ".") is not None:
        fix += f"; the decimal mark of the other values is {shape.decimal!r}"
    return DataError(f"{source.name}, line {line}: column {index + 1} {what}; {fix}")
