"""Weights and edges that average in the least time, if edges take different times.

The import layers do not let topologies import networks, so a network model supplies the time of
each edge through ``link_seconds``.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._display._progress import search_progress
from dectool._utils._checks import check_float
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, TopologyError
from dectool.topology._edges import Edges, Floats, Ints, list_pairs, mirror_pairs, to_matrix
from dectool.topology._topology import Topology
from dectool.topology.io._convert import undirected_base
from dectool.topology.spectra._quantities import rounds_within
from dectool.topology.weights._edge_seconds import EdgeSeconds, seconds_of_edges
from dectool.topology.weights._fastest import fastest
from dectool.topology.weights._rules import FASTEST

if TYPE_CHECKING:
    import networkx as nx


@final
@dataclass(frozen=True)
class ConsensusPlan:
    """The plan of ``fastest_consensus``: a mixing matrix, the edges that it uses, and the time.

    Attributes:
        topology: The chosen W; its ``certified_gap`` is that for the edges it uses.
        eps: Target consensus error, relative to the initial one.
        port: "parallel" or "serial": how ranks send.
        rounds: Number of averaging steps, ``consensus_rounds(topology, eps)``.
        seconds_per_round: Duration of one step [s].
        bound: Certified lower bound on the time [s] of every feasible symmetric W on the graph.
        dropped: The edges (i, j), i < j, of the graph that W does not use, as ranks.
    """

    topology: Topology
    eps: float
    port: str
    rounds: int
    seconds_per_round: float
    bound: float
    dropped: tuple[tuple[int, int], ...]

    @property
    def seconds(self) -> float:
        """Predicted time to reduce the distance to the mean by the factor eps [s]."""
        return self.rounds * self.seconds_per_round

    @property
    def certified_gap(self) -> float:
        """Upper bound on the time that any other choice could save [s]."""
        return max(0.0, self.seconds - self.bound)

    def __repr__(self) -> str:
        return (
            f"<ConsensusPlan: {self.topology.name}, {self.rounds} rounds of "
            f"{self.seconds_per_round:g} s>"
        )


def fastest_consensus(
    graph: nx.Graph[Any] | Topology,
    edge_seconds: EdgeSeconds,
    *,
    eps: float = 1e-6,
    port: str = "parallel",
    weights: str = "fastest_mixing",
) -> ConsensusPlan:
    r"""Return the edges and weights that average in the least time, not the fewest rounds.

    A round over the edges E takes :math:`T(E)`, and :math:`\lceil \log \epsilon / \log \rho
    \rceil` rounds are needed, at least one; the product is minimized. So a slow edge is used only
    if it saves more time in rounds than it adds to each.

    With port="parallel" the messages of a rank are sent concurrently, and T is the time of the
    slowest edge in use. Then the best E consists of all edges up to a time threshold. Only such
    sets are searched, each with its optimal weights, and those that their dual bounds exclude are
    not solved.

    With port="serial" a rank sends and receives one message at a time; T is the largest sum of the
    times at a rank. The choice is then combinatorial, and the search a heuristic: it repeatedly
    removes, at the rank with the largest sum, the edge with the least weight per second, and
    returns the best graph encountered. ``bound`` holds, but may be loose.

    Args:
        graph: Connected undirected networkx graph, or Topology.
        edge_seconds: Time per message [s], at least 0, ``inf`` for an edge not to be used:
            a mapping {(u, v): seconds} or a function of u and v, in the graph's node labels; an
            array (n, n) over ranks; or the name of an edge attribute. Of the two directions of an
            edge, the slower counts.
        eps: Target consensus error, relative to the initial one, above 0, below 1.
        port: "parallel" or "serial".
        weights: "fastest_mixing" or "fastest_averaging".

    Raises:
        ArgumentTypeError: ``edge_seconds`` has an unsupported type.
        ArgumentError: An edge has a missing or invalid time, or another argument is out of range.
        TopologyError: The graph is directed, or not connected by edges of finite time.

    Example:
        >>> from dectool import topology
        >>> ring = topology.ring(6)
        >>> def seconds(i, j):
        ...     return 5.0 if {i, j} == {0, 5} else 1.0
        >>> plan = fastest_consensus(ring, seconds)
        >>> plan
        <ConsensusPlan: ring of 6 without 1 edge, 97 rounds of 1 s>
        >>> plan.dropped, plan.seconds, plan.certified_gap
        (((0, 5),), 97.0, 0.0)
        >>> 5.0 * topology.consensus_rounds(topology.ring(6, weights="fastest_mixing"), 1e-6)
        140.0

    References:
        S. Boyd, P. Diaconis, L. Xiao, Fastest mixing Markov chain on a graph, SIAM Review 46(4),
        2004 (the weights); T. Gonzalez, S. Sahni, Open shop scheduling to minimize finish time,
        J. ACM 23(4), 1976 (serial ports need no more time than the largest sum, if messages may be
        split).
    """
    base = undirected_base(graph, "fastest_consensus")
    eps = check_float("eps", eps, above=0, below=1, bools=True)
    if weights not in FASTEST:
        raise ArgumentError(f"weights={weights!r} is not optimal; {nearest(weights, FASTEST)}")
    if port not in ("parallel", "serial"):
        raise ArgumentError(f"port={port!r} is unknown; use 'parallel' or 'serial'")
    first, second = list_pairs(base.edges)
    times = seconds_of_edges(graph, base, first, second, edge_seconds)
    search = _EdgeSearch(base, first, second, times, eps, port, weights)
    if not search.connected(np.isfinite(times)):
        raise TopologyError(
            "fastest_consensus needs a graph that is connected by edges of finite time, but "
            f"{base.name} is not; assign a finite time to more edges"
        )
    with search_progress("fastest_consensus"):
        return search.parallel() if port == "parallel" else search.serial()


@dataclass
class _EdgeSearch:
    """Plans for sets of edges, each a mask over all edges; keeps the best one."""

    base: Topology
    first: Ints
    second: Ints
    times: Floats
    eps: float
    port: str
    weights: str
    best: ConsensusPlan | None = field(default=None, init=False)

    def connected(self, used: Any) -> bool:
        """Return whether some edges connect all ranks."""
        from scipy.sparse.csgraph import connected_components

        links = to_matrix(Edges(self.base.size, self.first[used], self.second[used]), 1.0, 1.0)
        return int(connected_components(links, directed=False)[0]) == 1

    def round_time(self, used: Any) -> float:
        """Return the seconds of a round over some edges."""
        if self.port == "parallel":
            return float(self.times[used].max(initial=0.0))
        return float(self.at_ranks(used).max())

    def at_ranks(self, used: Any) -> Floats:
        """Return the sum of the times at each rank."""
        n, times = self.base.size, self.times[used]
        sums = np.bincount(self.first[used], times, n) + np.bincount(self.second[used], times, n)
        return np.asarray(sums, dtype=np.float64)

    def solve(self, used: Any) -> tuple[Topology, float]:
        """Return the optimal weights on some edges, and the bound on their ρ; keep the best."""
        base = self.base
        edges = mirror_pairs(base.size, self.first[used], self.second[used])
        W, bound = fastest(edges, self.weights)
        if used.any():
            used = used & (np.asarray(W[self.first, self.second]) != 0)
        gone = int(np.count_nonzero(~used))
        without = f" without {gone} edge{'s' if gone > 1 else ''}" if gone else ""
        topology = Topology(
            W,
            name=base.name + without,
            weights=self.weights,
            labels=None if base.labels == tuple(range(base.size)) else base.labels,
            rho_bound=bound,
        )
        rounds, seconds = self.rounds(topology.rho), self.round_time(used)
        if self.best is None or rounds * seconds < self.best.seconds:
            dropped = zip(self.first[~used].tolist(), self.second[~used].tolist(), strict=True)
            self.best = ConsensusPlan(
                topology, self.eps, self.port, rounds, seconds, 0.0, tuple(dropped)
            )
        return topology, 0.0 if bound is None else bound

    def rounds(self, rho: float) -> int:
        """Return the rounds that a matrix of this ρ needs."""
        return rounds_within(min(rho, 1.0 - 1e-15), self.eps, self.base.name)

    def finish(self, bound: float) -> ConsensusPlan:
        """Return the best plan, with a bound on all others."""
        assert self.best is not None
        return replace(self.best, bound=min(bound, self.best.seconds))

    def parallel(self) -> ConsensusPlan:
        """Search the thresholds on edge time; a higher threshold never increases the optimal ρ."""
        levels = np.unique(self.times[np.isfinite(self.times)])
        if levels.size == 0:
            self.solve(np.ones(0, dtype=bool))
            return self.finish(0.0)
        last = int(levels.size) - 1
        low = bisect_left(range(last), True, key=lambda k: self.connected(self.times <= levels[k]))
        _, rho = self.solve(self.times <= levels[last])
        bound = float(levels[last]) * self.rounds(rho)
        # Ranges of levels not yet solved, each with a lower bound on ρ there.
        ranges = [(low, last - 1, rho)]
        while ranges:
            start, end, rho = ranges.pop()
            assert self.best is not None
            least = levels[start : end + 1] * self.rounds(rho)
            kept = int(np.searchsorted(least, self.best.seconds))
            # The other levels are no faster than the best plan, however good their weights.
            if kept == 0:
                continue
            middle = start + kept // 2
            _, found = self.solve(self.times <= levels[middle])
            bound = min(bound, float(levels[middle]) * self.rounds(found))
            ranges += [(middle + 1, start + kept - 1, rho), (start, middle - 1, found)]
        return self.finish(bound)

    def serial(self) -> ConsensusPlan:
        """Remove edges at the busiest rank one by one; keep the best graph encountered."""
        used = np.isfinite(self.times)
        topology, rho = self.solve(used)
        bound = self._least_round(used) * self.rounds(rho)
        solved = self.round_time(used)
        while self._remove_edge(used, topology):
            seconds = self.round_time(used)
            assert self.best is not None
            if seconds < solved and seconds * self.rounds(rho) < self.best.seconds:
                topology, rho = self.solve(used)
                solved = seconds
        return self.finish(bound)

    def _remove_edge(self, used: Any, topology: Topology) -> bool:
        """Remove the busiest rank's non-bridge edge of least weight per second; False if none."""
        sums = self.at_ranks(used)
        busiest = int(sums.argmax())
        edges = np.flatnonzero(used & ((self.first == busiest) | (self.second == busiest)))
        worth = [
            topology.weight(int(self.first[e]), int(self.second[e])) / self.times[e]
            if self.times[e] > 0
            else math.inf
            for e in edges
        ]
        for e in edges[np.argsort(worth, kind="stable")]:
            used[e] = False
            if self.connected(used):
                return True
            used[e] = True
        return False

    def _least_round(self, used: Any) -> float:
        """Return a lower bound on the seconds of a round, as every rank has an edge."""
        least = np.full(self.base.size, math.inf)
        for ends in (self.first[used], self.second[used]):
            np.minimum.at(least, ends, self.times[used])
        return float(least[np.isfinite(least)].max(initial=0.0))
