"""The header of an edge list, and the columns that hold its nodes, its weights and a row index."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dectool._tables import Record, number
from dectool._tables._dialect import INDEX_NAMES
from dectool._tables._header import check_repetition, counts
from dectool.errors import DataError

_SOURCES = {
    *("source", "src", "from", "from_node", "fromnode", "fromnodeid", "sender", "tail", "start"),
    *("u", "i", "node1", "node_1", "vertex1"),
}
_TARGETS = {
    *("target", "tgt", "dst", "dest", "destination", "to", "to_node", "tonode", "tonodeid"),
    *("receiver", "head", "end", "v", "j", "node2", "node_2", "vertex2"),
}
_WEIGHTS = {"weight", "weights", "w", "w_ij", "wij", "value", "strength"}
_QUANTITY = re.compile(r"weight|cost|dist|length|capacity|bandwidth|latency|delay|count|time|km")
"""Part of the name of a column that holds no nodes."""
_INDEX = re.compile(r"|index|unnamed:_0(\.\d+)?")
_PAIR = re.compile(
    r"(v|var|col|column|node|vertex|person|character|user|id|name)_?[1a],\1_?[2b]"
    r"|origin,dest(ination)?|0,1"
)
"""Usual names of the columns of both nodes, which nodes may have too."""
_NUMBERED = re.compile(r".*(\d|_[a-z])")
LISTED = 3
"""Largest number of columns of an edge list; a table this narrow may also be a matrix."""


class EdgeTable(NamedTuple):
    """The records of the edges, their number of cells, and the indices of the columns."""

    lines: list[Record]
    width: int
    has_header: bool
    source: int
    target: int
    weight: int | None
    kind: int | None


def names_nodes(cells: Iterable[str]) -> bool:
    """Return whether column names include those of a source and a target."""
    names = set(map(_normalize, cells))
    return bool(names & _SOURCES and names & _TARGETS)


def names_edges(cells: Sequence[str]) -> bool:
    """Return whether column names are those of an edge list; one of the columns may be missing."""
    names = set(map(_normalize, cells))
    is_weighted = names & _WEIGHTS and names & (_SOURCES | _TARGETS)
    return names_nodes(cells) or bool(is_weighted) or _normalize(cells[-1]) == "weight"


def may_be_node(cell: str, decimal: str) -> bool:
    """Return whether a cell is a name or an integer."""
    value = number(cell, decimal)
    return value is None or value == round(value)


def ask_for_columns(name: str, what: str) -> DataError:
    """Return the error for a table whose columns can be read in two ways."""
    return DataError(
        f"{name}: {what}; name all columns of an edge list in its first line, as in "
        "index,source,target or source,target,weight"
    )


def find_columns(name: str, table_rows: list[Record], decimal: str) -> EdgeTable:
    """Find the header and the columns of an edge list.

    Raises:
        DataError: They are unclear, the header is repeated, or no edge follows it.
    """
    width = Counter(len(cells) for _, cells in table_rows[1:] or table_rows).most_common(1)[0][0]
    header = _find_header(table_rows, width, decimal)
    lines = table_rows[1:] if header else table_rows
    if not lines:
        raise DataError(f"{name} contains only a header; it must contain edges")
    check_repetition(name, table_rows[0][1] if header else (), lines)
    rows = [cells for _, cells in lines if len(cells) == width]
    is_short = len(header) == width - 1 > 1
    if is_short:
        header = ["", *header]  # R gives its row names no header
    start = 0
    if width == len(header) == LISTED and (is_short or not names_nodes(header)):
        start = int(_has_index(name, header, rows, decimal, is_short=is_short))
        header = header if start or not is_short else header[1:]
    elif len(header) > LISTED:
        while start < len(header) - 2 and _INDEX.fullmatch(header[start]):
            start += 1
    columns = _locate_columns(name, header, start, width, len(table_rows))
    return EdgeTable(lines, width, bool(header), *columns)


def _normalize(name: str) -> str:
    return name.lower().replace(" ", "_")


def _find_header(rows: Sequence[Record], width: int, decimal: str) -> list[str]:
    """Return the names of the columns, if the first line has them."""
    given = rows[0][1]
    first = [*map(_normalize, given)]
    if names_nodes(first):
        return first
    rest = [cells for _, cells in rows[1:] if len(cells) == width and cells[1:] != given[1:]]
    if not rest:
        return []
    nodes = (_normalize(cell) for cells in rest for cell in cells[:2])
    is_pair = len(first) == width and _PAIR.fullmatch(",".join(first[:2]))
    if is_pair and _are_unlike(first[:2], nodes):
        return first
    names = [title for title in first if not _INDEX.fullmatch(title)]
    is_indexed = width > 2 and len(first) == width and _INDEX.fullmatch(first[0])
    if names[:1] == ["0"] and len(names) > 1 and counts(names):  # the default names of pandas
        leading = [cells[0] for _, cells in rows[1:]]
        is_short = len(first) == width - 1 and leading[0] == "0" and counts(leading)
        return first if is_indexed or is_short else []
    if any(number(cell, decimal) is not None for cell in first):
        return []
    if len(first) < width and any(not set(given).isdisjoint(cells) for cells in rest):
        return []  # an edge without its weight
    numbers = (all(number(cells[j], decimal) is not None for cells in rest) for j in range(width))
    return first if is_indexed or len(first) == width - 1 > 1 or any(numbers) else []


def _are_unlike(pair: Sequence[str], nodes: Iterable[str]) -> bool:
    """Return whether no node is one of two names, or is numbered as they are."""
    is_numbered = _NUMBERED.fullmatch(pair[0])
    return not any(node in pair or (is_numbered and _NUMBERED.fullmatch(node)) for node in nodes)


def _has_index(
    name: str, header: Sequence[str], rows: Sequence[list[str]], decimal: str, *, is_short: bool
) -> bool:
    """Return whether three columns are an index and two nodes, and not two nodes and a weight."""
    first, second, third = zip(*rows, strict=True)
    if all(may_be_node(cell, decimal) for cell in second) and not all(
        may_be_node(cell, decimal) for cell in third
    ):
        return False
    is_distinct = len(set(first)) == len(first)
    # As nodes, equal weights would make a star whose center has an edge to itself.
    is_weight = len(set(third)) == 1 and third[0] in second
    if _INDEX.fullmatch(header[0]):
        if header[2] not in _WEIGHTS and not (is_short and (is_weight or not is_distinct)):
            return True
    else:
        has_weight = is_weight or header[2] in _WEIGHTS or _QUANTITY.search(header[2])
        may_be_index = counts(first) or (is_distinct and header[0] in INDEX_NAMES)
        if has_weight or header[0] in _SOURCES or header[1] in _TARGETS or not may_be_index:
            return False
    raise ask_for_columns(name, "the first column may be a row index, or the sources of the edges")


def _locate_columns(
    name: str, header: Sequence[str], start: int, width: int, lines: int
) -> tuple[int, int, int | None, int | None]:
    """Return the column indices of both nodes, of the weight, and of the word "directed"."""
    places = {title: find_index for find_index, title in enumerate(header)}

    def find_index(known: Iterable[str]) -> int | None:
        return next((places[title] for title in places if title in known), None)

    first, second = find_index(_SOURCES), find_index(_TARGETS)
    if first is not None and second is not None:
        return first, second, find_index(_WEIGHTS), find_index(["type"])
    if width == 2 and places.keys() & _WEIGHTS and (first is None) != (second is None):
        raise DataError(
            f"{name} has the columns {' and '.join(places)}, so edges lack one of their "
            "nodes; add its column, such as source,target,weight"
        )
    if width - start not in (2, LISTED):
        raise DataError(
            f"{name} has {lines} lines of {width} values, which is neither a square matrix "
            "(with or without names) nor a list of edges; remove totals and comments from a "
            "matrix, and name the columns of a list in its first line, such as "
            "source,target,weight. Adjacency lists and incidence matrices are not supported"
        )
    return start, start + 1, start + 2 if width - start == LISTED else None, None
