"""Readers for GML and GraphML, whose nodes and edges have named attributes."""

from __future__ import annotations

import html
import re
from contextlib import suppress
from typing import Any

from dectool.errors import DataError
from dectool.topology.io._edge_list import Link, Listed, rename_nodes

_GML = re.compile(r'^[ \t]*(?:\w+[ \t]+(?:"[^"\n]*"|[\d.]+)[ \t]+)*graph\s*\[', re.MULTILINE)
_TOKEN = re.compile(r'#.*|"[^"]*"|[\[\]"]|[^\s\[\]"#]+')
_ENTITY = re.compile(r"&#?\w+;")
_OTHER_XML = {"gexf": "GEXF; use topology.from_graph(networkx.read_gexf(file))"}


class _Block(dict[str, Any]):
    """The last value of each key between two brackets of GML; the blocks among them are listed."""

    def __init__(self, line: int) -> None:
        self.line = line
        self.blocks: dict[str, list[_Block]] = {}


def is_gml(text: str) -> bool:
    """Return whether a text has a line that opens a graph in GML."""
    return _GML.search(text) is not None


def read_gml(name: str, text: str) -> Listed:
    """Parse GML. Nodes are named by their labels if these are distinct, else by their ids.

    The reader of networkx rejects undeclared parallel edges, forgets which end of an undirected
    edge is the source, and reads the weight 1e-05 as 1.

    Raises:
        DataError: The text is not valid GML, or contains several graphs.
    """
    graphs = _parse_blocks(name, text).blocks.get("graph", [])
    if len(graphs) != 1:
        raise DataError(f"{name} contains {len(graphs)} GML graphs; save each in its own file")
    graph = graphs[0]
    nodes: dict[Any, _Block] = {}
    for node in graph.blocks.get("node", ()):
        key = _get_name(node, "id")
        if key is None or nodes.setdefault(key, node) is not node:
            raise _gml_error(name, node.line, "the node has no id of its own; give it one")
    links = []
    for edge in graph.blocks.get("edge", ()):
        u, v = _get_name(edge, "source"), _get_name(edge, "target")
        if u not in nodes or v not in nodes:
            fault = f"the edge from {u!r} to {v!r} needs the ids of two nodes; correct them"
            raise _gml_error(name, edge.line, fault)
        links.append(Link(u, v, edge.get("weight"), edge.line))
    directed = graph.get("directed")
    if directed not in (None, 0, 1):
        raise _gml_error(name, graph.line, f"directed is {directed!r}; write 0 or 1")
    listed = Listed(nodes, links, None if directed is None else bool(directed))
    return rename_nodes(listed, (_get_name(node, "label") for node in nodes.values()))


def _get_name(block: _Block, key: str) -> Any:
    return None if isinstance(block.get(key), _Block) else block.get(key)


def _parse_blocks(name: str, text: str) -> _Block:
    opened, key, line, read = [_Block(1)], None, 1, 0
    for match in _TOKEN.finditer(text):
        line, read, token = line + text.count("\n", read, match.start()), match.start(), match[0]
        if token[0] == "#":
            continue
        if key is None and token == "]" and len(opened) > 1:
            opened.pop()
        elif key is None and (token[0].isalpha() or token[0] == "_"):
            key = token
        elif key is None or token in ("]", '"'):
            wanted = "a key" if key is None else f"the value of {key}"
            fault = f"expected {wanted}, got {token[:40]!r}; check brackets and quotation marks"
            raise _gml_error(name, line, fault)
        elif token == "[":
            opened[-1][key] = block = _Block(line)
            opened[-1].blocks.setdefault(key, []).append(block)
            opened.append(block)
            key = None
        else:
            opened[-1][key], key = _parse_value(token), None
    if len(opened) > 1:
        raise _gml_error(name, opened[-1].line, "'[' is never closed; is the file truncated?")
    return opened[0]


def _parse_value(token: str) -> Any:
    if token[0] == '"':
        return _ENTITY.sub(lambda entity: html.unescape(entity[0]), token[1:-1])
    for kind in (int, float):
        with suppress(ValueError):
            return kind(token)
    return token


def _gml_error(name: str, line: int, fault: str) -> DataError:
    return DataError(f"{name}, line {line}, is not valid GML: {fault}")


def read_graphml(name: str, text: str) -> Listed:
    """Parse GraphML. Nodes are named by their ids.

    Raises:
        DataError: The file is other XML, is not valid, or contains several graphs.
    """
    from xml.etree import ElementTree

    import networkx as nx

    content = text.lstrip()
    try:
        _check_one_graph(name, ElementTree.fromstring(content))
        graph = nx.parse_graphml(content, force_multigraph=True)
    except DataError:
        raise
    except (nx.NetworkXError, ElementTree.ParseError, LookupError, TypeError, ValueError) as error:
        raise DataError(
            f"{name} is XML, but not GraphML that networkx can read: {error}; write it "
            "with networkx.write_graphml"
        ) from None
    default = graph.graph["edge_default"].get("weight")
    links = [Link(*edge) for edge in graph.edges(data="weight", default=default)]
    return Listed(dict(graph.nodes), links, graph.is_directed())


def _check_one_graph(name: str, root: Any) -> None:
    """Reject XML of which networkx would silently read a part."""
    if (kind := root.tag.rpartition("}")[2]) != "graphml":
        what = _OTHER_XML.get(kind, f"<{kind}>; convert it to GraphML or to an edge list")
        raise DataError(f"{name} is XML, but not GraphML: it is {what}")
    groups = root.findall(".//{*}node[@yfiles.foldertype='group']/{*}graph")  # networkx reads these
    if (count := len(root.findall(".//{*}graph")) - len(groups)) > 1:
        raise DataError(
            f"{name} contains {count} GraphML graphs, nested or side by side; save one flat graph"
        )
