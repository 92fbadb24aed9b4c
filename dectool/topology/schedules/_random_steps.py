"""Schedules that draw every step independently from a known list."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._checks import check_float
from dectool.topology._edges import Edges, Floats, to_matrix
from dectool.topology._schedule import Schedule, check_schedule_seed, create_random_schedule
from dectool.topology._topology import Topology
from dectool.topology.io._convert import undirected_base
from dectool.topology.schedules._basic import one_peer_exponential
from dectool.topology.schedules._law import Few, Law, check_probabilities
from dectool.topology.schedules._steps import as_members, name_members
from dectool.topology.spectra._circulant import is_circulant

if TYPE_CHECKING:
    import networkx as nx


def random_choice(
    topologies: Sequence[Topology | Any],
    probabilities: Sequence[float] | None = None,
    *,
    seed: int | None = None,
) -> Schedule:
    """Return the schedule that draws one of a list of topologies at every step.

    Step k draws from ``numpy.random.default_rng([seed, k])``. Graphs and matrices are read as in
    :func:`as_schedule`, but need not be connected.

    Args:
        topologies: At least one topology, graph or matrix, all of one size.
        probabilities: Probability of each, at least 0, with sum 1; default: all equal.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.

    Raises:
        ArgumentError: The list is empty, or the probabilities are invalid for it.
        ArgumentTypeError: A member is none of these.
        TopologyError: The sizes differ.

    Example:
        >>> from dectool import topology
        >>> s = random_choice([topology.ring(8), topology.star(8)], [0.9, 0.1])
        >>> s, s.at(0).name
        (<Schedule: random one of ring of 8, star of 8, no period>, 'ring of 8')
    """
    members = as_members(topologies)
    chances = check_probabilities(members, probabilities)
    return _make_random(members, chances, seed, f"random one of {name_members(members, ', ')}")


def random_one_peer(n: int, *, symmetric: bool = False, seed: int | None = None) -> Schedule:
    r"""Return the one-peer exponential graph whose hop :math:`2^t` is drawn at every step.

    The steps are those of ``one_peer_exponential``, drawn independently, so exact averaging is not
    guaranteed after any number of steps. Step k draws from ``numpy.random.default_rng([seed, k])``.

    Args:
        n: Number of ranks, at least 1; a power of two if ``symmetric``.
        symmetric: Whether partners i and i XOR 2^t exchange values.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.

    Raises:
        ArgumentError: n is below 1, or not a power of two although ``symmetric`` is set.

    Example:
        >>> from dectool import topology
        >>> s = random_one_peer(16)
        >>> s.at(0).out_neighbors(0)[0] in (1, 2, 4, 8)
        True
        >>> round(topology.mean_square_rate(s), 12)
        0.75

    References:
        B. Ying et al., Exponential graph is provably efficient for decentralized deep training,
        NeurIPS 2021.
    """
    cycle = one_peer_exponential(n, symmetric=symmetric)
    members = tuple(cycle.at(k) for k in range(cycle.period or 1))
    chances = np.full(len(members), 1.0 / len(members))
    return _make_random(members, chances, seed, f"random {cycle.name}")


def random_broadcast(
    graph: nx.Graph[Any] | Topology, *, gamma: float = 0.5, seed: int | None = None
) -> Schedule:
    r"""Return broadcast gossip: at each step one rank sends its value to all its neighbors.

    The rank i is drawn uniformly, from ``numpy.random.default_rng([seed, k])``; each neighbor j
    takes :math:`x_j \leftarrow \gamma x_j + (1 - \gamma) x_i`. Receivers do not reply, so the mean
    is preserved only in expectation: :math:`\mathbb E[W] = I - \frac{1 - \gamma}{n} L`, L the
    Laplacian of the graph.

    Args:
        graph: Connected undirected networkx graph, or Topology.
        gamma: Fraction of its own value that a neighbor keeps, at least 0, below 1.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.

    Raises:
        ArgumentError: gamma is out of range.
        TopologyError: The graph is directed or not connected.

    Example:
        >>> from dectool import topology
        >>> s = random_broadcast(topology.ring(16))
        >>> len(s.at(5).edges.senders), round(topology.expected_contraction(s), 12)
        (2, 0.995219836698)

    References:
        T. C. Aysal, M. E. Yildiz, A. D. Sarwate, A. Scaglione, Broadcast gossip algorithms for
        consensus, IEEE Trans. Signal Processing 57(7), 2009.
    """
    base = undirected_base(graph, "random_broadcast")
    gamma = check_float("gamma", gamma, least=0, below=1, bools=True)
    name = f"random broadcast on {base.name}"
    make = _Broadcast(base, gamma, check_schedule_seed(seed), name)
    return create_random_schedule(make, seed, size=base.size, name=name, base=base)


@dataclass(frozen=True)
class _Drawn:
    members: tuple[Topology, ...]
    chances: Floats
    seed: int

    def __call__(self, k: int) -> Topology:
        rng = np.random.default_rng([self.seed, k])
        return self.members[int(rng.choice(len(self.members), p=self.chances))]

    def list_steps(self, most: int) -> list[tuple[float, Topology]]:
        """Return each step with its probability, or nothing if there are more than ``most``."""
        steps = list(zip(self.chances.tolist(), self.members, strict=True))
        return steps if len(steps) <= most else []

    def law(self) -> Law:
        return Law.finite(self.members, self.chances.tolist())


@dataclass(frozen=True)
class _Broadcast:
    base: Topology
    gamma: float
    seed: int
    name: str

    def __call__(self, k: int) -> Topology:
        rank = int(np.random.default_rng([self.seed, k]).integers(self.base.size))
        return self._step(rank)

    def law(self) -> Law:
        n = self.base.size
        few = Few.of(n, [self._step(rank).W for rank in range(n)], np.full(n, 1.0 / n))
        return Law(few.mean, few.forward, few.backward, rotations=is_circulant(self.base.edges))

    def _step(self, rank: int) -> Topology:
        n, near = self.base.size, np.array(self.base.out_neighbors(rank), np.int64)
        weights = np.ones(n)
        weights[near] = self.gamma
        W = to_matrix(Edges(n, near, np.full_like(near, rank)), 1.0 - self.gamma, weights)
        name = f"{self.name}, {rank} speaks"
        return Topology(W, name=name, weights="broadcast", require_connected=False)


def _make_random(
    members: tuple[Topology, ...], chances: Floats, seed: int | None, name: str
) -> Schedule:
    make = _Drawn(members, chances, check_schedule_seed(seed))
    return create_random_schedule(make, seed, size=members[0].size, name=name)
