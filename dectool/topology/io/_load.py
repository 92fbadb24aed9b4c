"""Topologies from files: edge lists, matrices, and graph formats."""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from dectool._io._input_files import FilePath, Source
from dectool._io._paths import expand_home
from dectool._utils._text import note_file_title
from dectool.errors import TopologyError
from dectool.topology._edges import Edges, of_graph
from dectool.topology._repair import is_stochastic
from dectool.topology._topology import Topology
from dectool.topology._validation import as_csr, explain_largest_component
from dectool.topology.graphs._undirected import DEFAULT
from dectool.topology.io._convert import from_graph, from_matrix
from dectool.topology.io._direction import orient_links, orient_matrix
from dectool.topology.io._edge_list import Listed
from dectool.topology.io._given_weights import check_unused_weights, read_adjacency
from dectool.topology.io._labels import Named, normalize, numbering
from dectool.topology.weights._rules import Weights

if TYPE_CHECKING:
    import networkx as nx

GIVEN = "given"
"""The value of ``weights`` that uses the file's weights as W."""
_XML_ENCODING = re.compile(rb"""\s*<\?xml[^>]*\sencoding *= *["']([\w.-]+)""")


def load(
    path: FilePath,
    *,
    weights: Weights | None = None,
    directed: bool | None = None,
    key: str | None = None,
    encoding: str | None = None,
    name: str | None = None,
    require_connected: bool = True,
) -> Topology:
    r"""Load a topology from an edge list, a matrix file, or a graph file.

    The format is auto-detected from the content:

    - an edge list: two nodes and an optional weight per line, separated by spaces, tabs, commas or
      semicolons, with an optional header such as ``source,target,weight``, or the numbers of nodes
      and edges;
    - a square matrix as a table, with or without names in the first row and column;
    - Matrix Market, ``.npy``, ``.npz`` (of NumPy and ``scipy.sparse``) and ``.mat``;
    - GML, GraphML, Pajek, METIS and DIMACS.

    Parallel edges are merged. Other formats, such as adjacency lists, DOT and GEXF, raise an error
    that names them.

    Text files may be compressed, and have decimal commas. A matrix of 0
    and 1 is an adjacency matrix, where A[u, v] = 1 means that u sends to v. A matrix whose rows or
    columns sum to 1 is the mixing matrix W itself, and is passed to ``from_matrix``. Nodes become
    ranks as in ``from_graph``; matrix rows keep their order.

    Args:
        path: The file.
        weights: As in ``from_graph``: a rule uses only the graph structure and ignores the file's
            weights. "given" uses them as W_ij. Default: W if the file contains a mixing matrix;
            otherwise "metropolis_hastings", unless the edges have weights that could be W_ij.
        directed: ``False`` adds the reverse of each edge, with the same weight. ``True`` reads each
            edge from its first node to its second, unless the file declares its edges undirected,
            which is an error. Default: as the file declares; if it does not, edges and
            triangular adjacency matrices are undirected.
        key: Name of the array in a ``.npz`` or ``.mat`` file with several square ones.
        encoding: Text encoding, such as "cp1252" or "utf-16". Default: UTF-8, or what GraphML
            declares.
        name: Name for messages; default: the file name without extensions.
        require_connected: Whether to reject a graph that is not (strongly) connected.

    Raises:
        DataError: The file cannot be read, or contains no graph; or its first line may be either
            an edge or the numbers of nodes and edges.
        TopologyError: The graph is not connected; the file is ambiguous and ``weights`` is
            omitted; or ``directed`` contradicts the file, or the weights that are used as W.
        FileNotFoundError: There is no such file.

    Example:
        >>> import pathlib, tempfile
        >>> file = pathlib.Path(tempfile.mkdtemp()) / "line.csv"
        >>> _ = file.write_text("source,target\n1,2\n2,3\n")
        >>> load(file)
        <Topology: line, 2 edges, metropolis_hastings, doubly stochastic>
    """
    path = expand_home(path)
    directed = None if directed is None else bool(directed)
    loaded, title = _read(os.fspath(path), key, encoding)
    name = note_file_title(title) if name is None else name
    options: dict[str, Any] = {"name": name, "require_connected": require_connected}
    if isinstance(loaded, Listed):
        if loaded.may_have_header and require_connected:
            u, v, _, line = loaded.links[0]
            raise TopologyError(
                f"{name} is not connected: {u!r} and {v!r} occur only in line {line}, which may "
                "be a header. If it is, name these columns source and target; if it is an edge, "
                "add a header with those names above it"
            )
        _warn_of_similar_nodes(loaded)
        graph = orient_links(loaded, directed, name, given=weights == GIVEN)
        if directed and not loaded.directed and require_connected:
            _check_strongly_connected(graph, name)
        return _load_graph(graph, weights, options)
    matrix = as_csr(loaded.values)
    plain = bool((matrix.data == 1).all())
    given = weights == GIVEN or (weights is None and not plain and is_stochastic(matrix))
    if weights is None and not plain and not given:
        raise TopologyError(
            f"{name}: the matrix is neither an adjacency matrix of 0 and 1 nor a mixing matrix, "
            f"whose rows or columns sum to 1; weights={DEFAULT!r} treats nonzero entries as "
            "edges, weights='given' reports what is wrong with W"
        )
    loaded = Named(orient_matrix(matrix, directed, name, given=given), loaded.names)
    if given:
        return from_matrix(loaded, **options)
    if weights is None:
        edges = read_adjacency(loaded)[0]
        _check_both_ways(edges, loaded.names or range(edges.size), name)
    return from_graph(loaded, weights=DEFAULT if weights is None else weights, **options)


