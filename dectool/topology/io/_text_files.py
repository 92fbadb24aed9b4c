"""Graphs in text files: edge lists, and matrices as tables."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool._tables import (
    TRUTHS,
    Record,
    find_delimiter,
    is_missing,
    marks,
    number,
    preamble,
    records,
)
from dectool._tables._lines import SPREADSHEET_ERRORS
from dectool.errors import DataError
from dectool.topology._repair import is_stochastic
from dectool.topology._validation import as_csr
from dectool.topology.io._comments import (
    check_comment_lines,
    drop_comment_lines,
    simplify,
    strip_remarks,
)
from dectool.topology.io._counts import Counted, split_counts
from dectool.topology.io._edge_columns import (
    LISTED,
    ask_for_columns,
    find_columns,
    may_be_node,
    names_edges,
    names_nodes,
)
from dectool.topology.io._edge_list import Link, Listed, mix_links
from dectool.topology.io._labels import Named, match_columns
from dectool.topology.io._unsupported import check_structure

_BRACKETS = re.compile(r"\[([^\[\]]+)\]")
_ATTRIBUTE = re.compile(r"""["']weight["']: *(?:np\.\w+\()?["']?([^,})"']+)""")
_ABOVE = 5
"""Number of leading records that may be titles."""


def read_text(name: str, text: str) -> Listed | Named:
    """Parse an edge list, or a table into a matrix with its names.

    Args:
        name: Name of the file, for messages.
        text: Its content.

    Raises:
        DataError: The text is neither an edge list nor a matrix.
    """
    if text.lstrip().startswith("["):  # a printed NumPy matrix, or nested JSON lists
        text = "\n".join(row.replace("\n", " ") for row in _BRACKETS.findall(text))
    given = text.split("\n")
    above = preamble(given)
    lines = drop_comment_lines(given)
    uncounted = [line for line in map(simplify, lines) if not line.strip().isdecimal()]
    delimiter = above.delimiter or find_delimiter(uncounted, name)
    lines = strip_remarks(name, lines, delimiter)
    check_structure(name, text, lines)
    if any("{" in line for line in lines):
        return _parse_networkx(name, lines)
    if above.delimiter:
        lines[: above.lines] = [""] * above.lines
    rows = [
        (line, [unicodedata.normalize("NFC", cell.strip()) for cell in cells])
        for line, cells in records((f"{line}\n" for line in lines), delimiter, name)
    ]
    check_comment_lines(name, given, rows, delimiter)
    if not rows:
        raise DataError(f"{name} is empty; it must contain edges, or a matrix")
    rows = rows[_count_titles(rows) :]
    counted = split_counts(name, rows)
    rows = counted.records
    mark = marks(cell for _, cells in rows for cell in cells)
    decimal = "," if mark.comma is not None and mark.point is None else "."
    if not names_edges(rows[0][1]):
        if (matrix := _parse_matrix(rows, decimal)) is not None:
            _check_not_indexed(name, rows, matrix.values)
            return matrix
        _check_entries(name, rows, decimal)
    return _parse_edges(name, counted, decimal)


def _count_titles(rows: Sequence[Record]) -> int:
    """Return the number of records above the header, or else above the data."""
    for index, (_, cells) in enumerate(rows[:_ABOVE]):
        if names_nodes(cells):
            return index
    for index, (_, cells) in enumerate(rows[:_ABOVE]):
        if sum(map(bool, cells)) != 1 or number(max(cells)) is not None:
            return index
    return 0


