"""Validation of mixing matrices; each error names the entry, the rule and the fix."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np
from scipy import sparse

from dectool._utils._text import listing
from dectool.errors import ArgumentTypeError, TopologyError
from dectool.topology._edges import ARRAYS, Edges, Floats, Matrix, check_memory

TOLERANCE = 1e-9
"""Largest error of a row sum, a column sum or a symmetry that still counts as rounding."""
_SMALL_GRAPH = 200
"""Number of entries up to which a search in Python is as fast as SciPy's."""
_SEARCHED_ONCE, _FEW_SEARCHES = 20_000, 16
"""Entries and number of the graphs whose search in Python takes less than importing SciPy's."""
_searches = itertools.count()
_MANY = 10**7
"""Number of ranks above which even a nearly empty matrix needs a memory check."""


def is_matrix(given: Any) -> bool:
    """Return whether a value is an array, a sparse matrix or nested lists, of any shape."""
    if isinstance(given, list | tuple):
        return all(isinstance(row, list | tuple | np.ndarray) for row in given)
    return sparse.issparse(given) or hasattr(given, "__array__")


def as_csr(W: Any) -> Matrix:
    """Return a canonical float64 CSR copy of a dense, sparse or nested-list square matrix.

    Raises:
        ArgumentTypeError: Not a matrix of real numbers.
        TopologyError: Not square, empty, or an entry is not finite.
    """
    if not sparse.issparse(W):
        try:
            W = np.asarray(W)
        except ValueError as error:
            raise TopologyError(
                f"W must be a square matrix, but its rows differ in length: {error}"
            ) from None
    if np.dtype(W.dtype).kind not in "biuf":
        raise ArgumentTypeError(
            f"W must contain real numbers, got dtype {W.dtype}; convert it with W.real or "
            "W.astype(float)"
        )
    if len(W.shape) != 2 or W.shape[0] != W.shape[1] or W.shape[0] == 0:
        several = "; topology.periodic takes several matrices" if len(W.shape) == 3 else ""
        raise TopologyError(
            f"W must be square, n x n with n >= 1, got shape {tuple(W.shape)}; "
            f"W[i, j] is the weight that rank i gives to rank j{several}"
        )
    if W.shape[0] > _MANY:
        check_memory(f"matrix of {W.shape[0]}", W.shape[0], ARRAYS, W.shape[0])
    matrix: Matrix = _compress(W) if type(W) is np.ndarray else _copy_canonical(W)
    if not np.isfinite(matrix.data).all():
        at = int(np.flatnonzero(~np.isfinite(matrix.data))[0])
        i, j = int(np.searchsorted(matrix.indptr, at, side="right")) - 1, int(matrix.indices[at])
        raise TopologyError(
            f"W[{i}, {j}] is {matrix.data[at]}; every weight must be finite. "
            "Look for a division by a zero degree or sum"
        )
    return matrix


def _compress(W: Any) -> Matrix:
    """Return ``csr_array(W)`` of a dense matrix, in a quarter of SciPy's time."""
    n = len(W)
    places = np.flatnonzero(W != 0)
    index = np.int32 if W.size < 2**31 else np.int64
    starts = places.searchsorted(np.arange(0, W.size + 1, n)).astype(index)
    parts: Any = W.take(places).astype(np.float64), (places % n).astype(index), starts
    return sparse.csr_array(parts, shape=W.shape)


def _copy_canonical(W: Any) -> Matrix:
    matrix: Matrix = sparse.csr_array(W, dtype=np.float64, copy=True)
    matrix.sum_duplicates()
    matrix.eliminate_zeros()
    return matrix


def row_sums(W: Matrix) -> Floats:
    """Return the sum of each row, shape (n,), by pairwise summation."""
    sums = np.zeros(W.shape[0])
    filled = np.diff(W.indptr) > 0
    sums[filled] = np.add.reduceat(W.data, W.indptr[:-1][filled])
    return sums


def column_sums(W: Matrix) -> Floats:
    """Return the sum of each column, shape (n,)."""
    sums = np.zeros(W.shape[1])
    np.add.at(sums, W.indices, W.data)
    return sums


def check_sums(W: Matrix, rows: Floats, columns: Floats) -> None:
    """Raise unless every row sums to 1 or every column does."""
    if min(np.abs(rows - 1).max(), np.abs(columns - 1).max()) <= TOLERANCE:
        return
    raise TopologyError(
        f"W is not stochastic: {_describe('row', rows)} and {_describe('column', columns)}; all "
        f"rows or all columns must sum to 1 (to {TOLERANCE:g}, or to the digits that W has, 3 or "
        f"more). {_suggest_fix(W, rows)}"
    )


def _suggest_fix(W: Matrix, rows: Floats) -> str:
    """Return advice on how to make W a mixing matrix that algorithms accept."""
    symmetric = abs(W - W.T).max() <= TOLERANCE
    if (W.data == 1).all():
        rule = "" if symmetric else ', weights="uniform"'
        return (
            f"It contains only 0 and 1, like an adjacency matrix: use topology.from_graph(W{rule})"
        )
    choose = 'from_graph(graph, weights="metropolis_hastings")'
    if symmetric:
        # Normalizing the rows would break the symmetry, which most algorithms need.
        scale = "" if rows.max() <= 1 else f"Divide W by {rows.max():.6g} or more. "
        if rows.max() > 0:
            return (
                f"{scale}Add each row's deficit to the diagonal, W + np.diag(1 - W.sum(axis=1)), "
                f"which keeps W symmetric, or use {choose}"
            )
    elif rows.min() > 0:
        return f"Divide each row by its sum, W / W.sum(axis=1, keepdims=True), or use {choose}"
    return f"Use {choose}"


