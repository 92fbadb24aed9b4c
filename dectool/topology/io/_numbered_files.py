"""Readers for Pajek, DIMACS and METIS, whose nodes are numbered from 1."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Sequence
from typing import Any

from dectool._tables import Record, number
from dectool.errors import DataError
from dectool.topology.io._edge_list import Link, Listed, mix_links, number_nodes, rename_nodes

_PAJEK = re.compile(r"^[ \t]*\*vertices\b", re.IGNORECASE | re.MULTILINE)
_WORD = re.compile(r'"((?:\\"|[^"])*)"|(\S+)')
_RELATIONS = ("*arcs", "*edges", "*arcslist", "*edgeslist", "*matrix")
_PROPERTIES = ("*partition", "*vector", "*permutation", "*cluster", "*hierarchy")
"""Sections of a Pajek project that describe the vertices of the network above them."""
_DIMACS = re.compile(r"^[ \t]*p[ \t]+([a-z]+)[ \t]+(\d+)[ \t]+(\d+)[ \t]*$", re.MULTILINE)
_PROBLEMS = {"edge": "e", "edges": "e", "col": "e", "sp": "a"}
"""The DIMACS problems that are plain graphs, and the letter of their edges."""
_METIS = re.compile(r"(\d+)\s+(\d+)(?:\s+([01]{1,3})(?:\s+(\d+))?)?")


def read_numbered(name: str, text: str) -> Listed | None:
    """Parse a Pajek, DIMACS or METIS file; return ``None`` if it has another format.

    Raises:
        DataError: The file has one of these formats, but is not valid.
    """
    if _PAJEK.search(text):
        return _read_pajek(name, text.split("\n"))
    if problem := _DIMACS.search(text):
        return _read_dimacs(name, text.split("\n"), problem)
    return _read_metis(name, text.split("\n"))


def _parse_node(where: str, word: str, nodes: Container[int]) -> int:
    if not word.isdecimal() or int(word) not in nodes:
        raise DataError(f"{where}: {word!r} is not the number of a declared node; correct it")
    return int(word)


def _read_pajek(name: str, lines: Sequence[str]) -> Listed:
    (_, (_, *sizes), rows), *sections = _split_pajek(name, lines)
    if not sizes or not all(size.isdecimal() for size in sizes):
        raise DataError(f"{name}: Pajek's *Vertices lacks their number; add it, as in *Vertices 4")
    # networkx writes the ids that its nodes happen to have.
    count, ids = int(sizes[0]), {int(words[0]) for _, words in rows if words[0].isdecimal()}
    numbers = sorted(ids) if len(ids) == count else number_nodes(name, count, 2 * len(lines))
    nodes: dict[int, dict[str, Any]] = {}
    declared = set(numbers)
    for line, (word, *rest) in rows:
        node = _parse_node(f"{name}, line {line} (Pajek)", word, declared)
        nodes[node] = dict(zip(("label", "x", "y"), rest, strict=False))
    nodes = nodes if len(nodes) == count else {node: nodes.get(node, {}) for node in numbers}
    arcs: list[Link] = []
    edges: list[Link] = []
    named = {nodes[node].get("label"): str(node) for node in nodes}
    for start, (kind, *_), rows in sections:
        if kind == "*matrix":  # of a two-mode network, it joins the first mode to the second
            modes = int(sizes[1]) if sizes[1:] else 0
            links = _parse_pajek_matrix(
                name, start, rows, numbers[: modes or None], numbers[modes:]
            )
            (edges if modes else arcs).extend(links)
            continue
        for line, words in rows:
            where, ends = f"{name}, line {line} (Pajek)", words if "list" in kind else words[:2]
            ends = [word if word.isdecimal() else named.get(word, word) for word in ends]
            u, *others = (_parse_node(where, word, nodes) for word in ends)
            if not others and "list" not in kind:
                raise DataError(f"{where}: the edge has one vertex; add the other")
            weight = number(words[2]) if len(words) > len(ends) else None
            (arcs if "arcs" in kind else edges).extend(Link(u, v, weight, line) for v in others)
    listed = Listed(nodes, mix_links(arcs, edges), bool(arcs))
    return rename_nodes(listed, (node.get("label") for node in nodes.values()))


def _split_pajek(name: str, lines: Sequence[str]) -> list[tuple[int, list[str], list[Record]]]:
    """Return the line, the heading and the rows of each section, from *Vertices on."""
    sections: list[tuple[int, list[str], list[Record]]] = []
    described = False
    for line, text in enumerate(map(str.strip, lines), start=1):
        words = [quoted.replace('\\"', '"') or bare for quoted, bare in _WORD.findall(text)]
        if not text.startswith("*"):
            if sections and words and not described and not text.startswith(("%", "#")):
                sections[-1][2].append((line, words))
            continue
        kind = words[0].lower()
        described = bool(sections) and (kind in _PROPERTIES or (described and kind == "*vertices"))
        if kind in _RELATIONS if sections else kind == "*vertices":
            sections.append((line, [kind, *words[1:]], []))
        elif sections and not described:
            raise DataError(
                f"{name}, line {line}: Pajek's {words[0]} is not supported after the vertices; "
                "save one network, with *Edges, *Arcs, *Edgeslist, *Arcslist or *Matrix"
            )
    if not sections:
        raise DataError(f"{name}: Pajek's *Vertices must be followed by a space and their number")
    return sections


def _parse_pajek_matrix(
    name: str, start: int, rows: Sequence[Record], senders: Sequence[int], receivers: Sequence[int]
) -> Iterator[Link]:
    cells = [(line, number(word)) for line, words in rows for word in words]
    if len(cells) != len(senders) * len(receivers) or any(value is None for _, value in cells):
        raise DataError(
            f"{name}, line {start}: Pajek's *Matrix must have {len(senders)} rows of "
            f"{len(receivers)} numbers; correct it, or the number of vertices"
        )
    for place, (line, value) in enumerate(cells):
        if value:
            row, column = divmod(place, len(receivers))
            yield Link(senders[row], receivers[column], value, line)


def _read_dimacs(name: str, lines: Sequence[str], problem: re.Match[str]) -> Listed:
    if (letter := _PROBLEMS.get(problem[1])) is None:
        raise DataError(
            f"{name} is a DIMACS problem of the kind 'p {problem[1]}', but only 'p edge', 'p col' "
            "and 'p sp' are supported; write its edges as two nodes per line"
        )
    nodes, links = number_nodes(name, int(problem[2]), 2 * len(lines)), []
    for line, words in enumerate(map(str.split, lines), start=1):
        if words and words[0][0] not in "cpn#%":  # "n" gives a node a weight
            where = f"{name}, line {line} (DIMACS)"
            if words[0] != letter or len(words) not in (3, 4):
                raise DataError(f"{where}: this is no edge; write it as in '{letter} 1 2'")
            u, v = (_parse_node(where, word, nodes) for word in words[1:3])
            links.append(Link(u, v, number(words[3]) if words[3:] else None, line))
    # Published instances differ on whether an edge that is listed in both directions counts twice.
    pairs = len({frozenset(link[:2]) for link in links})
    if int(problem[3]) not in (len(links), pairs, 2 * pairs):
        raise DataError(
            f"{name}: the DIMACS header declares {problem[3]} edges, but {len(links)} follow; "
            "correct it, unless the file is truncated"
        )
    return Listed({node: {} for node in nodes}, links, letter == "a")


def _read_metis(name: str, lines: Sequence[str]) -> Listed | None:
    """Parse "nodes edges [format [weights per node]]", and a line of neighbors for each node.

    The format has no signature, and a ring looks like an edge list. It is recognized by its
    redundancy: both ends list each edge, and the header counts them.
    """
    kept = [(k, text.strip()) for k, text in enumerate(lines, 1) if text.lstrip()[:1] != "%"]
    start = next((place for place, (_, text) in enumerate(kept) if text), None)
    if start is None or not (header := _METIS.fullmatch(kept[start][1])):
        return None
    n, m, body = int(header[1]), int(header[2]), kept[start + 1 :]
    if any(text for _, text in body[n:]):  # a blank line is a node without neighbors
        body = [(line, text) for line, text in body if text]
    if n < 2 or len(body) < n or any(text for _, text in body[n:]):
        return None
    rows = [(line, text.split()) for line, text in body[:n]]
    if not all(word.isdecimal() for _, words in rows for word in words):
        return None
    sized, weighted, valued = (flag == "1" for flag in (header[3] or "").zfill(3))
    skipped, step = sized + weighted * int(header[4] or 1), 1 + valued
    links = [
        Link(u, int(words[k]), int(words[k + 1]) if valued else None, line)
        for u, (line, words) in enumerate(rows, start=1)
        for k in range(skipped, len(words) - valued, step)
    ]
    found = {link[:3] for link in links}
    lone = next(
        (link for link in links if link.u == link.v or link.reverse()[:3] not in found), None
    )
    if lone is None and len(links) == 2 * m > 0:
        return Listed({node: {} for node in range(1, n + 1)}, links, directed=False)
    if len({len(words) for _, words in rows if words}) < 2 and lone is not None:
        return None  # a table
    fault = (
        f"it declares {m} edges and lists {len(links) / 2:g}; correct its first line"
        if lone is None
        else f"node {lone.u} lists {lone.v} in line {lone.line}, but not the reverse; list each "
        "edge at both ends, with nodes numbered from 1"
    )
    raise DataError(f"{name} looks like a METIS graph, but {fault}")
