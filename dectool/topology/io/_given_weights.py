"""Weights given as edge attributes or in an adjacency matrix."""

from __future__ import annotations

from numbers import Real
from typing import TYPE_CHECKING, Any

import numpy as np
from scipy import sparse

from dectool._utils._warnings import advise
from dectool.errors import ArgumentTypeError, TopologyError
from dectool.topology._edges import Edges, Matrix, directed
from dectool.topology._repair import repair
from dectool.topology._validation import TOLERANCE, as_csr, row_sums
from dectool.topology.io._labels import unpack_table

if TYPE_CHECKING:
    import networkx as nx

_LARGEST_SUM = 1.02
"""Largest sum of a row of W whose weights were rounded."""


def read_weights(graph: nx.Graph[Any], labels: tuple[Any, ...], attribute: str) -> Matrix:
    """Return W from an edge attribute; missing self-weights complete the row sums to 1.

    Raises:
        ArgumentTypeError: An attribute is not a number.
        TopologyError: An edge lacks it, or the weights of a rank's edges sum to more than 1.
    """
    index = {label: rank for rank, label in enumerate(labels)}
    rows, columns, values = [], [], []
    value: Any
    for u, v, value in graph.edges(data=attribute):
        if value is None:
            raise TopologyError(
                f"the edge {u!r} - {v!r} has no {attribute!r}; set it, or choose weights="
            )
        try:
            values.append(float(value))
        except TypeError, ValueError:
            raise ArgumentTypeError(
                f"{attribute!r} of the edge {u!r} - {v!r} must be a number, got {value!r}"
            ) from None
        rows.append(index[v])
        columns.append(index[u])
    i, j, w = np.array(rows, np.int64), np.array(columns, np.int64), np.array(values)
    own = np.zeros(len(labels), bool)
    own[i[i == j]] = True
    if not graph.is_directed():
        back = i != j
        i, j, w = np.append(i, j[back]), np.append(j, i[back]), np.append(w, w[back])
    n = len(labels)
    W = as_csr(sparse.coo_array((w, (i, j)), shape=(n, n)))
    lack = np.where(own, 0.0, 1 - row_sums(W))
    lack[np.abs(lack) < 1e-14] = 0.0  # rounding error must not create a self-loop
    # Rounded weights may sum to slightly more than 1: rescale them instead of adding a negative
    # self-weight.
    W = repair(as_csr(W + sparse.diags_array(np.maximum(lack, 0.0))))
    over = row_sums(W) - 1
    worst = int(np.argmax(np.where(own, 0.0, over)))
    if not own[worst] and over[worst] > TOLERANCE:
        raise TopologyError(
            f"{attribute!r} of the edges of {labels[worst]!r} sums to {1 + over[worst]:.6g}, but "
            "a rank's neighbor weights must sum to at most 1; divide all weights by "
            f"{_round_up(1 + over[worst])} or more, or omit them and choose a rule, such as "
            "weights='metropolis_hastings'"
        )
    return W


def check_unused_weights(graph: Any, fix: str, rule: str = "metropolis_hastings") -> None:
    """Check the weights of a graph or a sparse matrix, which the default ``rule`` would replace.

    Weights that cannot be those of W, such as distances or capacities, only cause advice.

    Raises:
        TopologyError: They can be those of W, so that the graph has two readings.
    """
    is_matrix = sparse.issparse(graph)
    values = graph.data.tolist() if is_matrix else [w for *_, w in graph.edges(data="weight")]
    known = next((value for value in values if value is not None and value != 1), None)
    if known is None:
        return
    if all(isinstance(value, Real) and 0 <= float(value) <= 1 for value in values):
        import networkx as nx

        W = graph if is_matrix else nx.to_scipy_sparse_array(graph)
        if min(W.sum(axis=0).max(), W.sum(axis=1).max()) <= _LARGEST_SUM:
            raise TopologyError(
                f"the edges have weights, such as {known}, that may be mixing weights. {fix}, "
                f"and weights={rule!r} ignores them"
            )
    advise(
        f"the edges have weights, such as {known}, that cannot be mixing weights, so W is computed "
        f"from the graph structure by {rule}; weights={rule!r} confirms that"
    )


def read_adjacency(A: Any) -> tuple[Edges, tuple[Any, ...] | None, Matrix]:
    """Return the edges of an adjacency matrix, the names of its rows, and the matrix.

    Raises:
        TopologyError: It is not square or not finite, or its row and column names differ.
    """
    values, names = unpack_table(A)
    matrix = as_csr(values)
    senders, receivers = np.array(matrix.nonzero(), np.int64)
    return directed(matrix.shape[0], senders, receivers), names, matrix


def _round_up(value: float) -> str:
    """Return a value rounded up to three significant digits."""
    step = 10.0 ** (np.floor(np.log10(value)) - 2)
    return f"{np.ceil(value / step) * step:.6g}"