def _parse_networkx(name: str, lines: Sequence[str]) -> Listed:
    """Parse the output of networkx.write_edgelist: "1 2 {'weight': 0.5}". Nodes stay strings."""
    rows, weights = [], {}
    for line, text in enumerate(lines, start=1):
        ends, brace, attributes = text.strip().partition("{")
        cells = ends.rstrip()[:-1].split(",") if ends.rstrip().endswith(",") else ends.split()
        if brace and (len(cells) != 2 or not attributes.endswith("}")):
            raise DataError(
                f"{name}, line {line}, is not an edge in the format of networkx.write_edgelist; "
                "write two nodes and their attributes, as in 1 2 {'weight': 0.5}"
            )
        if cells:
            rows.append((line, [cell.strip() for cell in cells]))
        if weight := _ATTRIBUTE.search(attributes):
            weights[line] = number(weight[1])
    is_edge = "{" in lines[rows[0][0] - 1]  # counts have no attributes
    counted = Counted(rows) if is_edge else split_counts(name, rows)
    for line, cells in counted.records:
        if len(cells) != 2:
            raise DataError(f"{name}, line {line}: {len(cells)} values; it must contain two nodes")
    links = [Link(u, v, weights.get(line), line) for line, (u, v) in counted.records]
    nodes = [*(node for link in links for node in link[:2]), *map(str, counted.isolated)]
    return Listed({node: {} for node in nodes}, links)


def _parse_matrix(rows: Sequence[Record], decimal: str) -> Named | None:
    """Return the matrix of a table, if it is one: as many rows of numbers as columns."""
    table = [cells for _, cells in rows]
    if len(table) > 1 and len(table[0]) == len(table[1]) - 1 == len(table) - 1:
        table[0] = ["", *table[0]]  # R omits the header of the row names
    width = len(table[0])
    if any(len(cells) != width for cells in table):
        return None
    named = number(table[0][0], decimal) is None
    layouts = [(0, 0), (1, 0), (0, 1)]  # rows of a header, and columns of names
    if named:
        layouts.insert(0, (1, 1))
    for header, names in layouts:
        if len(table) - header == width - names > 0:
            matrix = _parse_square(table, header, names, decimal)
            if matrix is not None:
                return matrix
    if width > 2 and not any(cells[-1] for cells in table):  # a delimiter ends each line
        return _parse_matrix([(line, cells[:-1]) for line, cells in rows], decimal)
    return None


def _check_not_indexed(name: str, rows: Sequence[Record], values: Any) -> None:
    """Raise if a matrix of three nodes may as well be three weighted edges with a row index."""
    if values.shape != (LISTED, LISTED) or [cells[0] for _, cells in rows[1:]] != [*"012"]:
        return
    is_binary = np.isin(values, (0, 1)).all()
    is_usual = is_binary or (values == values.T).all() or is_stochastic(as_csr(values))
    has_nodes = (values[:, :2] % 1 == 0).all() and (values[:, 0] != values[:, 1]).all()
    if has_nodes and values[:, 2].all() and not is_usual:
        raise ask_for_columns(name, "the table may be a matrix, or edges with a row index")


def _check_entries(name: str, rows: Sequence[Record], decimal: str) -> None:
    """Reject a square table with a few non-numeric cells; the error names the first."""
    width = len(rows[0][1])
    if width <= LISTED or len(rows) != width:
        return
    first = rows[0][1]
    named = int(not first[0] or sum(number(cell, decimal) is None for cell in first) > 1)
    cells = [(line, cell) for line, row in rows[named:] for cell in row[named:]]
    bad = [(line, cell) for line, cell in cells if _parse_entry(cell, decimal) is None]
    if 0 < 2 * len(bad) < len(cells):
        line, cell = bad[0]
        raise DataError(
            f"{name}, line {line}: {cell!r} is not a number; enter a weight, or 0 where "
            "there is no edge"
        )


def _parse_square(
    table: Sequence[list[str]], header: int, names: int, decimal: str
) -> Named | None:
    """Return the matrix without header row and name column, if all cells are numbers or blank."""
    rows = [[_parse_entry(cell, decimal) for cell in row[names:]] for row in table[header:]]
    if any(value is None for row in rows for value in row):
        return None
    values = np.array(rows, dtype=np.float64)
    counted = tuple(range(len(rows)))
    of_rows = _parse_labels([row[0] for row in table[header:]]) if names else counted
    of_columns = _parse_labels(table[0][names:]) if header else counted
    if len(set(of_rows)) < len(rows) or len(set(of_columns)) < len(rows):
        return None
    narrow = len(table[0]) <= LISTED + (names > header)
    if narrow and all(may_be_node(cell, decimal) for row in table[header:] for cell in row[:2]):
        # It could also be an edge list.
        if not ((values == 0) | (values == 1)).all() and not is_stochastic(as_csr(values)):
            return None
        if header != names and counted != (of_columns if header else of_rows):
            return None
    indices, labels = match_columns(of_rows, of_columns)
    return Named(values[:, list(indices)], labels)


