"""MATCHA: matchings of a graph, activated at random within a communication budget."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, final

import numpy as np
from numpy.typing import ArrayLike
from scipy import sparse

from dectool._display._html import shorten
from dectool._utils._checks import check_float
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.topology._edges import Floats, Matrix, list_pairs, mirror_pairs
from dectool.topology._schedule import Schedule, check_schedule_seed, create_random_schedule
from dectool.topology._topology import Topology
from dectool.topology.io._convert import read_base
from dectool.topology.schedules._activation import optimize_activation
from dectool.topology.schedules._coloring import color_edges
from dectool.topology.schedules._law import Law
from dectool.topology.spectra import _spectrum
from dectool.topology.spectra._arguments import check_undirected
from dectool.topology.weights._rules import fill

if TYPE_CHECKING:
    import networkx as nx


@final
@dataclass(frozen=True)
class MatchaPlan:
    r"""The plan of MATCHA: the parts of :math:`W = I - \alpha \sum_j B_j L_j`.

    Attributes:
        size: Number of ranks n.
        name: Name for messages.
        matchings: The edges (i, j), i < j, of each matching; L_j is its Laplacian.
        probabilities: Probability p_j that a step uses each matching, independent of the others.
        alpha: Weight α of every active edge.
        gap: Certified optimality gap: other probabilities within the budget make λ₂ of the mean
            Laplacian at most 1 + gap times as large.
    """

    size: int
    name: str
    matchings: tuple[tuple[tuple[int, int], ...], ...]
    probabilities: tuple[float, ...]
    alpha: float
    gap: float
    _base: Topology | None = field(default=None, repr=False, compare=False)

    @property
    def rho(self) -> float:
        """Mean-square contraction factor of a step, ‖E[WᵀW] - J‖₂: E‖We‖² <= rho ‖e‖²."""
        return _factor(self.alpha, *_moments(self.size, self.matchings, self.probabilities))

    def second_moment(self) -> Floats:
        r"""Return E[WᵀW], (n, n).

        :math:`I - 2\alpha \bar L + \alpha^2 (\bar L^2 + 2 \tilde L)` with
        :math:`\bar L = \sum_j p_j L_j` and :math:`\tilde L = \sum_j p_j (1 - p_j) L_j`.

        Example:
            >>> from dectool import topology
            >>> M = matcha_plan(topology.ring(6), budget=0.5).second_moment()
            >>> [round(float(x), 12) for x in M.sum(axis=0)]
            [1.0, 1.0, 1.0, 1.0, 1.0, 1.0]
        """
        mean, square = _moments(self.size, self.matchings, self.probabilities)
        return np.asarray(np.eye(self.size) - 2 * self.alpha * mean + self.alpha**2 * square)

    def schedule(self, seed: int | None = None) -> Schedule:
        """Return the schedule: step k draws from ``numpy.random.default_rng([seed, k])``.

        Args:
            seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.

        Example:
            >>> from dectool import topology
            >>> matcha_plan(topology.ring(6), budget=0.5).schedule(seed=2).at(7).is_symmetric
            True
        """
        make = _Matcha(self, check_schedule_seed(seed))
        return create_random_schedule(make, seed, size=self.size, name=self.name, base=self._base)


def matcha_plan(
    graph: nx.Graph[Any] | Topology,
    budget: float,
    *,
    matchings: Iterable[Iterable[tuple[Any, Any]]] | None = None,
) -> MatchaPlan:
    r"""Return the matchings of a graph, their probabilities, and the weight of an edge.

    Edges are colored with :math:`M \le d_{max} + 1` colors, each a matching. Probabilities
    maximize :math:`\lambda_2(\sum_j p_j L_j)` subject to :math:`\sum_j p_j \le` budget * M, by a
    barrier method with a certificate; α then minimizes ``MatchaPlan.rho``, which is convex in α.

    The result depends on the matchings, and the default ones depend on the numbering of the nodes.
    To reproduce a published result, pass its ``matchings``.

    Args:
        graph: Connected undirected networkx graph, or Topology, of at most 3000 ranks.
        budget: Expected fraction of active matchings per step, above 0, at most 1.
        matchings: Lists of edges (u, v) in the graph's node labels, which contain each edge once.
            The edges of a list share no node; empty lists are dropped. Default: an edge coloring.

    Raises:
        ArgumentError: The budget is out of range, the graph is too large, or the matchings do not
            partition its edges.
        ArgumentTypeError: ``matchings`` is not a list of lists of pairs.
        TopologyError: The graph is directed or not connected.

    Example:
        >>> from dectool import topology
        >>> plan = matcha_plan(topology.star(4), budget=0.5)
        >>> plan.matchings, [round(p, 6) for p in plan.probabilities]
        ((((0, 3),), ((0, 1),), ((0, 2),)), [0.5, 0.5, 0.5])

    References:
        J. Wang, A. K. Sahu, Z. Yang, G. Joshi, S. Kar, MATCHA: speeding up decentralized SGD via
        matching decomposition sampling, arXiv 1905.09435, 2019.
    """
    base = read_base(graph)
    budget, n = check_float("budget", budget, above=0, most=1, bools=True), base.size
    check_undirected("matcha", base)
    if n > _spectrum.DENSE_RESCUE:
        raise ArgumentError(
            f"matcha of {base.name}: only graphs up to size {_spectrum.DENSE_RESCUE} are "
            "supported; use random_matching(graph)"
        )
    name = f"MATCHA of {base.name}, budget {budget:g}"
    given = None if matchings is None else _read_matchings(base, matchings)
    if n == 1:
        return MatchaPlan(1, name, (), (), 0.0, 0.0)
    parts = color_edges(n, *list_pairs(base.edges)) if given is None else given
    first, second, kind = np.array(
        [(i, j, color) for color, part in enumerate(parts) for i, j in part]
    ).T
    found = optimize_activation(n, first, second, kind, budget)
    chances = tuple(found.probabilities.tolist())
    alpha = _best_alpha(*_moments(n, parts, chances))
    return MatchaPlan(n, name, parts, chances, alpha, found.gap, base)


def matcha(
    graph: nx.Graph[Any] | Topology,
    budget: float,
    *,
    seed: int | None = None,
    matchings: Iterable[Iterable[tuple[Any, Any]]] | None = None,
) -> Schedule:
    r"""Return the schedule of MATCHA: each step activates a random subset of the matchings.

    :math:`W = I - \alpha \sum_j B_j L_j` with independent :math:`B_j \in \{0, 1\}` of mean
    :math:`p_j`, chosen by ``matcha_plan``, which also gives the exact mean-square contraction
    factor. Step k draws from ``numpy.random.default_rng([seed, k])``.

    Args:
        graph: Connected undirected networkx graph, or Topology, of at most 3000 ranks.
        budget: Expected fraction of active matchings per step, above 0, at most 1.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.
        matchings: The matchings, on which the result depends; see :func:`matcha_plan`.

    Raises:
        ArgumentError: The budget is out of range, the graph is too large, or the matchings do not
            partition its edges.
        ArgumentTypeError: ``matchings`` is not a list of lists of pairs.
        TopologyError: The graph is directed or not connected.

    Example:
        >>> from dectool import topology
        >>> matcha(topology.torus(4, 4), budget=0.5)
        <Schedule: MATCHA of 4 x 4 torus, budget 0.5, no period>

    References:
        J. Wang et al., 2019 (see ``matcha_plan``).
    """
    return matcha_plan(graph, budget, matchings=matchings).schedule(seed)


def _read_matchings(base: Topology, matchings: Any) -> tuple[tuple[tuple[int, int], ...], ...]:
    """Return the matchings as pairs of ranks i < j, if they partition the edges of the graph."""
    ranks = {label: rank for rank, label in enumerate(base.labels)}
    try:
        given = [
            [(u, v, ranks.get(u, -1), ranks.get(v, -1)) for u, v in getattr(one, "edges", one)]
            for one in matchings
        ]
    except TypeError, ValueError:
        raise ArgumentTypeError(
            f"matchings must be lists of edges, such as [[(0, 1), (2, 3)], [(1, 2)]], got "
            f"{shorten(repr(matchings), 60)}"
        ) from None
    first, second = list_pairs(base.edges)
    edges = set(zip(first.tolist(), second.tolist(), strict=True))
    unused = set(edges)
    parts = []
    for k, matching in enumerate(given):
        part = []
        matched: set[int] = set()
        for u, v, i, j in matching:
            edge = (min(i, j), max(i, j))
            what = f"matchings[{k}] has ({u!r}, {v!r}), which"
            if edge not in edges:
                raise ArgumentError(f"{what} is no edge of {base.name}; use its node labels")
            if edge not in unused:
                raise ArgumentError(f"{what} is listed twice; list each edge once")
            if matched.intersection(edge):
                raise ArgumentError(f"{what} shares a node with another edge; separate them")
            unused.remove(edge)
            matched.update(edge)
            part.append(edge)
        if part:
            parts.append(tuple(sorted(part)))
    if unused:
        u, v = (base.labels[rank] for rank in min(unused))
        raise ArgumentError(
            f"matchings omit the edge ({u!r}, {v!r}) of {base.name}; add it to a matching, or "
            "remove it from the graph"
        )
    return tuple(parts)


@dataclass(frozen=True)
class _Matcha:
    plan: MatchaPlan
    seed: int

    def __call__(self, k: int) -> Topology:
        plan = self.plan
        drawn = np.random.default_rng([self.seed, k]).random(len(plan.matchings))
        return self._step(drawn < np.array(plan.probabilities), f"{plan.name}, step {k}")

    def list_steps(self, most: int) -> list[tuple[float, Topology]]:
        """Return each step with its probability, or nothing if there are more than ``most``."""
        chances = np.array(self.plan.probabilities)
        outcomes = [(False, True) if 0.0 < p < 1.0 else (p >= 1.0,) for p in chances]
        if math.prod(map(len, outcomes)) > most:
            return []
        name = self.plan.name
        return [
            (float(np.where(active, chances, 1.0 - chances).prod()), self._step(active, name))
            for active in itertools.product(*outcomes)
        ]

    def _step(self, active: ArrayLike, name: str) -> Topology:
        plan = self.plan
        used = np.flatnonzero(active).tolist()
        links = [edge for j in used for edge in plan.matchings[j]]
        i, j = np.array(links, dtype=np.int64).reshape(-1, 2).T
        W = fill(mirror_pairs(plan.size, i, j), np.full(2 * len(i), plan.alpha))
        return Topology(W, name=name, weights="matcha", require_connected=False)

    def law(self) -> Law:
        mean = sparse.eye_array(self.plan.size, format="csr") - self._mean
        return Law(mean.tocsr(), self.forward)

    @cached_property
    def _laplacians(self) -> tuple[Matrix, ...]:
        """α L_j of each matching."""
        identity = sparse.eye_array(self.plan.size, format="csr")
        steps = (self._step(only, self.plan.name) for only in np.eye(len(self.plan.matchings)))
        return tuple((identity - step.W).tocsr() for step in steps)

    @cached_property
    def _mean(self) -> Matrix:
        zero: Matrix = sparse.csr_array((self.plan.size, self.plan.size))
        parts = zip(self.plan.probabilities, self._laplacians, strict=True)
        return sum((p * L for p, L in parts), start=zero).tocsr()

    def forward(self, X: Floats) -> Floats:
        r"""Return E[W X W] = (I - α L̄) X (I - α L̄) + α² Σ p_j (1 - p_j) L_j X L_j."""
        left = X - self._mean @ X
        total = left - (self._mean @ left.T).T
        for p, L in zip(self.plan.probabilities, self._laplacians, strict=True):
            total += p * (1.0 - p) * (L @ (L @ X).T).T
        return np.asarray(total)


def _moments(
    n: int, parts: tuple[tuple[tuple[int, int], ...], ...], chances: tuple[float, ...]
) -> tuple[Floats, Floats]:
    """Return E[L] and E[L²] of the Laplacian L of the active edges, using L_j² = 2 L_j."""
    mean, spread = np.zeros((n, n)), np.zeros((n, n))
    for part, p in zip(parts, chances, strict=True):
        i, j = np.array(part).T
        for total, weight in ((mean, p), (spread, p * (1 - p))):
            total[i, i] += weight
            total[j, j] += weight
            total[i, j] -= weight
            total[j, i] -= weight
    return mean, mean @ mean + 2 * spread


def _factor(alpha: float, mean: Floats, square: Floats) -> float:
    """Return ‖I - J - 2 α E[L] + α² E[L²]‖₂."""
    n = mean.shape[0]
    moment = np.eye(n) - 1.0 / n - 2 * alpha * mean + alpha**2 * square
    return max(0.0, float(np.linalg.eigvalsh(moment)[-1]))


def _best_alpha(mean: Floats, square: Floats) -> float:
    """Minimize ``_factor``, a maximum of convex parabolas; it is at least 1 for α >= 2/λ_max."""
    from scipy.optimize import minimize_scalar

    most = 2.0 / float(np.linalg.eigvalsh(mean)[-1])
    found = minimize_scalar(
        _factor, bounds=(0.0, most), args=(mean, square), method="bounded", options={"xatol": 1e-10}
    )
    return float(found.x)
