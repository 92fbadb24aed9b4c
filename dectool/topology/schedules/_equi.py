"""EquiTopo: graphs of random hops whose spectral gap does not depend on the number of ranks."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from scipy import sparse

from dectool._utils._checks import check_float, check_index
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.topology._edges import ARRAYS, Edges, Floats, Ints, Matrix, check_memory, to_matrix
from dectool.topology._schedule import Schedule, check_schedule_seed, create_random_schedule
from dectool.topology._topology import Topology
from dectool.topology.schedules._law import Few, Law
from dectool.topology.schedules._steps import mix_with, partners


def equistatic(n: int, degree: int, *, directed: bool = False, seed: int = 0) -> Topology:
    r"""Return the EquiStatic graph: the same few random hops for every rank.

    With :math:`A^{(u)} = \frac{n-1}{n} \Pi_u + \frac1n I`, where :math:`\Pi_u` sends from i to
    i + u (mod n), W is the mean of :math:`A^{(u)}` over M random hops u (D-EquiStatic), and of
    that and its transpose if not ``directed`` (U-EquiStatic). For independent hops,
    :math:`\rho \le \epsilon` with probability 1 - δ once
    :math:`M \ge \frac{8}{3 \epsilon^2} \ln\frac{2n}{\delta}` (matrix Bernstein). Here the hops are
    distinct, for undirected graphs also from each other's negatives, so that every rank has exactly
    ``degree`` neighbors.

    Args:
        n: Number of ranks, at least 2.
        degree: In-degree of each rank, 1 to n - 1: M hops if ``directed``, otherwise 2 M, or 2 M -
            1 with the hop n/2. If all hops share a divisor with n, the graph is disconnected and
            they are resampled.
        directed: Whether each rank sends along the hops only, and receives from the ranks behind
            it.
        seed: Non-negative integer; the same seed gives the same graph.

    Raises:
        ArgumentError: n or degree is out of range, or such a graph does not exist.

    Example:
        >>> equistatic(64, degree=6)
        <Topology: U-EquiStatic graph of 64, degree 6, 192 edges, hops, doubly stochastic>
        >>> equistatic(64, degree=6, directed=True).is_directed
        True

    References:
        Z. Song et al., Communication-efficient topologies for decentralized learning with O(1)
        consensus rate, NeurIPS 2022.
    """
    n, degree = check_index("n", n, 2), check_index("degree", degree, 1)
    seed = check_index("seed", seed, 0)
    if degree >= n:
        raise ArgumentError(f"degree must be below n, got degree={degree} with n={n}")
    if not directed:
        _check_degree(n, degree)
    check_memory(f"EquiStatic graph of {n}", n * degree, ARRAYS, n)
    hops = _draw_hops(n, degree, directed, seed)
    forth = _mean_of_hops(n, hops)
    W = forth if directed else (forth + forth.T) / 2
    kind = "D" if directed else "U"
    return Topology(W, name=f"{kind}-EquiStatic graph of {n}, degree {degree}", weights="hops")


def equidyn(
    n: int,
    *,
    directed: bool = False,
    eta: float = 0.5,
    hops: Sequence[int] | None = None,
    seed: int | None = None,
) -> Schedule:
    r"""Return the EquiDyn schedule: one random hop per step, and one peer per rank.

    :math:`W = (1 - \eta) I + \eta A`. If ``directed`` (OD-EquiDyn), :math:`A = A^{(u)}` of
    ``equistatic`` with a random hop u. Otherwise (OU-EquiDyn)
    :math:`A = \frac{n-1}{n} P + \frac1n I`, where P exchanges i with i + u for each rank i whose
    peer is still unmatched, starting at a random rank. With :math:`\eta = 1/2` and all hops,
    OD-EquiDyn has :math:`\mathbb E \lVert W e \rVert^2 = \frac{n-1}{2n} \lVert e \rVert^2` for
    every e that sums to 0. Step k draws from ``numpy.random.default_rng([seed, k])``.

    Args:
        n: Number of ranks, at least 2.
        directed: Whether each rank sends to one peer and receives from another, instead of
            exchanging.
        eta: Mixing weight η, above 0, at most 1.
        hops: Hops to draw from, each 1 to n - 1; default all of them.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.

    Raises:
        ArgumentError: n, eta or a hop is out of range.
        ArgumentTypeError: n, seed, eta or a hop has the wrong type, or hops is not a sequence.

    Example:
        >>> s = equidyn(16, directed=True, seed=3)
        >>> s.period is None, s.at(0).max_degree, s.at(0).is_doubly_stochastic
        (True, 1, True)

    References:
        Z. Song et al., NeurIPS 2022 (see ``equistatic``).
    """
    n = check_index("n", n, 2)
    eta = check_float("eta", eta, above=0, most=1, bools=True)
    check_memory(f"EquiDyn of {n}", n, ARRAYS, n)
    if not isinstance(hops, Iterable | None):
        raise ArgumentTypeError(f"hops must be a list of integers, got {hops!r}; use [{hops!r}]")
    known = range(1, n) if hops is None else [check_index("hop", hop, 1) for hop in hops]
    if not known or max(known) >= n:
        raise ArgumentError(
            f"hops must be a non-empty list of integers from 1 to n - 1 = {n - 1}; got {hops!r}"
        )
    name = f"{'OD' if directed else 'OU'}-EquiDyn of {n}"
    make = _EquiDyn(n, directed, eta, tuple(known), check_schedule_seed(seed), name)
    return create_random_schedule(make, seed, size=n, name=name)


@dataclass(frozen=True)
class _EquiDyn:
    size: int
    directed: bool
    eta: float
    hops: tuple[int, ...]
    seed: int
    name: str

    def __call__(self, k: int) -> Topology:
        rng = np.random.default_rng([self.seed, k])
        hop = int(rng.choice(self.hops))
        return self._step(hop, 0 if self.directed else int(rng.integers(self.size)))

    def _list_hops(self) -> tuple[Ints, Floats]:
        """Return the hops that give different steps, and their probabilities."""
        all_hops = np.array(self.hops)
        if not self.directed:
            all_hops = np.minimum(all_hops, self.size - all_hops)
        hops, times = np.unique(all_hops, return_counts=True)
        return hops, times / times.sum()

    def list_steps(self, most: int) -> list[tuple[float, Topology]]:
        """Return each step with its probability, or nothing if there are more than ``most``."""
        hops, chances = self._list_hops()
        starts = 1 if self.directed else self.size
        if len(hops) * starts > most:
            return []
        return [
            (chance / starts, self._step(hop, start))
            for hop, chance in zip(hops.tolist(), chances.tolist(), strict=True)
            for start in range(starts)
        ]

    def law(self) -> Law:
        hops, chances = self._list_hops()
        matrices = [self._step(hop, 0).W for hop in hops.tolist()]
        few = Few.of(self.size, matrices, chances)
        if self.directed:
            back = None if few.symmetric else few.backward
            return Law(few.mean, few.forward, back, rotations=True)
        turned = _Turned(few, matrices, chances)
        return Law(turned.mean, turned.forward, rotations=True)

    def _step(self, hop: int, start: int) -> Topology:
        n = self.size
        sources = (np.arange(n) - hop) % n if self.directed else _exchange(n, hop, start)
        return mix_with(sources, self.eta * (n - 1) / n, f"{self.name}, hop {hop}", "one peer")


@dataclass(frozen=True)
class _Turned:
    """The distribution of steps whose ranks are rotated uniformly at random."""

    few: Few
    matrices: list[Matrix]
    chances: Floats

    @property
    def mean(self) -> Matrix:
        n, once = self.few.size, self.few.mean.tocoo()
        weights = np.bincount((once.row - once.col) % n, once.data, minlength=n) / n
        hops = np.flatnonzero(weights)
        rows, step = np.repeat(np.arange(n), len(hops)), np.tile(hops, n)
        entries = (np.tile(weights[hops], n), (rows, (rows - step) % n))
        return sparse.coo_array(entries, shape=(n, n)).tocsr()

    def forward(self, X: Floats) -> Floats:
        """Return E[W X Wᵀ] in O(n³); if X is invariant under rotation, one rotation is enough."""
        if np.array_equal(X[1:, 1:], X[:-1, :-1]) and np.array_equal(X[1:, 0], X[:-1, -1]):
            return _average_rotations(self.few.forward(X))
        n = len(X)
        tiled = np.tile(X, (2, 2))
        total = np.zeros((n, n))
        for (a, b), products in self._products.items():
            circulant = sliding_window_view(np.tile(products, 2), n)[:0:-1]
            total += circulant * tiled[a : a + n, b : b + n]
        return total

    @cached_property
    def _products(self) -> dict[tuple[int, int], Floats]:
        """E[w(i, i + a) w(j, j + b)] by (a, b), as a function of j - i; all modulo n."""
        n = self.few.size
        products: dict[tuple[int, int], Floats] = {}
        for chance, W in zip(self.chances, self.matrices, strict=True):
            entries = W.tocoo()
            offsets = (entries.col - entries.row) % n
            diagonals = {
                a: np.bincount(entries.row, entries.data * (offsets == a), n)
                for a in np.unique(offsets).tolist()
            }
            for a, b in itertools.product(diagonals, repeat=2):
                mean = np.correlate(np.tile(diagonals[b], 2), diagonals[a])[:n] / n
                products[a, b] = products.get((a, b), 0.0) + chance * mean
        return products


def _average_rotations(X: Floats) -> Floats:
    """Return the circulant matrix with the means of X along its cyclic diagonals."""
    n = len(X)
    ranks = np.arange(n)
    means = X[(ranks[:, None] + ranks) % n, ranks].mean(axis=1)
    return np.asarray(means[(ranks[:, None] - ranks) % n])


def _exchange(n: int, hop: int, start: int) -> Ints:
    """Return each rank's partner when ranks greedily pair with their peer, from ``start`` on.

    In that order, ranks fall into blocks of ``hop``, and every other block pairs with the next.
    This closed form gives the pairs that the paper builds sequentially. A hop above n/2 is
    replaced by its opposite, which makes the same pairs from another start.
    """
    hop = min(hop, n - hop)
    place = np.arange(n - hop)
    takes = place[(place // hop) % 2 == 0]
    return partners(n, (start + takes) % n, (start + takes + hop) % n)


def _check_degree(n: int, degree: int) -> None:
    if degree % 2 and n % 2:
        raise ArgumentError(
            f"degree={degree} and n={n} are both odd, so no such graph exists: each hop adds two "
            f"neighbors; use degree={degree + 1} or degree={max(2, degree - 1)}, or directed=True"
        )
    if degree == 1 and n > 2:
        raise ArgumentError(f"degree=1 cannot connect n={n} ranks; use degree=2 or more")


def _draw_hops(n: int, degree: int, directed: bool, seed: int) -> Ints:
    """Draw distinct hops until they connect the ranks, that is, share no divisor with n."""
    middle = [] if directed or degree % 2 == 0 else [n // 2]
    pool = np.arange(1, n if directed else (n + 1) // 2)
    number = degree if directed else degree // 2
    rng = np.random.default_rng(seed)
    while True:
        drawn = rng.choice(pool, number, replace=False) if number else pool[:0]
        hops = np.append(np.sort(drawn), middle).astype(np.int64)
        if np.gcd.reduce(hops, initial=n) == 1:
            return hops


def _mean_of_hops(n: int, hops: Ints) -> Matrix:
    senders = np.repeat(np.arange(n), hops.size)
    receivers = (senders + np.tile(hops, n)) % n
    return to_matrix(Edges(n, receivers, senders), (n - 1) / (n * hops.size), 1.0 / n)
