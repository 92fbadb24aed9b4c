"""Splitting of a file into records, detection of the delimiter, and lines above the table."""

from __future__ import annotations

import csv
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from dectool._io._input_files import Source
from dectool._tables._cells import is_number, is_quantity
from dectool.errors import DataError

Record = tuple[int, list[str]]
"""A record's 1-based line number and its cells."""

DELIMITERS = {",": "comma", ";": "semicolon", "\t": "tab", "|": "bar", " ": "spaces"}
_STRONG = {";", "\t", "|"}
"""Delimiters that rarely occur inside numbers and text."""
COMPARED = 100
"""Number of records from which the format is detected."""

_SAMPLE = 1 << 18
_MOST = 1 << 26
_DIRECTIVE = re.compile(r'"?sep=(.?)"?[,;\t|]*', re.IGNORECASE)
"""The line with which spreadsheets declare the delimiter."""
_ATTRIBUTE = re.compile(r"""@attribute\s+((['"])(.+?)\2|\S+)""", re.IGNORECASE)
"""The declaration of a column in Weka's ARFF."""
_COMMENTS = ("#", "%", "//")
_FENCE = "```"
SPREADSHEET_ERRORS = (
    "#DIV/0!", "#N/A", "#NAME?", "#NULL!", "#NUM!", "#REF!", "#VALUE!", "#SPILL!", "#CALC!",
    "#ERROR!", "#NV", "#WERT!", "#ZAHL!", "#BEZUG!", "#VALEUR!", "#NOMBRE!", "#N/D", "#¡DIV/0!",
    "#¡VALOR!",
)  # fmt: skip
"""Error values that spreadsheets write into cells, in English and some other languages."""
_ERROR_CELL = re.compile(
    rf"({'|'.join(map(re.escape, SPREADSHEET_ERRORS))})( *[,;\t|#]| +[-+.\d]|$)"
)


def records(lines: Iterable[str], delimiter: str, name: str, skipped: int = 0) -> Iterator[Record]:
    """Yield the records that are not empty.

    Args:
        lines: Lines of the file.
        delimiter: Character between cells; " " for any number of spaces and tabs.
        name: Name of the file, for messages.
        skipped: Number of lines of the file that precede ``lines``.

    Raises:
        DataError: A cell is too long.
    """
    if delimiter == " ":
        lines = (line.replace("\t", " ").strip() + "\n" for line in lines)
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    try:
        for cells in reader:
            if any(cell and not cell.isspace() for cell in cells) and cells[0][:3] != _FENCE:
                yield reader.line_num + skipped, cells
    except csv.Error as error:
        raise DataError(
            f"{name}, line {reader.line_num + skipped}: {error}; is this a table, and is every "
            "quotation mark closed?"
        ) from None


def search_records(source: Source, delimiter: str, text: str) -> Iterator[Record]:
    """Yield the records of a file that contain a text, without splitting the other lines."""
    with source.text() as stream:
        for skipped, line in enumerate(stream):
            if text in line:
                yield from records([line], delimiter, source.name, skipped)


def read_head(source: Source) -> list[str]:
    """Return the first lines of a file, enough to detect the format."""
    with source.text() as stream:
        text, size = stream.read(_SAMPLE), _SAMPLE
        while len(text) == size and text.count("\n") < 20 and size < _MOST:
            text += stream.read(size)
            size *= 2
    lines = text.split("\n")
    last = lines.pop()
    # Unless the whole file was read, the last line may be truncated.
    if last and len(text) < size:
        lines.append(last)
    return [line + "\n" for line in lines]


class Preamble(NamedTuple):
    """The lines above a table.

    Attributes:
        lines: Number of these lines.
        delimiter: The delimiter that one of them declares, as spreadsheets do.
        comment: The last comment and its line number; it may contain the header.
    """

    lines: int
    delimiter: str | None
    comment: Record | None


def is_comment(text: str) -> bool:
    """Return whether a stripped line is a comment, and no row that starts with an error value.

    Example:
        >>> is_comment("#N/A marks a gap"), is_comment("#N/A,2")
        (True, False)
    """
    return text.startswith(_COMMENTS) and not _ERROR_CELL.match(text)


def preamble(lines: Sequence[str]) -> Preamble:
    """Parse the comments, delimiter directives and ARFF declarations above a table.

    Example:
        >>> preamble(["sep=;", "a;b"])
        Preamble(lines=1, delimiter=';', comment=None)
    """
    delimiter = comment = None
    skip = 0
    attributes: list[str] = []
    for line, text in enumerate(map(str.strip, lines), start=1):
        directive = _DIRECTIVE.fullmatch(text)
        attribute = _ATTRIBUTE.match(text)
        if directive and delimiter is None:
            delimiter = directive[1] or "\t"  # a tab was removed by strip
        elif attribute:
            attributes.append(attribute[3] or attribute[1])
            delimiter, comment = ",", (line, [",".join(attributes)])
        elif text.lower().startswith(("@relation", "@data")):
            pass
        elif is_comment(text):
            comment = (line, [text.lstrip("#%/ ")])
        elif text and not text.startswith(_FENCE):
            break
        skip = line
    return Preamble(skip, delimiter, comment)


def _has_other_delimiter(words: Sequence[str]) -> bool:
    """Return whether a line that is split at spaces has names such as those in "Rack 1,Rack 2"."""
    unquoted = (word for word in words if " " not in word)
    return not is_number(words[0]) and any(re.search(r"[,;](?!\d)", word) for word in unquoted)


def find_delimiter(lines: Sequence[str], name: str) -> str:
    """Detect the delimiter that gives the most consistent row width and the most numeric cells."""
    best, chosen = 0.0, ","
    for delimiter in DELIMITERS:
        try:
            rows = [c for _, c in itertools.islice(records(lines, delimiter, name), COMPARED)]
        except DataError:
            continue
        if not rows:
            break
        width = Counter(map(len, rows)).most_common(1)[0][0]
        if width < 2:
            continue
        alike = [cells for cells in rows if len(cells) == width]
        cells = [cell for record in (alike[1:] or alike) for cell in record if cell.strip()]
        numbers = sum(map(is_quantity, cells)) / max(len(cells), 1)
        # "red;0,5" must be split at the semicolon, not into "red;0" and "5".
        whole = sum(not _STRONG & set(cell) for cell in cells) / max(len(cells), 1)
        if delimiter == " " and all(map(_has_other_delimiter, alike)):
            continue
        score = len(alike) / len(rows) * (0.1 + numbers) * whole
        # Near ties go to the delimiter that comes first in DELIMITERS.
        if score > best * 1.001:
            best, chosen = score, delimiter
    return chosen
