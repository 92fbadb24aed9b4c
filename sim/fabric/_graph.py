"""Fabrics of any shape: a graph of physical links with shortest-path routing."""

from __future__ import annotations

import difflib
import functools
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, final

import numpy as np

from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import _validation as values
from dectool.sim.fabric._link import KEYS, Link, as_link
from dectool.sim.fabric._wiring import Path, Wiring

MAX_VERTICES = 4_096


class Graph(NamedTuple):
    """Physical links between named vertices.

    Attributes:
        hosts: The vertices that run ranks, in rank order; all others are switches.
        edges: The link between each connected pair of vertices.
        directed: Whether an edge stands for one direction only.
    """

    hosts: tuple[str, ...]
    edges: Mapping[tuple[str, str], Link]
    directed: bool


def read_networkx(graph: Any, ranks: Any) -> tuple[Graph, list[int]]:
    """Return the links of a networkx graph, and the number of ranks on each host."""
    import networkx as nx

    if not isinstance(graph, nx.Graph) or graph.is_multigraph():
        raise ArgumentTypeError(
            f"graph is a {type(graph).__name__}; expected a networkx Graph or DiGraph "
            "(merge parallel links into one edge with their total bandwidth)"
        )
    _check_vertices(len(graph))
    if len({str(vertex) for vertex in graph}) < len(graph):
        raise ArgumentError("graph has vertices with the same name, such as 1 and '1'; rename one")
    if ranks is None:
        ranks = nx.get_node_attributes(graph, "ranks") or list(graph)
    if not (isinstance(ranks, Mapping) or values.is_list(ranks)):
        raise ArgumentTypeError(
            f"ranks={ranks!r} must be a list of vertices, or map vertices to numbers of ranks"
        )
    pairs = ranks.items() if isinstance(ranks, Mapping) else [(vertex, 1) for vertex in ranks]
    hosts, sizes = [], []
    for vertex, count in pairs:
        if vertex not in graph:
            raise ArgumentError(f"ranks names {vertex!r}, which is not in the graph; add its edges")
        if count != 0:
            hosts.append(str(vertex))
            sizes.append(values.count(f"ranks[{vertex!r}]", count))
    if not hosts:
        raise ArgumentError("no vertex runs a rank; add vertices to the graph or to ranks")
    edges = {}
    for a, b, data in graph.edges(data=True):
        given = data.get("link", {key: data[key] for key in data if _describes_link(key)})
        edges[str(a), str(b)] = as_link(f"edge ({a!r}, {b!r})", given)
    return Graph(tuple(hosts), edges, graph.is_directed()), sizes


@functools.lru_cache
def _describes_link(attribute: Any) -> bool:
    """Return whether an edge attribute is an argument of ``Link``, or a misspelling to report."""
    return bool(difflib.get_close_matches(str(attribute).lower(), KEYS, cutoff=0.8))


def both_ways(links: Mapping[tuple[str, str], Link]) -> dict[tuple[str, str], Link]:
    """Return the links, plus the reverse of each pair that is given in one direction only."""
    return {(b, a): link for (a, b), link in links.items()} | dict(links)


def _check_vertices(count: int) -> None:
    if count > MAX_VERTICES:
        raise ArgumentError(
            f"graph has {count:,} vertices, and the limit is {MAX_VERTICES:,}; put several ranks "
            "on a vertex, or describe the cluster with nodes= and nodes_per_switch="
        )


@final
class Routed(Wiring):
    """Routes with the fewest hops, then the lowest latency; a hash of the ranks breaks ties (ECMP).

    Raises:
        ArgumentError: A host is listed twice or cannot reach another one.
    """

    def __init__(self, graph: Graph, node_sizes: Sequence[int], intra_node: Sequence[Link]) -> None:
        from scipy.sparse import csr_matrix

        super().__init__(node_sizes, intra_node)
        self._ranks = dict(zip(graph.hosts, node_sizes, strict=True))
        if len(self._ranks) < len(graph.hosts):
            twice = next(host for host in graph.hosts if graph.hosts.count(host) > 1)
            raise ArgumentError(f"graph lists the host {twice!r} twice; list it once")
        self._edges = edges = graph.edges if graph.directed else both_ways(graph.edges)
        self._names = list(dict.fromkeys([*graph.hosts, *(end for pair in edges for end in pair)]))
        _check_vertices(len(self._names))
        index = {name: i for i, name in enumerate(self._names)}
        # Integer costs make ties exact. The latency of a whole path costs less than one hop.
        longest = max((link.delay(0) for link in edges.values()), default=0.0) or 1.0
        costs = [2.0**38 + round(2**25 * link.delay(0) / longest) for link in edges.values()]
        self._next: list[list[tuple[int, float, int]]] = [[] for _ in index]
        for ((a, b), link), cost in zip(edges.items(), costs, strict=True):
            self._next[index[a]].append((index[b], cost, self._wire(f"{a}->{b}", link)))
        ends = np.array([(index[b], index[a]) for a, b in edges], dtype=np.int32).reshape(-1, 2)
        self._reversed = csr_matrix((costs, (ends[:, 0], ends[:, 1])), shape=(len(index),) * 2)
        self._distances: dict[int, Any] = {}
        self._check_connected(graph.hosts)

    def _check_connected(self, hosts: Sequence[str]) -> None:
        to_first, from_first = _distances(self._reversed, 0), _distances(self._reversed.T, 0)
        for i, host in enumerate(hosts):
            if np.isinf(from_first[i] + to_first[i]):
                a, b = (hosts[0], host) if np.isinf(from_first[i]) else (host, hosts[0])
                raise ArgumentError(
                    f"graph has no route from {a!r} to {b!r}; add an edge that connects them"
                )

    def _between_nodes(self, source: int, dest: int) -> Path:
        here, target = self.node_of[source], self.node_of[dest]
        if target not in self._distances:
            self._distances[target] = _distances(self._reversed, target)
        left = memoryview(self._distances[target])
        choice = int.from_bytes(hashlib.blake2s(f"{source},{dest}".encode()).digest())
        path = []
        while here != target:
            hops = [(to, w) for to, cost, w in self._next[here] if left[to] + cost == left[here]]
            choice, pick = divmod(choice, len(hops))
            here, wire = hops[pick]
            path.append(wire)
        return tuple(path)

    def sketch(self) -> tuple[dict[str, int], list[tuple[str, str, float]]]:
        """Return the graph's vertices and edges."""
        edges = [(a, b, link.capacity) for (a, b), link in self._edges.items()]
        return dict.fromkeys(self._names, 0) | self._ranks, edges


def _distances(costs: Any, start: int) -> Any:
    from scipy.sparse.csgraph import dijkstra

    return dijkstra(costs, indices=[start])[0]
