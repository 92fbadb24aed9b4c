"""Constructors of schedules: static, periodic, one-peer exponential, and pairs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._checks import check_index
from dectool.errors import ArgumentError
from dectool.topology._edges import Ints, list_pairs
from dectool.topology._schedule import Schedule, check_schedule_seed, create_random_schedule
from dectool.topology._topology import Topology
from dectool.topology.io._argument import convert_topology
from dectool.topology.io._convert import undirected_base
from dectool.topology.io._one_graph import convert_graph
from dectool.topology.schedules._law import Law
from dectool.topology.schedules._matching_law import list_matchings, matching_law
from dectool.topology.schedules._side_by_side import Draw
from dectool.topology.schedules._steps import (
    Cycle,
    as_members,
    greedy_matching,
    mix_half,
    name_members,
)

if TYPE_CHECKING:
    import networkx as nx


def static(topology: Topology | Any) -> Schedule:
    """Return the schedule that uses one topology at every step.

    Args:
        topology: A topology, a graph or a matrix; see :func:`as_schedule`.

    Raises:
        ArgumentTypeError: It is none of these.

    Example:
        >>> from dectool import topology
        >>> static(topology.ring(4)).at(10**9).name
        'ring of 4'
    """
    topology = convert_graph(topology)
    return Schedule(Cycle((topology,)), size=topology.size, period=1, name=topology.name)


def periodic(topologies: Sequence[Topology | Any]) -> Schedule:
    """Return the schedule that repeats a list of topologies.

    Graphs and matrices are read as in :func:`as_schedule`, but need not be connected.

    Args:
        topologies: At least one topology, graph or matrix, all of one size.

    Raises:
        ArgumentError: The list is empty.
        ArgumentTypeError: A member is none of these.
        TopologyError: The sizes differ.

    Example:
        >>> from dectool import topology
        >>> periodic([topology.ring(4), topology.star(4)])
        <Schedule: ring of 4 / star of 4, period 2>
    """
    members = as_members(topologies)
    name = name_members(members, " / ")
    return Schedule(Cycle(members), size=members[0].size, period=len(members), name=name)


def one_peer_exponential(n: int, *, symmetric: bool = False) -> Schedule:
    r"""Return the one-peer exponential graph: at step k, hop :math:`2^{k \bmod \tau}`.

    :math:`W = \frac12 I + \frac12 \Pi`, where Π sends from i to i + 2^t (mod n), or to i XOR 2^t
    if ``symmetric``, and :math:`\tau = \lceil \log_2 n \rceil`. If n is a power of two, any τ
    consecutive steps average exactly.

    Args:
        n: Number of ranks, at least 1; a power of two if ``symmetric``.
        symmetric: Whether partners i and i XOR 2^t exchange values.

    Raises:
        ArgumentError: n is below 1, or not a power of two although ``symmetric`` is set.

    Example:
        >>> s = one_peer_exponential(16)
        >>> s.period, s.at(2).out_neighbors(0)
        (4, (4,))

    References:
        B. Ying et al., Exponential graph is provably efficient for decentralized deep training,
        NeurIPS 2021.
    """
    n = check_index("n", n, 1)
    if symmetric and n & (n - 1):
        low = 1 << (n.bit_length() - 1)
        raise ArgumentError(
            f"n must be a power of two for symmetric=True, since i XOR 2^t must be a rank, got {n};"
            f" use n={low} or n={2 * low}, symmetric=False, or random_matching(complete({n}))"
        )
    kind = "symmetric one-peer" if symmetric else "one-peer"
    period = max(1, (n - 1).bit_length())
    name = f"{kind} exponential graph of {n}"
    return Schedule(_OnePeer(n, symmetric, name), size=n, period=period, name=name)


def shift_one(n: int) -> Schedule:
    r"""Return the schedule of pairs in which one half of the ranks rotates past the other half.

    At step t, rank r < n/2 averages with rank :math:`n/2 + (r + t) \bmod n/2`, weights 1/2; after
    n/2 steps each rank has been paired with every rank of the other half.

    Args:
        n: Number of ranks, even and at least 2.

    Raises:
        ArgumentError: n is odd or below 2.

    Example:
        >>> s = shift_one(8)
        >>> s.period, s.at(1).out_neighbors(0)
        (4, (5,))

    References:
        S. Gan et al., BAGUA: scaling up distributed learning with system relaxations, VLDB 2021
        (its peer selection "shift_one").
    """
    n = check_index("n", n, 2)
    if n % 2:
        raise ArgumentError(f"n must be even, so that all ranks have a partner, got {n}")
    name = f"shift-one pairs of {n}"
    return Schedule(_ShiftOne(n, name), size=n, period=n // 2, name=name)


def random_matching(graph: nx.Graph[Any] | Topology, *, seed: int | None = None) -> Schedule:
    """Return the schedule that samples a random maximal matching of the graph at every step.

    Step k shuffles the edges with ``numpy.random.default_rng([seed, k])`` and keeps each edge whose
    ends are both free: a maximal matching. Pairs average with weights 1/2; unmatched ranks keep
    their values. Steps can be requested in any order, and give the same matching on every rank. The
    ``law`` is known for complete graphs, and for those with at most 20,000 matchings (a ring of 20
    has 15,127); for others, the measures are estimates.

    Args:
        graph: Connected undirected networkx graph, or Topology.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.

    Raises:
        TopologyError: The graph is directed or not connected.

    Example:
        >>> from dectool import topology
        >>> s = random_matching(topology.ring(6), seed=1)
        >>> s.period is None, s.at(5).is_symmetric, s.at(5).max_degree
        (True, True, 1)

    References:
        S. Boyd, A. Ghosh, B. Prabhakar, D. Shah, Randomized gossip algorithms, IEEE Trans. Inf.
        Theory 52(6), 2006.
    """
    base = undirected_base(graph, "random_matching")
    name = f"random matching of {base.name}"
    make = _Matching(base, *list_pairs(base.edges), check_schedule_seed(seed), name)
    return create_random_schedule(make, seed, size=base.size, name=name, base=base)


def as_schedule(topology: Topology | Schedule | Any) -> Schedule:
    """Convert a topology, a graph or a matrix to a static schedule; keep a schedule unchanged.

    A matrix of zeros and ones is an adjacency matrix (:func:`from_graph`), and any other is W
    (:func:`from_matrix`). A graph gets Metropolis weights, or "uniform" ones if an edge has no
    reverse, and the schedule's name says which. Every function that takes a topology converts its
    argument in this way. To use a permutation matrix as W, pass it through :func:`from_matrix`.

    Args:
        topology: Topology, Schedule, NetworkX graph, or matrix (dense, nested lists or sparse).

    Raises:
        ArgumentTypeError: The argument is none of these.
        TopologyError: The graph is not connected, or W is not stochastic.

    Example:
        >>> from dectool import topology
        >>> as_schedule(topology.ring(4)).period
        1
    """
    converted = convert_topology(topology)
    return converted if isinstance(converted, Schedule) else static(converted)


@dataclass(frozen=True)
class _OnePeer:
    size: int
    symmetric: bool
    name: str

    def __call__(self, k: int) -> Topology:
        ranks = np.arange(self.size)
        hop = 1 << k
        sources = ranks ^ hop if self.symmetric else ranks - hop
        return mix_half(sources % self.size, f"{self.name}, hop {hop}")


@dataclass(frozen=True)
class _ShiftOne:
    size: int
    name: str

    def __call__(self, k: int) -> Topology:
        middle = self.size // 2
        ranks = np.arange(middle)
        up = middle + (ranks + k) % middle
        down = (ranks - k) % middle
        return mix_half(np.concatenate([up, down]), f"{self.name}, shift {k}")


@dataclass(frozen=True)
class _Matching:
    has_projections = True  # of its law, known without building it

    base: Topology
    first: Ints
    second: Ints
    seed: int
    name: str

    def __call__(self, k: int) -> Topology:
        order = np.random.default_rng([self.seed, k]).permutation(self.first.size)
        pairs = greedy_matching(self.base.size, self.first[order], self.second[order])
        return mix_half(pairs, self.name)

    def side_by_side(self, count: int) -> Draw:
        """See ``_side_by_side``."""
        n = self.base.size
        shifts = n * np.arange(count)[:, None]

        def draw(generators: Iterator[np.random.Generator]) -> Topology:
            order = np.array([rng.permutation(self.first.size) for rng in generators])
            first, second = ((ends[order] + shifts).ravel() for ends in (self.first, self.second))
            return mix_half(greedy_matching(n * count, first, second), self.name)

        return draw

    def list_steps(self, most: int) -> list[tuple[float, Topology]]:
        """Return each step with its probability, or nothing if there are more than ``most``."""
        return list_matchings(self.base, self.name, most)

    def law(self) -> Law:
        return matching_law(self.base, self.name)
