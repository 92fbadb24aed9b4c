"""What a ``topology=`` argument accepts besides a topology or a schedule."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse

from dectool.errors import ArgumentTypeError
from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology._validation import as_csr
from dectool.topology.io._convert import from_graph, from_matrix
from dectool.topology.io._given_weights import warn_if_weighted
from dectool.topology.io._labels import unpack_table


def convert_topology(given: Any) -> Topology | Schedule:
    """Convert a graph or a matrix, as :func:`as_schedule` describes; keep a topology or schedule.

    Raises:
        ArgumentTypeError: It is none of these.
        TopologyError: The graph is not connected, or the matrix is not a valid one.
    """
    if isinstance(given, Topology | Schedule):
        return given
    if _is_matrix(given):
        matrix = as_csr(unpack_table(given)[0])
        if (matrix.data != 1.0).any():
            return from_matrix(given)
        adjacency = given if hasattr(given, "iloc") else matrix
        is_directed = bool((matrix - matrix.T).count_nonzero())
        return _weigh(adjacency, f"graph of {matrix.shape[0]}", is_directed)

    import networkx as nx

    if not isinstance(given, nx.Graph):
        raise ArgumentTypeError(
            f"topology must be a Topology, got {type(given).__name__}; create one, such as "
            "topology.ring(n), or pass a Schedule, a NetworkX graph or a matrix"
        )
    values = nx.get_edge_attributes(given, "weight").values()
    is_directed = not all(given.has_edge(v, u) for u, v in given.edges())
    fix = "In topology.from_graph(graph, ...), weight='weight' uses them as W_ij"
    warn_if_weighted(values, fix, stacklevel=3, rule=_choose_rule(is_directed))
    return _weigh(given, str(given.name) or f"graph of {len(given)}", is_directed)


def _is_matrix(given: Any) -> bool:
    if isinstance(given, list | tuple):
        return all(isinstance(row, list | tuple | np.ndarray) for row in given)
    return sparse.issparse(given) or hasattr(given, "__array__")


def _choose_rule(is_directed: bool) -> str:
    return "uniform" if is_directed else "metropolis_hastings"


def _weigh(graph: Any, name: str, is_directed: bool) -> Topology:
    """Return a topology whose name has the weights, since the user has not chosen them."""
    shown = "uniform" if is_directed else "Metropolis"
    return from_graph(graph, weights=_choose_rule(is_directed), name=f"{name} ({shown} weights)")
