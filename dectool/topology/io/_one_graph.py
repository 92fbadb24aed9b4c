"""The conversion of a graph or a matrix that is given in place of one topology."""

from __future__ import annotations

from typing import Any

from dectool._utils._text import listing
from dectool.errors import ArgumentTypeError, TopologyError
from dectool.topology._repair import repair
from dectool.topology._topology import Topology
from dectool.topology._validation import as_csr, is_matrix
from dectool.topology.io._convert import from_graph
from dectool.topology.io._given_weights import check_unused_weights
from dectool.topology.io._labels import unpack_table


def convert_graph(given: Any, what: str = "topology", *, connected: bool = True) -> Topology:
    """Convert a graph or a matrix, as :func:`as_schedule` describes; keep a topology.

    Args:
        given: The argument.
        what: Its name, for messages.
        connected: Whether a graph or a matrix must be connected.

    Raises:
        ArgumentTypeError: It is none of these.
        TopologyError: The graph is not connected, or the matrix is not a valid one.
    """
    if isinstance(given, Topology):
        return given
    if is_matrix(given):
        values, names = unpack_table(given)
        matrix = as_csr(values)
        if (matrix.data != 1.0).any():
            name = f"matrix of {matrix.shape[0]}"
            return Topology._of_canonical(repair(matrix), name, "given", names, connected)
        adjacency = given if hasattr(given, "iloc") else matrix
        is_directed = bool((matrix - matrix.T).count_nonzero())
        return _weigh(adjacency, f"graph of {matrix.shape[0]}", is_directed, connected)

    import networkx as nx

    if not isinstance(given, nx.Graph):
        raise ArgumentTypeError(
            f"{what} must be a Topology, got {type(given).__name__}; {_suggest_fix(given)}"
        )
    is_directed = not all(given.has_edge(v, u) for u, v in given.edges())
    fix = "In topology.from_graph(graph, ...), weight='weight' uses them as W_ij"
    check_unused_weights(given, fix, _choose_rule(is_directed))
    return _weigh(given, str(given.name) or f"graph of {len(given)}", is_directed, connected)


def convert_step(given: Any, what: str) -> Topology:
    """Convert a step of a schedule, which may be disconnected; errors start with ``what``."""
    try:
        return convert_graph(given, what, connected=False)
    except TopologyError as error:
        raise TopologyError(f"{what}: {error}") from None


def match_labels(step: Topology, first: Topology, what: str) -> Topology:
    """Return a converted step in which each node has the rank that it has in ``first``.

    Raises:
        TopologyError: They have different nodes.
    """
    if step.labels == first.labels:
        return step
    ranks = {label: rank for rank, label in enumerate(step.labels)}
    if ranks.keys() != set(first.labels):
        raise TopologyError(
            f"{what} has the nodes {listing(step.labels, most=4)}, but {first.name} has "
            f"{listing(first.labels, most=4)}; give every step all nodes, with graph.add_nodes_from"
        )
    order = [ranks[label] for label in first.labels]
    W = step.W[order][:, order]
    return Topology(
        W, name=step.name, weights=step.weights, labels=first.labels, require_connected=False
    )


def _suggest_fix(given: Any) -> str:
    if hasattr(given, "period"):
        return "pass one step of it, schedule.at(k)"
    if isinstance(given, list | tuple):
        return "make a schedule of several graphs with topology.periodic or topology.random_choice"
    return "create one, such as topology.ring(n), or pass a NetworkX graph or a matrix"


def _choose_rule(is_directed: bool) -> str:
    return "uniform" if is_directed else "metropolis_hastings"


def _weigh(graph: Any, name: str, is_directed: bool, connected: bool) -> Topology:
    """Return a topology whose name has the weights, since the user has not chosen them."""
    name = f"{name} ({'uniform' if is_directed else 'Metropolis'} weights)"
    rule = _choose_rule(is_directed)
    return from_graph(graph, weights=rule, name=name, require_connected=connected)
