"""A fixed graph whose links fail independently in every step."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from scipy import sparse

from dectool._utils._checks import check_float
from dectool.topology._edges import Floats, Ints, Matrix
from dectool.topology._schedule import Schedule, check_schedule_seed, create_random_schedule
from dectool.topology._topology import Topology
from dectool.topology.io._one_graph import convert_graph
from dectool.topology.schedules._law import Law
from dectool.topology.schedules._side_by_side import Draw, join_matrices

_LISTED = 64
"""Number of steps up to which the law lists them, as a proof needs."""


def failing_links(graph: Topology | Any, p: float, *, seed: int | None = None) -> Schedule:
    r"""Return a graph whose links each fail with probability p at every step.

    A link fails in both directions, and each of its ranks adds the lost weight to its own. For a
    symmetric W and :math:`b_{ij} = e_i - e_j`, step k has the matrix

    .. math:: W_k = W + \sum_{\{i, j\} \text{ fails}} w_{ij} b_{ij} b_{ij}^\top

    Rows keep the sum 1. Columns keep it only if W is symmetric, so the steps of a directed graph
    are not doubly stochastic. With ``weights="uniform_push"``, or if only the columns of W sum to
    1, the sender keeps the weight instead, as push-sum needs. Links and steps are independent, and
    step k draws from ``numpy.random.default_rng([seed, k])``. The ``law`` is exact at any size.

    Args:
        graph: A topology, whose weights are used, or a graph or matrix; see :func:`as_schedule`.
        p: Probability that a link fails, from 0 to 1.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.

    Raises:
        ArgumentError: p is out of range.
        ArgumentTypeError: ``graph`` is none of these.

    Example:
        >>> from dectool import topology
        >>> links = failing_links(topology.ring(8), 0.25)
        >>> links
        <Schedule: ring of 8 with failing links (p=0.25), no period>
        >>> links.law.mean.toarray()[0, :3].round(12).tolist()
        [0.5, 0.25, 0.0]
    """
    base = convert_graph(graph, "graph")
    p = check_float("p", p, least=0, most=1)
    name = f"{base.name} with failing links (p={p:g})"
    make = _FailingLinks(base, p, check_schedule_seed(seed), name)
    return create_random_schedule(make, seed, size=base.size, name=name, base=base)


@dataclass(frozen=True)
class _FailingLinks:
    base: Topology
    p: float
    seed: int
    name: str

    def __call__(self, k: int) -> Topology:
        fails = self._draw_failures(np.random.default_rng([self.seed, k]))
        return self._create_step(fails, f"{self.name}, step {k}")

    def _draw_failures(self, rng: np.random.Generator) -> Any:
        return rng.random(self._count) < self.p

    def side_by_side(self, count: int) -> Draw:
        """See ``_side_by_side``."""
        W = join_matrices([self.base] * count)
        whole = replace(self, base=Topology._of_canonical(W, self.name, self.base.weights))

        def draw(generators: Iterator[np.random.Generator]) -> Topology:
            fails = np.concatenate([*map(self._draw_failures, generators)])
            return whole._create_step(fails, self.name)

        return draw

    def list_steps(self, most: int) -> list[tuple[float, Topology]]:
        """Return each step with its probability, or nothing if there are more than ``most``."""
        outcomes = (False, True) if 0 < self.p < 1 else (self.p == 1,)
        if len(outcomes) ** self._count > most:
            return []
        return [
            (float(np.where(fails, self.p, 1 - self.p).prod()), self._create_step(fails, self.name))
            for fails in itertools.product(outcomes, repeat=self._count)
        ]

    def law(self) -> Law:
        if steps := self.list_steps(_LISTED):
            return Law.finite([step for _, step in steps], [chance for chance, _ in steps])
        return Law(self._mean, self.forward, None if self.base.is_symmetric else self.backward)

    def forward(self, X: Floats) -> Floats:
        """Return E[W X Wᵀ]."""
        U, V = self._factors
        return self._expect(self._mean, U, V, X)

    def backward(self, X: Floats) -> Floats:
        """Return E[Wᵀ X W]."""
        U, V = self._factors
        return self._expect(self._mean.T, V, U, X)

    def _expect(self, mean: Any, U: Any, V: Any, X: Floats) -> Floats:
        """Return W̄ X W̄ᵀ + p (1 - p) Σ (vᵀ X v) u uᵀ, over the links' columns of U and V."""
        ends = V.indices.reshape(-1, 2)
        v = V.data.reshape(-1, 2)
        forms = np.einsum("li,lij,lj->l", v, X[ends[:, :, None], ends[:, None, :]], v)
        variance = U @ sparse.diags_array(self.p * (1 - self.p) * forms) @ U.T
        return np.asarray((mean @ (mean @ X).T).T + variance.toarray())

    def list_worst_steps(self) -> list[Topology]:
        """Return a step that is not doubly stochastic, if the schedule has one."""
        if self.base.is_symmetric or self.p == 0:
            return []
        U, V = self._factors
        imbalance = np.abs(U.sum(axis=0) + V.sum(axis=0))
        return [self._create_step(np.arange(self._count) == imbalance.argmax(), self.name)]

    @property
    def _keeps_rows(self) -> bool:
        return self.base.is_row_stochastic and self.base.weights != "uniform_push"

    @cached_property
    def _entries(self) -> tuple[Ints, Ints, Floats, Ints]:
        """For each weight of an edge: the rank that keeps it, the other, its value and its link."""
        W = (self.base.W if self._keeps_rows else self.base.W.T).tocoo()
        is_edge = W.row != W.col
        receiver = W.row[is_edge].astype(np.int64)
        other = W.col[is_edge].astype(np.int64)
        pairs = np.minimum(receiver, other) * self.base.size + np.maximum(receiver, other)
        return receiver, other, W.data[is_edge], np.unique(pairs, return_inverse=True)[1]

    @cached_property
    def _count(self) -> int:
        return int(self._entries[3].max(initial=-1)) + 1

    @cached_property
    def _factors(self) -> tuple[Any, Any]:
        """U and V, with two entries in each link's column, such that its failure adds u vᵀ to W."""
        receiver, other, weights, link = self._entries
        ends = np.empty((self._count, 2), np.int64)
        ends[link] = np.sort([receiver, other], axis=0).T
        lost = np.zeros((self._count, 2))
        lost[link, (receiver > other).astype(np.int64)] = weights
        signs = np.tile([1.0, -1.0], self._count)
        layout = ends.ravel(), 2 * np.arange(self._count + 1)
        shape = self.base.size, self._count
        U = sparse.csc_array((signs * lost.ravel(), *layout), shape=shape)
        V = sparse.csc_array((signs, *layout), shape=shape)
        return (U, V) if self._keeps_rows else (V, U)

    @cached_property
    def _mean(self) -> Matrix:
        U, V = self._factors
        return sparse.csr_array(self.base.W + self.p * U @ V.T)

    @cached_property
    def _pattern(self) -> Any:
        """The positions in W of the edges' weights and then of the diagonal, numbered from 1."""
        receiver, other, _, _ = self._entries
        n = self.base.size
        rows = np.append(receiver, np.arange(n))
        columns = np.append(other, np.arange(n))
        coordinates = (rows, columns) if self._keeps_rows else (columns, rows)
        return sparse.csr_array((np.arange(1, len(rows) + 1), coordinates), shape=(n, n))

    def _create_step(self, fails: Any, name: str) -> Topology:
        receiver, _, weights, link = self._entries
        lost = weights * np.asarray(fails, bool)[link]
        diagonal = self.base.W.diagonal() + np.bincount(receiver, lost, self.base.size)
        pattern = self._pattern
        values = np.append(weights - lost, diagonal)[pattern.data - 1]
        W = sparse.csr_array((values, pattern.indices, pattern.indptr), pattern.shape, copy=True)
        W.eliminate_zeros()
        return Topology._of_canonical(W, name, "failing links")
