"""Schedules on a fixed graph: subsets of its edges, or all edges with time-varying weights."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._checks import check_index
from dectool.errors import ArgumentError
from dectool.topology._edges import Edges, Floats, to_matrix
from dectool.topology._schedule import Schedule, check_schedule_seed, create_random_schedule
from dectool.topology._topology import Topology
from dectool.topology.io._convert import connected_base, read_base
from dectool.topology.spectra import _spectrum
from dectool.topology.spectra._arguments import check_undirected
from dectool.topology.weights._rules import fill, weigh

if TYPE_CHECKING:
    import networkx as nx

_SAME = 1e-9
"""Eigenvalues of the Laplacian closer than this, relative to the largest, are merged."""


def b_connected(
    graph: nx.Graph[Any] | Topology,
    window: int,
    *,
    seed: int | None = None,
    weights: str | None = None,
) -> Schedule:
    r"""Return a schedule whose union over B steps is connected, though single steps may not be.

    Steps lB to lB + B - 1 partition the edges of the graph at random: each edge is assigned to one
    of them, independently for every l from ``numpy.random.default_rng([seed, l])``. So the union
    over each of these windows is the graph, which is what "B-strongly-connected" means.

    Args:
        graph: (Strongly) connected networkx graph, or Topology.
        window: Number of steps B, at least 1.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.
        weights: Name of a rule, applied to the edges of each step; default
            "metropolis_hastings", or "uniform_push" if the graph is directed.

    Raises:
        ArgumentError: window is out of range, or the weight rule is unknown.
        TopologyError: The graph is not connected, or the rule needs an undirected graph.

    Example:
        >>> from dectool import topology
        >>> s = b_connected(topology.ring(6), window=3)
        >>> sum(s.at(k).edges.senders.size // 2 for k in range(3)), s.at(0).is_connected
        (6, False)

    References:
        A. Nedić, A. Olshevsky, Distributed optimization over time-varying directed graphs, IEEE
        Trans. Automatic Control 60(3), 2015.
    """
    base = connected_base(graph, "b_connected")
    window = check_index("window", window, 1)
    if weights is None:
        weights = "uniform_push" if base.is_directed else "metropolis_hastings"
    weigh(base.edges, weights)
    name = f"{base.name} over {window} steps"
    make = _Shares(base.edges, window, check_schedule_seed(seed), weights, base.is_directed, name)
    return create_random_schedule(make, seed, size=base.size, name=name, base=base)


def laplacian_sequence(graph: nx.Graph[Any] | Topology) -> Schedule:
    r"""Return the finite-time sequence of an undirected graph: exact averaging on its edges.

    Step k is :math:`W_k = I - L / l_k`, over the K distinct non-zero eigenvalues of the Laplacian
    L; their product is J, from any start of the cycle. K is 1 for the complete graph, 2 for a
    star, :math:`\lfloor n/2 \rfloor` for a ring. Weights may be negative. The eigenvalues are taken
    in Leja order. In the usual descending order, rounding errors grow without bound: all precision
    is lost on a ring of 64 ranks, and on a ring of 200 the errors reach :math:`10^{30}`.

    Args:
        graph: Connected undirected networkx graph, or Topology, of at most 3000 ranks.

    Raises:
        ArgumentError: The graph has more than 3000 ranks.
        TopologyError: The graph is directed or not connected.

    Example:
        >>> from dectool import topology
        >>> s = laplacian_sequence(topology.petersen())
        >>> s.period, round(s.contraction(), 12)
        (2, 0.0)

    References:
        A. Kibangou, Graph Laplacian based matrix design for finite-time distributed average
        consensus, American Control Conference 2012. L. Reichel, Newton interpolation at Leja
        points, BIT 30, 1990.
    """
    base = read_base(graph)
    check_undirected("laplacian_sequence", base, f"use base_k({base.size})")
    if base.size > _spectrum.DENSE_RESCUE:
        raise ArgumentError(
            f"laplacian_sequence of {base.name}: all eigenvalues are computed only up to size "
            f"{_spectrum.DENSE_RESCUE}; use base_k({base.size})"
        )
    values = _sort_leja(_distinct(base.edges))
    name = f"Laplacian sequence of {base.name}"
    period = max(1, values.size)
    make = _Steps(base.edges, values, name)
    return Schedule(make, size=base.size, period=period, name=name, base=base)


@dataclass(frozen=True)
class _Shares:
    edges: Edges
    window: int
    seed: int
    weights: str
    directed: bool
    name: str

    def __call__(self, k: int) -> Topology:
        n, receivers, senders = self.edges.size, self.edges.receivers, self.edges.senders
        rng = np.random.default_rng([self.seed, k // self.window])
        if self.directed:
            turn = rng.integers(self.window, size=senders.size)
        else:
            # Both directions of an edge are in the same step.
            low, high = np.minimum(receivers, senders), np.maximum(receivers, senders)
            codes, edge = np.unique(low * n + high, return_inverse=True)
            turn = rng.integers(self.window, size=codes.size)[edge]
        now = turn == k % self.window
        share = Edges(n, receivers[now], senders[now])
        W = weigh(share, self.weights)
        name = f"{self.name}, step {k}"
        return Topology(W, name=name, weights=self.weights, require_connected=False)


@dataclass(frozen=True)
class _Steps:
    edges: Edges
    values: Floats
    name: str

    def __call__(self, k: int) -> Topology:
        size = self.edges.receivers.size
        weights = np.full(size, 1.0 / self.values[k] if size else 0.0)
        name = f"{self.name}, step {k}"
        return Topology(fill(self.edges, weights), name=name, weights="exact")


def _distinct(edges: Edges) -> Floats:
    """Return the distinct non-zero eigenvalues of the Laplacian, ascending."""
    L = to_matrix(edges, -1.0, edges.in_degrees).toarray()
    values = np.linalg.eigvalsh(L)[1:]
    apart = np.diff(values, prepend=-np.inf) > _SAME * values.max(initial=0.0)
    return np.asarray(values[apart])


def _sort_leja(values: Floats) -> Floats:
    """Return the values in Leja order: each next one has the largest product of distances."""
    left, order = values, values[-1:]
    score = np.zeros(values.size)
    for _ in values[1:]:
        keep = left != order[-1]
        left, score = left[keep], score[keep]
        score = score + np.log(np.abs(left - order[-1]))
        order = np.append(order, left[score.argmax()])
    return order