def _parse_entry(cell: str, decimal: str) -> float | None:
    return TRUTHS[cell.lower()] if cell.lower() in TRUTHS else number(cell or "0", decimal)


def _parse_labels(cells: Sequence[str]) -> tuple[Any, ...]:
    """Return the labels as integers if all of them are integers, otherwise as strings."""
    numbers = [_to_int(cell) for cell in cells]
    return tuple(cells) if None in numbers else tuple(numbers)


def _to_int(cell: str) -> int | None:
    """Parse an integer, also written as 2.0 or 2.00e+00, or return None; "007" is a name."""
    if cell.isdecimal():
        return int(cell) if cell[0] != "0" or cell == "0" else None
    value = number(cell) if cell[:1].isdigit() and not cell.isalnum() else None
    return int(value) if value is not None and value == round(value) else None


def _parse_edges(name: str, counted: Counted, decimal: str) -> Listed:
    lines, width, has_header, first, second, weight, kind = find_columns(
        name, counted.records, decimal
    )
    for line, cells in lines:
        if len(cells) <= max(first, second, kind or 0) or any(cells[width:]):
            raise DataError(
                f"{name}, line {line}: {len(cells)} values, where others have {width}; it "
                "must contain two nodes, and a weight if the others do, or be a row of a square "
                "matrix. Adjacency lists are not supported"
            )
    nodes = _parse_labels([cells[index] for _, cells in lines for index in (first, second)])
    # Among numeric nodes, "n/a" is a missing value; among named ones it may be a name.
    numbered = isinstance(nodes[0], str) and 2 * sum(_to_int(n) is not None for n in nodes) > len(
        nodes
    )
    arcs: list[Link] = []
    edges: list[Link] = []
    for k, (line, cells) in enumerate(lines):
        u, v = nodes[2 * k], nodes[2 * k + 1]
        for node in (u, v):
            if node == "" or (numbered and _to_int(node) is None and _is_none(node)):
                raise DataError(f"{name}, line {line}: {node!r} is not a node name; enter one")
        given = cells[weight] if weight is not None and weight < len(cells) else ""
        value = None if is_missing(given) else number(given, decimal)
        if value is None and not is_missing(given):
            raise DataError(
                f"{name}, line {line}: the weight {given!r} is not a number; enter a numeric weight"
            )
        one_way = kind is not None and cells[kind].lower() == "directed"
        (arcs if one_way else edges).append(Link(u, v, value, line))
    if nodes[::2] == nodes[1::2]:
        raise DataError(f"{name} has no edge between two nodes; add edges, or provide a matrix")
    if not has_header and len(lines) > width == LISTED and _are_signs(lines):
        raise DataError(
            f"{name} has {len(lines)} lines of 3 values that are 0 or ±1, like an incidence "
            "matrix, which is not supported; write a square adjacency matrix, or an edge list"
        )
    named: dict[Any, dict[str, Any]] = {node: {} for node in (*nodes, *counted.isolated)}
    has_names = isinstance(nodes[0], str) and not has_header and len(lines) > 1
    is_apart = has_names and set(nodes[:2]).isdisjoint(nodes[2:])
    return Listed(named, mix_links(arcs, edges), True if arcs else None, is_apart)


def _are_signs(lines: Sequence[Record]) -> bool:
    return all(number(cell) in (-1, 0, 1) for _, cells in lines for cell in cells)


def _is_none(node: str) -> bool:
    return is_missing(node) or node.startswith(SPREADSHEET_ERRORS)
