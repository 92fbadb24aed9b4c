"""The argument ``directed`` of ``load``, applied to what was read from a file of any format."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from scipy import sparse

from dectool.errors import TopologyError
from dectool.topology._edges import Matrix
from dectool.topology._repair import is_stochastic
from dectool.topology._validation import as_csr
from dectool.topology.io._edge_list import Listed

if TYPE_CHECKING:
    import networkx as nx


def orient_links(listed: Listed, directed: bool | None, name: str, *, given: bool) -> nx.Graph[Any]:
    """Return the graph, with parallel edges merged.

    Raises:
        TopologyError: The edges have no direction to keep; or the weights are ``given`` as W, and
            merged edges have different ones.
    """
    import networkx as nx

    if directed and listed.directed is False:
        # Such a file lists the ends of an edge in any order.
        raise TopologyError(
            f"{name}: directed=True, but the file declares its edges undirected; omit directed, "
            "or declare a directed graph in the file"
        )
    one_way = listed.directed if directed is None else directed
    graph: nx.Graph[Any] = nx.DiGraph() if one_way else nx.Graph()
    graph.add_nodes_from((node, dict(attributes)) for node, attributes in listed.nodes.items())
    for u, v, weight, line in listed.links:
        graph.add_edge(u, v)
        if weight is not None and graph[u][v].setdefault("weight", weight) != weight and given:
            repeated = sum(link[:2] == (u, v) for link in listed.links) > 1
            fix = (
                "keep one of the parallel edges, or choose a weight rule"
                if repeated or listed.directed is False
                else "directed=True allows one per direction"
            )
            where = f", line {line}" if line else ""
            raise TopologyError(f"{name}{where}: {u!r} - {v!r} has two weights; {fix}")
    return graph


def orient_matrix(matrix: Matrix, directed: bool | None, name: str, *, given: bool) -> Matrix:
    """Return the matrix, with the weight of each edge on its missing reverse if it is undirected.

    Raises:
        TopologyError: The matrix is ``given`` as W, and is not stochastic with these weights.
    """
    if directed is None:
        half = sparse.triu(matrix, 1).nnz == 0 or sparse.tril(matrix, -1).nnz == 0
        directed = given or not half
    if directed:
        return matrix
    missing = as_csr(matrix.T - matrix.T.multiply(matrix.astype(bool)))
    if missing.nnz == 0:
        return matrix
    whole = as_csr(matrix + missing)
    if given and not is_stochastic(whole):
        i, j = (int(index[0]) for index in missing.nonzero())
        raise TopologyError(
            f"{name}: directed=False, but the mixing matrix is directed: W[{j}, {i}] is "
            f"{matrix[j, i]:.6g} and W[{i}, {j}] is 0; omit directed to use W as it is, or pass "
            "weights='metropolis_hastings' for new weights on the undirected graph"
        )
    return whole
