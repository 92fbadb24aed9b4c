"""Cycle time of neighbor synchronization with constant compute times, by max-plus algebra.

Howard's policy iteration returns a circuit with the maximum cycle mean, and potentials that certify
it. Karp's algorithm is ten times slower at 5,000 ranks, loses three digits and returns no circuit;
networkx implements neither.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse import csgraph

from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_count
from dectool._utils._types import Floats, Ints
from dectool.errors import ArgumentError
from dectool.theory._arguments import as_floats, check_seconds
from dectool.theory._jump_chain import wait_edges
from dectool.topology import Schedule, Topology, as_schedule


@holds_caches
def cycle_time(
    topology: Topology | Schedule,
    seconds: float | Sequence[float] | Floats,
    *,
    delay: Any = 0.0,
    staleness: int = 0,
) -> float:
    r"""Return the steady-state time per step of ranks that wait for their neighbors.

    Rank i starts its next computation, of :math:`c_i` seconds, once it has received the latest
    value of each in-neighbor j, which takes :math:`d_{ji}` seconds to arrive:

    .. math:: T_i(k + 1) = \max_{j \in N_i \cup \{i\}} (T_j(k) + d_{ji}) + c_i, \qquad d_{ii} = 0

    By max-plus spectral theory, all :math:`T_i(k) / k` converge to the maximum cycle mean: the sum
    of c + d along a circuit divided by the number of steps that it spans, maximized over circuits.
    Without delays, this is the slowest rank's compute time on any connected graph. The transient
    can last many more steps than the graph's diameter.

    The delays assume a network with ``port="parallel"``. If a rank sends its messages one after
    another, the delay of the j-th is j times the transmission time plus the latency, provided that
    the port is idle again by the next step.

    Args:
        topology: A strongly connected graph, in which each rank waits for its in-neighbors; or a
            periodic schedule that is strongly connected over its period.
        seconds: Compute time c > 0, a scalar or one value per rank.
        delay: Seconds d >= 0 from the end of the sender's computation to the message's arrival: a
            scalar, or an (n, n) array whose entry [i, j] is for messages from rank i to rank j.
        staleness: Number of steps s that a rank may run ahead; it waits for :math:`T_j(k - s)`.

    Returns:
        Seconds per step, the same for all ranks: the maximum cycle mean, up to rounding error.

    Raises:
        ArgumentError: Times, delays or staleness are out of range, or the schedule has no period.
        TopologyError: The graph is not strongly connected.

    Example:
        >>> from dectool import topology
        >>> ring, seconds = topology.ring(4), [1.0, 3.0, 1.0, 1.0]
        >>> cycle_time(ring, seconds), cycle_time(ring, seconds, delay=2.0)
        (3.0, 4.0)

    References:
        F. Baccelli, G. Cohen, G. J. Olsder, J.-P. Quadrat, Synchronization and Linearity, Wiley,
        1992, sections 2.5 and 3.2.
        J. Cochet-Terrasson et al., Numerical computation of spectral elements in max-plus
        algebra, IFAC Conference on System Structure and Control, 1998 (Howard's algorithm).
    """
    return _solve(topology, seconds, delay, staleness)[0]


@holds_caches
def critical_circuit(
    topology: Topology | Schedule,
    seconds: float | Sequence[float] | Floats,
    *,
    delay: Any = 0.0,
    staleness: int = 0,
) -> tuple[int, ...]:
    """Return the ranks of a circuit that determines :func:`cycle_time`, lowest rank first.

    Each rank waits for its predecessor, and the first for the last. A circuit of one rank means
    that this rank's compute time is the bottleneck. On a schedule, the circuit spans whole periods,
    and a rank appears once for each step that it takes.

    Args:
        topology: A topology, or a periodic schedule; strongly connected over its period.
        seconds: Positive compute time, a scalar or one value per rank.
        delay: Seconds from the end of the sender's computation to the message's arrival: a scalar,
            or an (n, n) array indexed by sender and receiver.
        staleness: Number of steps that a rank may run ahead of its in-neighbors.

    Example:
        >>> from dectool import topology
        >>> critical_circuit(topology.ring(4), [1.0, 3.0, 2.0, 1.0], delay=5.0)
        (1, 2)
    """
    ranks = _solve(topology, seconds, delay, staleness)[1]
    first = ranks.index(min(ranks))
    return ranks[first:] + ranks[:first]


def _solve(
    topology: Topology | Schedule, seconds: Any, delay: Any, staleness: int
) -> tuple[float, tuple[int, ...]]:
    n = as_schedule(topology).size
    ahead = check_count("staleness", staleness, 0)
    steps = wait_edges(topology, ahead)
    c = check_seconds("seconds", seconds, n)
    d = _check_delays(delay, n)
    ranks = np.arange(n)
    tails, heads, weights, spans = [], [], [], []
    # Node k * n + i is rank i at step k of the period.
    for k, edges in enumerate(steps):
        now, after = k * n, (k + 1) % len(steps) * n
        tails += [ranks + now, edges.senders + now]
        heads += [ranks + after, edges.receivers + after]
        weights += [c, d[edges.senders, edges.receivers] + c[edges.receivers]]
        spans += [np.ones(n), np.full(len(edges.senders), 1.0 + ahead)]
    arcs = _Arcs(*(np.concatenate(part) for part in (tails, heads, weights, spans)))
    mean, circuit = _howard(arcs)
    return mean, tuple(int(node) % n for node in circuit)


def _check_delays(delay: Any, n: int) -> Floats:
    array = as_floats("delay", delay)
    if array.shape not in ((), (n, n)):
        raise ArgumentError(f"delay must be a number or of shape {(n, n)}, got {array.shape}")
    if not ((array >= 0.0) & (array < math.inf)).all():
        raise ArgumentError("delay must be finite and at least 0 seconds")
    return np.broadcast_to(array, (n, n))


@dataclass
class _Arcs:
    """The arcs of a graph, sorted by their heads; every node has an incoming arc."""

    tail: Ints
    head: Ints
    weight: Floats
    span: Floats

    def __post_init__(self) -> None:
        order = np.argsort(self.head, kind="stable")
        for name in ("tail", "head", "weight", "span"):
            setattr(self, name, getattr(self, name)[order])
        self.starts = np.flatnonzero(np.r_[True, self.head[1:] != self.head[:-1]])
        self.size = len(self.starts)
        self.doublings = range(self.size.bit_length())

    def best(self, values: Floats) -> tuple[Floats, Ints]:
        """Return the largest value among each node's incoming arcs, and the first arc with it."""
        largest = np.maximum.reduceat(values, self.starts)
        attained = np.flatnonzero(values == largest[self.head])
        first = np.unique(self.head[attained], return_index=True)[1]
        return largest, attained[first]

    def tree(self, root: int) -> Ints:
        """Return the arc by which a breadth-first search from the root reaches each node."""
        # Number the arcs from 1, because a sparse matrix uses 0 for a missing arc.
        numbers = np.arange(1, len(self.tail) + 1)
        graph = sparse.csr_array((numbers, (self.tail, self.head)), (self.size,) * 2)
        before = csgraph.breadth_first_order(graph, root)[1]
        before[root] = self.tail[self.starts[root]]
        return np.asarray(graph[before, np.arange(self.size)] - 1, np.int64)


def _howard(arcs: _Arcs) -> tuple[float, list[int]]:
    """Return the maximum cycle ratio of weight to span, and a circuit that has it.

    A policy selects one incoming arc for each node. Its best circuit is a lower bound, and
    potentials that no arc improves prove that it is the maximum.
    """
    policy = arcs.best(arcs.weight)[1]
    while True:
        circuit = _best_circuit(arcs, policy)
        ratio = math.fsum(arcs.weight[circuit]) / math.fsum(arcs.span[circuit])
        root = int(arcs.head[circuit[0]])
        reduced = arcs.weight - ratio * arcs.span
        potential, reached = _potentials(arcs, policy, reduced, root)
        if not reached.all():
            policy = np.where(reached, policy, arcs.tree(root))
            potential, _ = _potentials(arcs, policy, reduced, root)
        largest, better = arcs.best(potential[arcs.tail] + reduced)
        scale = max(float(np.abs(potential).max()), float(np.abs(reduced).max()))
        improved = largest > potential + 1e-14 * scale
        if not improved.any():
            return ratio, [int(node) for node in arcs.head[circuit]]
        policy = np.where(improved, better, policy)


def _best_circuit(arcs: _Arcs, policy: Ints) -> Ints:
    """Return the arcs of the policy's circuit with the largest ratio, in the order of waiting."""
    before = arcs.tail[policy]
    name, jump = np.arange(arcs.size), before
    # Pointer doubling: afterwards every jump lands on a circuit, and each node of a circuit is
    # labeled with the circuit's smallest node.
    for _ in arcs.doublings:
        name, jump = np.minimum(name, name[jump]), jump[jump]
    on = np.unique(jump)
    weight = np.bincount(name[on], arcs.weight[policy[on]], arcs.size)
    span = np.bincount(name[on], arcs.span[policy[on]], arcs.size)
    ratio = np.divide(weight, span, out=np.full(arcs.size, -np.inf), where=span > 0.0)
    node = root = int(np.argmax(ratio))
    nodes = [root]
    while (node := int(before[node])) != root:
        nodes.append(node)
    return policy[nodes[::-1]]


def _potentials(
    arcs: _Arcs, policy: Ints, reduced: Floats, root: int
) -> tuple[Floats, np.ndarray[Any, np.dtype[np.bool_]]]:
    """Return each node's reduced weight along the policy, and whether it leads to the root."""
    jump, sums = arcs.tail[policy], reduced[policy]
    jump[root], sums[root] = root, 0.0
    for _ in arcs.doublings:
        sums, jump = sums + sums[jump], jump[jump]
    return sums, jump == root
