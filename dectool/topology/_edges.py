"""Edges as arrays, so that a ring of a million ranks needs no Python loop."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from dectool._utils._memory import ALWAYS_FITS, memory_limit
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    import networkx as nx

Ints = NDArray[np.int64]
Floats = NDArray[np.float64]
type Matrix = sparse.csr_array[np.float64, tuple[int, int]]


@dataclass(frozen=True)
class Edges:
    """Distinct directed edges without self-loops: ``senders[e]`` sends to ``receivers[e]``."""

    size: int
    receivers: Ints
    senders: Ints

    @cached_property
    def in_degrees(self) -> Ints:
        """Number of in-neighbors of each rank, shape (n,)."""
        return np.bincount(self.receivers, minlength=self.size).astype(np.int64)

    @cached_property
    def out_degrees(self) -> Ints:
        """Number of out-neighbors of each rank, shape (n,)."""
        return np.bincount(self.senders, minlength=self.size).astype(np.int64)

    @cached_property
    def one_way(self) -> tuple[int, int] | None:
        """An edge (sender, receiver) that has no reverse, or None in an undirected graph."""
        forth = self.receivers * self.size + self.senders
        back = self.senders * self.size + self.receivers
        if np.array_equal(np.sort(forth), np.sort(back)):
            return None
        alone = np.setdiff1d(forth, back)
        return int(alone[0] % self.size), int(alone[0] // self.size)


def undirected(size: int, first: Ints, second: Ints) -> Edges:
    """Return both directions of each pair; self-loops and repeated pairs are dropped."""
    keep = first != second
    low, high = np.minimum(first, second)[keep], np.maximum(first, second)[keep]
    low, high = np.divmod(_distinct(low * size + high), size)
    return mirror_pairs(size, low, high)


def mirror_pairs(size: int, first: Ints, second: Ints) -> Edges:
    """Return the edges second -> first of distinct pairs, followed by their reverses."""
    return Edges(size, np.concatenate([first, second]), np.concatenate([second, first]))


def list_pairs(edges: Edges) -> tuple[Ints, Ints]:
    """Return the lower and the higher end of each edge of an undirected graph."""
    once = edges.receivers < edges.senders
    return edges.receivers[once], edges.senders[once]


def directed(size: int, senders: Ints, receivers: Ints) -> Edges:
    """Return the edges sender -> receiver; self-loops and repeated edges are dropped."""
    keep = senders != receivers
    codes = _distinct(receivers[keep] * size + senders[keep])
    return Edges(size, *np.divmod(codes, size))


def of_graph(graph: nx.Graph[Any], index: dict[Any, int] | None = None) -> Edges:
    """Return the edges of a networkx graph, its nodes numbered by ``index`` (default: by label)."""
    pairs = np.array(
        [(u, v) if index is None else (index[u], index[v]) for u, v in graph.edges()],
        dtype=np.int64,
    ).reshape(-1, 2)
    build = directed if graph.is_directed() else undirected
    return build(graph.number_of_nodes(), pairs[:, 0], pairs[:, 1])


def to_graph(edges: Edges) -> nx.Graph[Any]:
    """Return the edges as a frozen networkx graph: a DiGraph only if some edge has no reverse."""
    import networkx as nx

    one_way = edges.one_way is not None
    graph: nx.Graph[Any] = nx.DiGraph() if one_way else nx.Graph()
    graph.add_nodes_from(range(edges.size))
    keep = slice(None) if one_way else edges.senders < edges.receivers
    senders, receivers = edges.senders[keep].tolist(), edges.receivers[keep].tolist()
    graph.add_edges_from(zip(senders, receivers, strict=True))
    nx.freeze(graph)
    return graph


def to_matrix(edges: Edges, weight: float, diagonal: float | Floats | Ints) -> Matrix:
    """Return the matrix with the same weight on all edges, and the given diagonal."""
    n, ranks = edges.size, np.arange(edges.size)
    entries: Floats = np.concatenate([np.full(edges.senders.size, weight), np.full(n, diagonal)])
    rows, columns = np.concatenate([edges.receivers, ranks]), np.concatenate([edges.senders, ranks])
    return sparse.coo_array((entries, (rows, columns)), shape=(n, n)).tocsr()


def with_data(W: Matrix, data: Floats) -> Matrix:
    """Return a matrix with the entries of W set to ``data``; it shares the indices of W."""
    return sparse.csr_array((data, W.indices, W.indptr), shape=W.shape)


ARRAYS, NETWORKX = 90, 330
"""Peak bytes per edge during graph construction: with arrays, and with networkx."""


def check_memory(name: str, edges: float, each: int, ranks: float) -> None:
    """Raise before allocating a graph that does not fit in memory.

    Args:
        name: Name of the graph.
        edges: Its approximate number of directed edges.
        each: Bytes per edge during construction.
        ranks: Number of ranks.

    Raises:
        ArgumentError: The graph needs more memory than is available; the message gives both sizes.
    """
    edges = float(min(edges, 1e300))  # a Python int can overflow a float
    needed = edges * each
    if needed > ALWAYS_FITS and needed > (there := memory_limit()):
        fix = "use fewer ranks"
        if edges > 8 * ranks and 8 * ranks * NETWORKX <= there:
            fix += " or a sparser graph, such as random_regular(n, degree=8)"
        size = f"{edges:,.0f}" if edges < 1e15 else f"{edges:.3g}"
        taken = f"{needed / 1e9:,.1f}" if needed < 1e18 else f"{needed / 1e9:.3g}"
        raise ArgumentError(
            f"{name}: its {size} directed edges would take {taken} GB of memory, but only "
            f"{there / 1e9:,.1f} GB are available; {fix}"
        )


def _distinct(codes: Ints) -> Ints:
    """Return the distinct codes, ascending; ``np.unique`` hashes, at six times the cost."""
    codes = np.sort(codes)
    return codes[np.diff(codes, prepend=-1) > 0]
