"""Comments in edge lists and matrices, where a "#" may also belong to the name of a node."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple, final

from dectool._tables import Record, number, records
from dectool._tables._lines import SPREADSHEET_ERRORS, is_comment
from dectool.errors import DataError

_RULE = re.compile(r"[\s|:+-]*--[\s|:+-]*")
"""The separator below the header of a Markdown table."""
_QUOTED = re.compile(r'(?<![^\s,;|])"(?:[^"]|"")*"|\{.*?\}')
"""A quoted cell, or the attributes of an edge as NetworkX writes them."""
_SIGN = re.compile(r"(?<=[ \t])#")
_NUMBERED = re.compile(r" # ?\d+(?= *(?:[,;\t|]|$))")
_REMARK = re.compile(r"[ \t]#(?:\s.*|$)")
_SUFFIX = re.compile(r"#(?:[^\s#].*| \w{1,2}| \d+)")
"""What may be the end of a name; a remark such as "# slow link" is none."""
_HASHTAG = re.compile(r"#\w")
_FIX = "put a name in double quotes, or begin a comment with '# ' on a line of its own"


class _Sign(NamedTuple):
    """A "#" after which a line may end: its position, and its cell without and with it."""

    position: int
    bare: str
    whole: str


def drop_comment_lines(lines: Sequence[str]) -> list[str]:
    """Return the lines, with empty ones in place of those that are only a comment."""
    kept = ["" if _is_comment_line(line) else line for line in lines]
    first = next((index for index, line in enumerate(kept) if line.strip()), 0)
    # In "#,from,to", the sign is the header of the row numbers.
    header = re.fullmatch(r"#(([,;])\w.*)", lines[first - 1]) if first else None
    if header and header[1].count(header[2]) == kept[first].count(header[2]) > 1:
        kept[first - 1] = header[1]
    return kept


def simplify(line: str) -> str:
    """Return a line without the uses of "#" that would hide its delimiter."""
    return _REMARK.sub("", _NUMBERED.sub("", _mask(line))) if "#" in line else line


def strip_remarks(name: str, lines: Sequence[str], delimiter: str) -> list[str]:
    """Return the lines without their trailing remarks.

    Raises:
        DataError: A "#" may begin a remark, or belong to a name.
    """
    marked = [index for index, line in enumerate(lines) if "#" in line and _SIGN.search(line)]
    stripped = [*lines]
    if marked:
        remarks = _Remarks(name, lines, delimiter)
        for index in marked:
            stripped[index] = remarks.strip(index)
    return stripped


def check_comment_lines(
    name: str, lines: Sequence[str], rows: Sequence[Record], delimiter: str
) -> None:
    """Raise if a line that was taken for a comment may be an edge of a node such as "#python"."""
    suspects = [
        (line, text)
        for line, text in enumerate(lines, start=1)
        if _HASHTAG.match(text.lstrip()) and _is_comment_line(text)
    ]
    nodes = {cell for _, cells in rows for cell in cells} if suspects else set()
    has_names = bool(suspects) and any(number(cells[0]) is None for _, cells in rows[1:])
    for line, text in suspects:
        cells = _split(_REMARK.sub("", text), delimiter)
        tags = [cell for cell in cells[:2] if _HASHTAG.match(cell)]
        is_below = not rows or line > rows[0][0]
        if len(cells) < 2:
            continue
        # The source of a disabled edge is a node, and between spaces any two words are cells.
        is_new = cells[0][1:] not in nodes and number(cells[0][1:]) is None
        has_target = cells[1] in nodes or (has_names and delimiter != " ")
        is_edge = is_new and has_target and len(cells) == len(rows[-1][1])
        if nodes.intersection(tags) or (is_below and (is_edge or len(tags) == 2)):
            raise DataError(
                f"{name}, line {line}: the '#' of {cells[0]!r} may begin a comment, or belong to "
                f"the name of a node; {_FIX}"
            )


def _is_comment_line(line: str) -> bool:
    start = line.lstrip()
    is_error = start.partition(" ")[0] in SPREADSHEET_ERRORS  # a label may follow it
    return (is_comment(start) and not is_error) or _RULE.fullmatch(line) is not None


def _mask(line: str) -> str:
    """Return a line of the same length, in which quoted text has no "#" and no delimiter."""
    return _QUOTED.sub(lambda quoted: f"{'_' * (len(quoted[0]) - 1)}}}", line)


def _split(text: str, delimiter: str) -> list[str]:
    return [cell.strip() for _, cells in records([text], delimiter, "") for cell in cells]


@final
class _Remarks:
    """Tells remarks from the ends of names, by the cells of a line and the names in the others."""

    def __init__(self, name: str, lines: Sequence[str], delimiter: str) -> None:
        self._name = name
        self._lines = lines
        self._delimiter = delimiter
        self._first = next(index for index, line in enumerate(lines) if line.strip())
        rows = [_split(simplify(line), delimiter) for line in lines if line.strip()]
        self._width = Counter(map(len, rows)).most_common(1)[0][0]
        self._signs = [self._list_signs(index) for index in range(len(lines))]
        self._names: set[str] = set()  # the cells that no reading of a "#" changes
        for line, signs in zip(lines, self._signs, strict=True):
            cells = _split(line[: signs[0].position] if signs else line, delimiter)
            self._names.update(cells[:-1] if signs and signs[0].whole else cells)
        self._families = {node.partition(" #")[0] for node in self._names if " #" in node}
        doubtful = {sign[1:] for signs in self._signs for sign in signs if sign.whole}
        self._variants = Counter(bare for bare, _ in doubtful)

    def strip(self, index: int) -> str:
        """Return a line up to its remark."""
        line = self._lines[index]
        ends = (sign.position for sign in self._signs[index] if self._is_remark(sign, index))
        end = next(ends, None)
        return line if end is None else line[: end - 1]

    def _list_signs(self, index: int) -> list[_Sign]:
        """Return the signs that a line does not need as text; a sure remark has no names."""
        line = self._lines[index]
        masked = _mask(line) if "#" in line else ""
        signs: list[_Sign] = []
        for match in _SIGN.finditer(masked):
            before = masked[: match.start()]
            after = _SIGN.split(masked[match.start() :])[0].split(self._delimiter)[0].rstrip()
            start = before.rfind(self._delimiter) + 1
            bare = line[start : match.start()].strip()
            cells = _split(before, self._delimiter)
            is_text = _SUFFIX.fullmatch(after) and not before.endswith(("  ", "} "))
            is_count = before.strip().isdecimal() and index <= self._first + 1
            is_number = number(bare) is not None or number(bare, ",") is not None
            if is_text and not is_count and sum(map(bool, cells)) + bool(signs) < 2:
                continue  # an edge has two nodes
            if not is_text or is_number or not bare or before.endswith("\t"):
                return [*signs, _Sign(match.start(), "", "")]
            if not len(cells) < self._width == len(_split(simplify(line), self._delimiter)):
                signs.append(_Sign(match.start(), bare, f"{bare} {after}"))
        return signs

    def _is_remark(self, sign: _Sign, index: int) -> bool:
        if not sign.whole or sign.whole in self._names:
            return not sign.whole
        suffix = sign.whole.removeprefix(f"{sign.bare} #")
        is_node = sign.bare in self._names
        if not is_node and (suffix[0].isdigit() or sign.bare in self._families):
            return False
        if suffix.isdigit() if is_node else self._variants[sign.bare] > 1:
            raise DataError(
                f"{self._name}, line {index + 1}: the '#' in {sign.whole!r} may belong to the "
                f"name, or begin a comment; {_FIX}"
            )
        return True
