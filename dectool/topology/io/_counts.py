"""The numbers of nodes and edges that some files give above an edge list or a matrix."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from dectool._tables import Record, number
from dectool.errors import DataError
from dectool.topology.io._edge_list import number_nodes

_LABEL = re.compile(r"\b(?:nodes|vertices|edges|links|arcs)\b[:=]?|\b[nm] *[:=]", re.IGNORECASE)


class Counted(NamedTuple):
    """The records below the counts, and the nodes that no edge names."""

    records: list[Record]
    isolated: Sequence[int] = ()


def split_counts(name: str, found: list[Record]) -> Counted:
    """Remove the counts above a table, if it has any and they agree with it.

    They are "nodes", "edges", "nodes edges" in one line or two, "nodes nodes edges" as in Matrix
    Market, or the shape of a matrix.

    Raises:
        DataError: The first line can only be a count, and disagrees with the rest; or it may be
            either the counts or an edge.
    """
    counts, start = _parse_counts(found[0][1]), 1
    if len(counts) == 1 and len(found) > 2 and len(second := _parse_counts(found[1][1])) == 1:
        counts, start = counts + second, 2
    rows = [cells for _, cells in found[start:]]
    if not counts or not rows:
        return Counted(found)
    if any(len(cells) < 2 for cells in rows):
        return Counted(found[start:] if len(counts) == start else found)  # the row is reported
    first = [cell for cell in found[0][1] if cell]
    # Only a line that is shaped like the others can be an edge, or a row of a matrix.
    alike = len(first) == len(counts) == max(sum(map(bool, cells)) for cells in rows) > 1
    alike = alike and all(number(cell) is not None for cell in first)
    n = counts[0]
    if counts in ([n], [n, n]) and n > 2 and len(rows) == n and len(rows[0]) >= n and not alike:
        return Counted(found[start:])
    if len(counts) == 3 and counts[1] == n and counts[2] > 1:
        counts = counts[1:]
    pairs = [(_parse_node(cells[0]), _parse_node(cells[1])) for cells in rows]
    nodes, arcs = {node for pair in pairs for node in pair}, set(pairs)
    edges = {len(pairs)}
    if both := all((v, u) in arcs for u, v in arcs):
        edges.add(len({frozenset(pair) for pair in arcs}))
    if len(counts) == 1 and n in edges:
        return Counted(found[start:])
    if counts == [len(pairs), len(nodes)] and n > len(nodes) + 1:
        counts.reverse()
    if len(counts) < 3 and edges.issuperset(counts[1:]):
        isolated = _find_isolated(name, counts[0], nodes, sparse=not alike)
        if isolated is not None:
            counted = Counted(found[start:], isolated)
            if not alike:
                return counted
            return _choose_reading(name, found, counted, counts, pairs, both=both)
    if len(first) == 1 or _LABEL.search(" ".join(first)) or (n == len(nodes) and not alike):
        raise DataError(
            f"{name}, line {found[0][0]}: {' and '.join(map(str, counts))} should count the nodes "
            f"or edges, but {len(pairs)} edges between {len(nodes)} nodes follow; correct or "
            "remove the count, unless the file is truncated"
        )
    if len(first) == 2 and n == len(nodes) and counts[1] not in nodes and counts[1] > n + 1:
        raise _ambiguous(name, found[0][0], counts)  # an edge would skip some numbers
    return Counted(found)


def _parse_counts(cells: Sequence[str]) -> list[int]:
    words = _LABEL.sub(" ", " ".join(cells)).replace(",", " ").split()
    counts = [_parse_node(word) for word in words]
    whole = [count for count in counts if isinstance(count, int) and count > 0]
    return whole if len(whole) == len(counts) <= 3 else []


def _parse_node(cell: str) -> int | str:
    value = number(cell)
    return int(value) if value is not None and value.is_integer() else cell


def _find_isolated(name: str, n: int, nodes: set[int | str], *, sparse: bool) -> list[int] | None:
    """Return those of n nodes that have no edge; ``None`` if n cannot be their number.

    Most nodes have an edge, unless the graph may be ``sparse``.
    """
    if len(nodes) == n:
        return []
    first = int(0 not in nodes)
    if (sparse or 2 * len(nodes) > n) and all(
        isinstance(node, int) and first <= node < first + n for node in nodes
    ):
        return [node for node in number_nodes(name, n, len(nodes), first) if node not in nodes]
    return None


def _choose_reading(
    name: str,
    found: list[Record],
    counted: Counted,
    counts: Sequence[int],
    pairs: Sequence[tuple[int | str, int | str]],
    *,
    both: bool,
) -> Counted:
    """Decide on a first line that agrees with the counts, but is shaped like an edge.

    With fewer edges than nodes, both numbers can be nodes: "5 4" also starts a ring that is listed
    backwards. That is ruled out if the other edges are listed in ``both`` directions.
    """
    n, m = counts
    if len(pairs) < 2:
        return Counted(found)
    numbered = [(u, v) for u, v in pairs if isinstance(u, int) and isinstance(v, int)]
    sure = m >= n or both or len(found[0][1]) > 2 or not numbered
    if (sure or (n, m) in pairs or (m, n) in pairs) and not counted.isolated:
        return counted
    raise _ambiguous(name, found[0][0], counts)


def _ambiguous(name: str, line: int, counts: Sequence[int]) -> DataError:
    return DataError(
        f"{name}, line {line}: {counts[0]} {counts[1]} may be an edge, or the numbers of nodes and "
        "edges; if it is an edge, name the columns source and target in a line above it, and "
        "otherwise remove it"
    )