def _read(path: str, key: str | None, encoding: str | None) -> tuple[Listed | Named, str]:
    """Return the content of a file, and its title."""
    # Imported lazily to cut startup time, since most programs read no file.
    from dectool.topology.io._array_files import read_archive, read_binary

    if path != "-" and os.path.isfile(path):
        matrix = read_archive(path, key)
        if matrix is not None:
            return Named(matrix, None), os.path.splitext(os.path.basename(path))[0]
    source = Source(path, encoding, "FILE:encoding=NAME")
    with source.binary() as stream:
        first = stream.read(512)
    matrix = read_binary(source, first, key)
    if matrix is not None:
        return Named(matrix, None), source.title
    if encoding is None and (declared := _XML_ENCODING.match(first)):
        source.encoding = declared[1].decode()
    return _parse(source), source.title


def _parse(source: Source) -> Listed | Named:
    """Return the content of a text file. Tables come last, since they have no signature."""
    from dectool.topology.io._array_files import read_market
    from dectool.topology.io._numbered_files import read_numbered
    from dectool.topology.io._tagged_files import is_gml, read_gml, read_graphml
    from dectool.topology.io._text_files import read_text
    from dectool.topology.io._unsupported import check_signature

    with source.text() as stream:
        name, text = source.name, stream.read().rstrip("\x1a")  # DOS marks the end of a file
    if (matrix := read_market(name, text)) is not None:
        return Named(matrix, None)
    if text.lstrip().startswith("<"):
        return read_graphml(name, text)
    check_signature(name, text)  # before GML, since DOT has lines "graph [" too
    if is_gml(text):
        return read_gml(name, text)
    return read_numbered(name, text) or read_text(name, text)


def _warn_of_similar_nodes(listed: Listed) -> None:
    """Warn about near-duplicate node names."""
    seen: dict[str, Any] = {}
    for node in listed.nodes:
        other = seen.setdefault(normalize(node), node)
        if other != node:
            warnings.warn(
                f"the nodes {other!r} and {node!r} are two ranks; if they are the same node, "
                "spell them identically",
                RuntimeWarning,
                stacklevel=3,
            )
            return


def _load_graph(graph: nx.Graph[Any], weights: Weights | None, options: dict[str, Any]) -> Topology:
    if weights == GIVEN:
        return from_graph(graph, weight="weight", **options)
    if weights is None:
        if graph.is_directed():
            labels = numbering(graph)
            edges = of_graph(graph, {label: rank for rank, label in enumerate(labels)})
            _check_both_ways(edges, labels, options["name"])
        check_unused_weights(graph, "Passing weights='given' (--weights) uses them as W_ij")
    return from_graph(graph, weights=DEFAULT if weights is None else weights, **options)


def _check_strongly_connected(graph: nx.Graph[Any], name: str) -> None:
    """Reject a graph that is disconnected only because its edges were read in one direction."""
    import networkx as nx

    if (
        isinstance(graph, nx.DiGraph)
        and len(graph)
        and nx.is_weakly_connected(graph)
        and not nx.is_strongly_connected(graph)
    ):
        raise TopologyError(
            f"{name} is not connected with directed=True, which reads each edge from its first "
            "node to its second only; omit directed, or add edges so that every rank reaches "
            f"every other. {explain_largest_component(directed=True)}"
        )


def _check_both_ways(edges: Edges, labels: Sequence[Any], name: str) -> None:
    """Reject a directed graph without a weight rule, since there is no natural default."""
    if edges.one_way is not None:
        sender, receiver = (labels[rank] for rank in edges.one_way)
        raise TopologyError(
            f"{name}: the edge {sender} -> {receiver} has no reverse; weights='uniform' (rows sum "
            "to 1), 'uniform_push' (columns do) or 'sinkhorn' (both) are for directed graphs, and "
            "directed=False makes each edge bidirectional"
        )
