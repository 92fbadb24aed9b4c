"""The groups of ranks that a growing union of graphs connects."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, final
from weakref import WeakKeyDictionary

import numpy as np
from scipy import sparse

from dectool.topology._edges import Ints
from dectool.topology._topology import Topology


@final
@dataclass(frozen=True, eq=False)
class GraphUnion:
    """The strongly connected components of some graphs together.

    Attributes:
        groups: Number of components.
        labels: The component of each rank, (n,).
        edges: Enough edges to give the same paths, each as receiver * n + sender.
        is_closed: Whether no edge leads from one component to another.
    """

    groups: int
    labels: Ints
    edges: Ints
    is_closed: bool = True

    def add(self, edges: Any) -> GraphUnion:
        """Return the union with further edges; this very object if they add nothing."""
        n = len(self.labels)
        new = edges[self.labels[edges // n] != self.labels[edges % n]]
        if self.is_closed and new.size == 2 and divmod(new[0], n) == divmod(new[1], n)[::-1]:
            # Gossip between single pairs joins two groups in each of n steps, so spare the search.
            first, second = self.labels[new // n]
            joined = np.where(self.labels == first, second, self.labels)
            return GraphUnion(self.groups - 1, joined, np.concatenate([self.edges, new]))
        if not new.size or np.isin(new, self.edges).all():
            return self
        from scipy.sparse.csgraph import connected_components

        known = np.union1d(self.edges, new).astype(np.int64)
        starts = np.searchsorted(known, n * np.arange(n + 1)).astype(np.int32)
        senders = (known % n).astype(np.int32)
        matrix: Any = sparse.csr_array((np.ones(len(known)), senders, starts), shape=(n, n))
        groups, labels = connected_components(matrix, connection="strong")
        is_closed = np.array_equal(labels[known // n], labels[senders])
        return GraphUnion(int(groups), labels.astype(np.int64), known, is_closed)


_LATEST: WeakKeyDictionary[Topology, tuple[GraphUnion | None, GraphUnion]] = WeakKeyDictionary()
"""The unions before and after each graph was last added, which simulated ranks thus share."""


def unite(union: GraphUnion | None, graph: Topology) -> GraphUnion:
    """Return a union with one more graph; ``None`` stands for no graph yet."""
    latest = _LATEST.get(graph)
    if latest is not None and (union is latest[0] or union is latest[1]):
        return latest[1]
    n = graph.size
    no_edges = np.empty(0, np.int64)
    if union is None and graph.is_connected:
        after = GraphUnion(1, np.zeros(n, np.int64), no_edges)
    else:
        before = union or GraphUnion(n, np.arange(n, dtype=np.int64), no_edges)
        after = before.add(graph.edges.receivers * n + graph.edges.senders)
    _LATEST[graph] = union, after
    return after