def check_support(W: Matrix, edges: Edges) -> None:
    """Raise if a non-zero W[i, j], i != j, has no edge j -> i."""
    n = W.shape[0]
    if edges.size != n:
        raise TopologyError(
            f"W is {n} x {n} but the graph has {edges.size} nodes; expected one node per rank"
        )
    i = np.repeat(np.arange(n), np.diff(W.indptr))
    j = W.indices.astype(np.int64)
    known = np.isin(i * n + j, edges.receivers * n + edges.senders)
    bad = np.flatnonzero(~known & (i != j))
    if bad.size:
        e = bad[0]
        more = f" ({bad.size} entries are outside the graph)" if bad.size > 1 else ""
        raise TopologyError(
            f"W[{i[e]}, {j[e]}] = {W.data[e]:.6g} but the graph has no edge {j[e]} -> {i[e]}"
            f"{more}; set it to 0 or add the edge"
        )


def check_connected(
    W: Matrix, name: str, labels: Sequence[Any] | None = None, *, allows_leader: bool = False
) -> None:
    """Raise, naming the components, unless every rank, or else some leader, reaches all ranks."""
    # Importing SciPy's graph routines takes a quarter of a rank's start-up time.
    is_first = _SMALL_GRAPH < W.nnz <= _SEARCHED_ONCE and next(_searches) < _FEW_SEARCHES
    if (W.nnz <= _SMALL_GRAPH or is_first) and _is_strongly_connected(W):
        return
    from scipy.sparse.csgraph import connected_components

    number, member = connected_components(W, directed=True, connection="strong")
    if number == 1 or (allows_leader and count_sources(member, *W.nonzero()) == 1):
        return
    order = np.argsort(member, kind="stable")
    groups = np.split(order, np.flatnonzero(np.diff(member[order])) + 1)
    groups.sort(key=lambda group: int(group[0]))
    named = [
        group.tolist() if labels is None else [labels[int(r)] for r in group] for group in groups
    ]
    shown = [f"{{{listing(group, most=6)}}}" for group in named]
    support: Any = W.astype(bool)  # the stubs of SciPy type != as a bool
    remedy = explain_largest_component(directed=(support != support.T).nnz > 0)
    raise TopologyError(
        f"{name} is not connected: {number} components {listing(shown, most=4)}; information must "
        "be able to flow from every rank to every other. Add edges between them. If it is "
        "intended, as for a baseline without communication, pass check=False to solve or compare, "
        "or require_connected=False to the function that builds a topology. The largest has "
        f"{max(map(len, groups)):,} of {len(member):,} nodes. {remedy}"
    )


def count_sources(components: Any, receivers: Any, senders: Any) -> int:
    """Return how many components receive from no other; if one, the graph has a spanning tree."""
    is_crossing = components[receivers] != components[senders]
    return len(np.setdiff1d(components, components[receivers[is_crossing]]))


def _is_strongly_connected(W: Matrix) -> bool:
    """Return whether rank 0 reaches every rank, and every rank reaches rank 0."""
    n = W.shape[0]
    sources: list[list[int]] = [[] for _ in range(n)]
    destinations: list[list[int]] = [[] for _ in range(n)]
    receivers = np.repeat(np.arange(n), np.diff(W.indptr))
    for i, j in zip(receivers.tolist(), W.indices.tolist(), strict=True):
        sources[i].append(j)
        destinations[j].append(i)
    return _count_reachable(sources) == _count_reachable(destinations) == n


def _count_reachable(neighbors: list[list[int]]) -> int:
    """Return the number of ranks that a search from rank 0 finds."""
    seen = {0}
    waiting = [0]
    while waiting:
        unseen = set(neighbors[waiting.pop()]) - seen
        seen |= unseen
        waiting += unseen
    return len(seen)


def explain_largest_component(*, directed: bool) -> str:
    """Return the sentence of an error that says how to keep a graph's largest component."""
    find = "strongly_connected_components" if directed else "connected_components"
    rule = ", weights='uniform'" if directed else ""
    options = f", directed=True{rule}" if directed else ""
    return (
        "To keep only the largest component, take a NetworkX graph G, such as "
        f"topology.load(path{options}, require_connected=False).graph, and call "
        f"topology.from_graph(G.subgraph(max(networkx.{find}(G), key=len)){rule})"
    )


def _describe(what: str, sums: Floats) -> str:
    """Describe the row or column whose sum is farthest from 1, and how many deviate."""
    errors = np.abs(sums - 1)
    at = int(errors.argmax())
    side = "short" if sums[at] < 1 else "over"
    off = int((errors > TOLERANCE).sum())
    return f"{what} {at} sums to {sums[at]:.10g} ({errors[at]:.3g} {side}; {off} {what}s off)"
