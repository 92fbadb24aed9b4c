"""Layouts for drawing graphs: given positions, grid, hypercube, tree and circle."""

from __future__ import annotations

import math

import numpy as np

from dectool._utils._types import Bools, Floats, Ints

_CUBE = 6
"""Largest dimension of a hypercube whose projection is readable."""
_AXES = ((1.0, 0.0), (0.0, 1.0), (0.37, 0.26), (1.75, 0.5), (0.45, 1.8), (3.9, 0.8))
"""2-D projection of each axis of a hypercube."""


def arrange(size: int, first: Ints, second: Ints) -> tuple[Floats, Bools]:
    """Lay out a graph whose undirected edges are listed once each.

    Grids and tori are drawn as grids, hypercubes in projection, trees from their center outward,
    and other graphs on a circle, from the top clockwise.

    Returns:
        The positions of the ranks, shape (n, 2), and a mask of the wraparound edges of a grid.

    Example:
        >>> import numpy as np
        >>> square, _ = arrange(4, np.array([0, 0, 1, 2]), np.array([1, 2, 3, 3]))
        >>> square.tolist()
        [[0.0, 0.0], [1.0, 0.0], [0.0, -1.0], [1.0, -1.0]]
    """
    layout = _lay_out_grid(size, first, second)
    if layout is not None:
        return layout
    at = _lay_out_cube(size, first, second)
    if at is None:
        at = _lay_out_tree(size, first, second)
    if at is None:
        angle = np.pi / 2 - 2 * np.pi * np.arange(size) / size
        at = np.stack([np.cos(angle), np.sin(angle)], axis=1)
    return at, np.zeros(len(first), bool)


def complete_positions(positions: Floats, first: Ints, second: Ints) -> Floats:
    """Return the positions, with each unknown one (NaN) next to those of the rank's neighbors."""
    at = positions.copy()
    known = np.asarray(np.isfinite(at).all(axis=1))
    apart = 0.06 * float(np.ptp(at[known], axis=0).max())
    ranks, others = np.concatenate([first, second]), np.concatenate([second, first])
    while not known.all():
        beside = ~known[ranks] & known[others]
        for rank in np.unique(ranks[beside]) if beside.any() else np.flatnonzero(~known):
            is_edge = beside & (ranks == rank)
            neighbors = others[is_edge]
            near = at[neighbors] if beside.any() else at[known]
            # Multiples of the golden angle keep the leaves of one neighbor apart.
            turn = np.array([math.cos(2.4 * rank), math.sin(2.4 * rank)])
            at[rank] = near.mean(axis=0) + apart * turn
        known = np.asarray(np.isfinite(at).all(axis=1))
    return at


def _lay_out_grid(size: int, first: Ints, second: Ints) -> tuple[Floats, Bools] | None:
    """Return a grid layout if the graph is a complete grid or torus in row-major order."""
    for rows in range(math.isqrt(size), 1, -1):
        if size % rows == 0:
            for high, wide in ((rows, size // rows), (size // rows, rows)):
                down = np.abs(first // wide - second // wide)
                across = np.abs(first % wide - second % wide)
                inside = down + across == 1
                around = ((down == 0) & (across == wide - 1)) | ((across == 0) & (down == high - 1))
                around &= ~inside
                complete = inside.sum() == high * (wide - 1) + wide * (high - 1)
                if complete and (inside | around).all():
                    rank = np.arange(size)
                    at = np.stack([rank % wide, -(rank // wide)], axis=1).astype(np.float64)
                    return at, around
    return None


def _lay_out_cube(size: int, first: Ints, second: Ints) -> Floats | None:
    """Return the projection of a hypercube, in which neighbors differ in one bit."""
    dimension = size.bit_length() - 1
    flipped = first ^ second
    one_bit = (flipped & (flipped - 1)) == 0
    if (
        not 3 <= dimension <= _CUBE
        or size != 1 << dimension
        or len(first) != size * dimension // 2
        or not one_bit.all()
    ):
        return None
    bits = (np.arange(size)[:, None] >> np.arange(dimension)) & 1
    axes = np.array(_AXES[:dimension], np.float64)
    positions: Floats = bits @ axes
    return positions


def _lay_out_tree(size: int, first: Ints, second: Ints) -> Floats | None:
    """Return a radial layout with evenly spaced leaves; ``None`` for a path or a non-tree."""
    import networkx as nx

    if len(first) != size - 1 or np.bincount(np.concatenate([first, second])).max(initial=0) < 3:
        return None
    graph: nx.Graph[int] = nx.Graph(list(zip(first.tolist(), second.tolist(), strict=True)))
    if graph.number_of_nodes() < size or not nx.is_connected(graph):
        return None
    # Two breadth-first searches find a longest path, whose midpoint is the tree's center.
    one_end = list(nx.bfs_tree(graph, 0))[-1]
    longest = nx.single_source_shortest_path(graph, one_end)
    middle = max(longest.values(), key=len)
    root = middle[len(middle) // 2]
    parents = {child: parent for parent, child in nx.bfs_edges(graph, root)}
    order = list(nx.dfs_preorder_nodes(graph, root))
    leaves = [node for node in order if graph.degree[node] == 1]
    angles: dict[int, list[float]] = {node: [] for node in order}
    for number, leaf in enumerate(leaves):
        angles[leaf].append(math.pi / 2 - 2 * math.pi * number / len(leaves))
    at = np.zeros((size, 2))
    depths = nx.single_source_shortest_path_length(graph, root)
    for node in reversed(order[1:]):
        angle = sum(angles[node]) / len(angles[node])
        angles[parents[node]].append(angle)
        at[node] = depths[node] * math.cos(angle), depths[node] * math.sin(angle)
    return at
