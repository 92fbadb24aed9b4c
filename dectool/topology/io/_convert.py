"""Topologies from a networkx graph or from a matrix."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from scipy import sparse

from dectool._utils._text import listing
from dectool.errors import ArgumentError, TopologyError
from dectool.topology._edges import Matrix, of_graph
from dectool.topology._repair import repair
from dectool.topology._topology import Topology
from dectool.topology._validation import as_csr, check_support, is_matrix
from dectool.topology.graphs._undirected import DEFAULT
from dectool.topology.io._given_weights import check_unused_weights, read_adjacency, read_weights
from dectool.topology.io._labels import Named, as_listed, numbering, omit_default, unpack_table
from dectool.topology.io._positions import read_positions
from dectool.topology.weights._fastest import weigh_whole
from dectool.topology.weights._rules import Weights

if TYPE_CHECKING:
    import networkx as nx


def from_graph(
    graph: nx.Graph[Any] | Any,
    *,
    weights: Weights | None = None,
    weight: str | None = None,
    name: str | None = None,
    require_connected: bool = True,
) -> Topology:
    """Return the topology of a networkx graph, or of an adjacency matrix.

    Numeric nodes, including numeric strings, become ranks in ascending order, so that row i of
    sorted data corresponds to node i; other nodes keep the graph's order. ``.labels`` stores the
    original nodes. Self-loops are dropped: the weights determine whether a rank keeps its own
    value. An edge u -> v of a ``DiGraph`` means that u sends to v. In an adjacency matrix A (dense,
    sparse or a pandas DataFrame), each nonzero A[u, v] is an edge u -> v, and row i is rank i.

    If most nodes have coordinates, these become ``.positions``: "Longitude" and "Latitude" (or
    "lon" and "lat"), a pair "pos", or "x" and "y".

    Args:
        graph: ``Graph`` or ``DiGraph``, (strongly) connected, at least one node; or (n, n) matrix.
        weights: The name of a rule in ``WEIGHTS`` or of an optimal rule, "fastest_mixing" or
            "fastest_averaging" (see ``Topology.certified_gap``); a function of the graph (relabeled
            to ranks) that returns an (n, n) matrix; or a mapping {(i, j): W_ij} over ranks, i the
            receiver, where a missing self-weight becomes 1 - (row sum). Default:
            "metropolis_hastings"; edges whose own weights could be W_ij need ``weights`` or
            ``weight``.
        weight: Edge attribute that holds W_ij, such as "weight", instead of a rule. A self-loop
            gives W_ii; without one, W_ii is 1 minus the other weights of the row.
        name: Name for messages; default the graph's own, or "graph of n".
        require_connected: Whether to reject a graph that is not (strongly) connected; members of a
            schedule need not be.

    Raises:
        ArgumentTypeError: ``graph`` or ``weights`` has an unsupported type.
        ArgumentError: The weight rule is unknown; or both ``weights`` and ``weight`` are given.
        TopologyError: A multigraph; not connected; the rule needs an undirected graph; the
            weights are nonzero outside the graph or are not stochastic; or it is ambiguous whether
            the edges' weights are W_ij.

    Example:
        >>> import networkx as nx
        >>> t = from_graph(nx.Graph([("a", "b"), ("b", "c")]))
        >>> t.labels, t.in_neighbors(1)
        (('a', 'b', 'c'), (0, 2))
        >>> G = nx.Graph()
        >>> G.add_edge(1, 2, weight=0.25)
        >>> from_graph(G, weight="weight").to_dense().tolist()
        [[0.75, 0.25], [0.25, 0.75]]
    """
    if weight is not None and weights is not None:
        raise ArgumentError(
            f"weights={weights!r} and weight={weight!r} are mutually exclusive; use either a "
            "weight rule or an edge attribute"
        )
    if isinstance(graph, np.ndarray | Named) or sparse.issparse(graph) or hasattr(graph, "iloc"):
        return _from_adjacency(graph, weights, weight, name, require_connected)
    labels = numbering(graph)
    edges = of_graph(graph, {label: rank for rank, label in enumerate(labels)})
    name = name or str(graph.name) or f"graph of {edges.size}"
    if weight is not None:
        W, bound = read_weights(graph, labels, weight), None
    else:
        if weights is None:
            check_unused_weights(graph, "Passing weight='weight' uses them as W_ij")
        W, bound = weigh_whole(edges, DEFAULT if weights is None else weights)
    topology = Topology(
        W,
        name=name,
        weights=_rule_name(weights) if weight is None else "given",
        labels=omit_default(labels),
        require_connected=require_connected,
        rho_bound=bound,
    )
    topology.__dict__["_moved"] = labels != as_listed(graph)
    topology.__dict__["positions"] = read_positions(graph, labels)
    return topology


def from_matrix(
    W: Any,
    graph: nx.Graph[Any] | None = None,
    *,
    name: str | None = None,
    require_connected: bool = True,
) -> Topology:
    """Return the topology of a mixing matrix.

    A W that was stochastic before rounding is repaired. If all entries are representable in float16
    or float32, or have 3 to 12 decimal places, row or column sums may deviate from 1 by the
    corresponding rounding error. The weights are then adjusted by a similar amount, so that the
    sums are 1 to float64 precision and a symmetric W stays symmetric. The same applies to a float32
    W whose rows were normalized. Zeros stay zero. Any other W must have sums within 1e-9 of 1, and
    is used unchanged.

    Args:
        W: (n, n) NumPy array, nested lists, ``numpy.matrix``, SciPy sparse matrix of any format or
            pandas DataFrame; W[i, j] is the weight that rank i gives to rank j. Rows or columns sum
            to 1. The columns of a DataFrame are matched to its rows by name, and the names become
            ``.labels``.
        graph: Optional graph on the nodes 0..n-1, or on the DataFrame's labels. Every nonzero
            off-diagonal weight must lie on an edge.
        name: Name for messages; default "matrix of n".
        require_connected: Whether to reject a W whose support is not (strongly) connected. If the
            rows sum to 1, it suffices that some leader reaches all ranks.

    Raises:
        ArgumentTypeError: W does not contain real numbers.
        TopologyError: W is not square, finite, stochastic, supported on the graph and connected; or
            the names of its rows and columns differ.

    Example:
        >>> import numpy as np
        >>> from_matrix(np.full((3, 3), 1 / 3)).is_doubly_stochastic
        True
        >>> from_matrix([[0.667, 0.333], [0.333, 0.667]]).is_doubly_stochastic
        True
    """
    values, names = unpack_table(W)
    matrix = repair(as_csr(values))
    if graph is not None:
        _check_inside(matrix, graph, names)
    return Topology(
        matrix,
        name=f"matrix of {matrix.shape[0]}" if name is None else name,
        labels=names,
        require_connected=require_connected,
    )


def _from_adjacency(
    A: Any, weights: Weights | None, weight: str | None, name: str | None, require_connected: bool
) -> Topology:
    if weight is not None:
        raise ArgumentError(
            f"weight={weight!r} is an attribute of a networkx graph's edges, but graph is a "
            "matrix; if it contains W, use topology.from_matrix(W)"
        )
    edges, names, matrix = read_adjacency(A)
    if weights is None:
        check_unused_weights(matrix, "Calling topology.from_matrix(W) uses them")
    W, bound = weigh_whole(edges, DEFAULT if weights is None else weights)
    return Topology(
        W,
        name=name or f"graph of {edges.size}",
        weights=_rule_name(weights),
        labels=names,
        require_connected=require_connected,
        rho_bound=bound,
    )


def _rule_name(weights: Weights | None) -> str:
    return weights if isinstance(weights, str) else DEFAULT if weights is None else "given"


def _check_inside(W: Matrix, graph: nx.Graph[Any], names: tuple[Any, ...] | None) -> None:
    """Raise unless the off-diagonal weights lie on edges of the graph."""
    labels = numbering(graph)
    size = range(len(labels))
    if set(labels) == set(names or size):
        check_support(W, of_graph(graph, {label: rank for rank, label in enumerate(names or size)}))
    elif names is not None:
        raise TopologyError(
            f"graph must have the nodes that W names, {listing(names, most=4)}, got "
            f"{listing(labels, most=4)}; relabel it: networkx.relabel_nodes(graph, names)"
        )
    else:
        raise TopologyError(
            f"graph must have the nodes 0 to {len(labels) - 1}, got {labels[0]!r}, ...; "
            "relabel it: networkx.convert_node_labels_to_integers(graph)"
        )


def read_base(graph: Any) -> Topology:
    """Return a topology with the edges of a graph or an adjacency matrix; keep a topology."""
    if isinstance(graph, Topology):
        return graph
    if is_matrix(graph):
        return _from_adjacency(graph, "uniform", None, None, require_connected=True)
    return from_graph(graph, weights="uniform")


def undirected_base(graph: Any, who: str) -> Topology:
    """Return a connected undirected graph as a topology; ``who`` names the caller in errors.

    Weights are uniform, unless the graph is a topology already.

    Raises:
        TopologyError: Some edge has no reverse, or the graph is not connected.
    """
    base = connected_base(graph, who)
    if base.is_directed:
        sender, receiver = base.edges.one_way or (0, 0)
        raise TopologyError(
            f"{who} needs an undirected graph, but the edge {sender} -> {receiver} of "
            f"{base.name} has no reverse; use graph.to_undirected()"
        )
    return base


def connected_base(graph: Any, who: str) -> Topology:
    """Return a (strongly) connected graph as a topology; ``who`` names the caller in errors.

    Weights are uniform, unless the graph is a topology already.

    Raises:
        TopologyError: The graph is not (strongly) connected.
    """
    base = read_base(graph)
    if not base.is_connected:
        raise TopologyError(
            f"{who} needs a connected graph, but {base.name} is not; add edges between its "
            "components"
        )
    return base
