"""The distribution of a greedy maximal matching, with the edges in random order.

It is enumerated, as no closed form is known except for complete graphs.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from scipy import sparse

from dectool.errors import TopologyError
from dectool.topology._edges import Floats, Ints, Matrix, list_pairs
from dectool.topology._topology import Topology
from dectool.topology.schedules._law import Few, Law
from dectool.topology.schedules._steps import mix_half, partners
from dectool.topology.spectra._circulant import is_circulant

_STATES = 20_000
"""Largest number of partial matchings to enumerate."""


def matching_law(base: Topology, name: str) -> Law:
    """Return the distribution of the pairs of ``random_matching``.

    Raises:
        TopologyError: The graph has too many matchings.
    """
    n, edges = base.size, base.edges
    if edges.senders.size == n * (n - 1):
        everyone = _Everyone(n)
        return Law(everyone.mean, everyone.forward, projections=True)
    steps = list_matchings(base, name, _STATES)
    if not steps:
        raise TopologyError(
            f"the distribution of a step of {name} is not known: the graph has more than "
            f"{_STATES} matchings; study a smaller graph of the same family, or "
            "random_pair(graph) or matcha(graph, budget), whose distributions are known at any "
            "size"
        )
    few = Few.of(n, [step.W for _, step in steps], np.array([chance for chance, _ in steps]))
    return Law(few.mean, few.forward, projections=True, rotations=is_circulant(edges))


def list_matchings(base: Topology, name: str, most: int) -> list[tuple[float, Topology]]:
    """Return each step of ``random_matching`` with its probability, or nothing if too many."""
    first, second = list_pairs(base.edges)
    degrees = base.in_degrees
    disjoint_pairs = (len(first) * (len(first) - 1) - int(degrees @ (degrees - 1))) // 2
    found = maximal_matchings(first, second) if disjoint_pairs <= _STATES else None
    if found is None or len(found) > most:
        return []
    steps = []
    for kept, chance in found.items():
        chosen = [e for e in range(len(first)) if kept >> e & 1]
        steps.append((chance, mix_half(partners(base.size, first[chosen], second[chosen]), name)))
    return steps


def maximal_matchings(first: Ints, second: Ints) -> dict[int, float] | None:
    """Return the probability of each maximal matching, as an edge bitmask; None if too many.

    Given the edges kept so far, the next one kept is uniform among those with both ends unmatched.
    """
    number = len(first)
    ends = np.stack([first, second])
    adjacent = (np.isin(ends, edge).any(axis=0) for edge in ends.T)
    touching = [sum(1 << int(f) for f in np.flatnonzero(near)) for near in adjacent]
    level, whole = {(0, (1 << number) - 1): 1.0}, {}
    states = 0
    while level:
        states += len(level)
        following: dict[tuple[int, int], float] = {}
        for (kept, fits), chance in level.items():
            # A level may be a thousand times as large as the one before.
            if states + len(following) > _STATES:
                return None
            if not fits:
                whole[kept] = chance
                continue
            share, left = chance / fits.bit_count(), fits
            while left:
                e = (left & -left).bit_length() - 1
                left &= left - 1
                state = kept | 1 << e, fits & ~touching[e]
                following[state] = following.get(state, 0.0) + share
        level = following
    return whole


@dataclass(frozen=True)
class _Everyone:
    r"""Moments of :math:`W = (I + \Pi)/2`, for a uniformly random perfect matching Π of all ranks.

    If n is odd, one rank is unmatched.
    """

    size: int

    @property
    def _alone(self) -> float:
        return self.size % 2 / self.size

    @property
    def mean(self) -> Matrix:
        n = self.size
        pair = (1.0 - self._alone) / max(1, n - 1)
        swap = pair * (np.ones((n, n)) - np.eye(n)) + self._alone * np.eye(n)
        return sparse.csr_array((np.eye(n) + swap) / 2 if n > 1 else np.eye(1))

    def forward(self, X: Floats) -> Floats:
        """Return E[W X Wᵀ], from the joint probabilities of two ranks' partners."""
        n, alone = self.size, self._alone
        if n == 1:
            return X
        diagonal, total, trace = X.diagonal(), X.sum(), X.trace()
        rows, columns = X.sum(axis=1) - diagonal, X.sum(axis=0) - diagonal
        each = (1.0 - alone) / (n - 1)
        together = each * X.T
        one_alone = (rows[:, None] - X + columns - X) * (alone / max(1, n - 2))
        others = total - trace - (rows[:, None] + rows + columns[:, None] + columns) + X + X.T
        apart = 1.0 - each - 2.0 * alone
        both_apart = others * (apart / max(1, (n - 2) * (n - 3)))
        swapped = together + one_alone + both_apart
        np.fill_diagonal(swapped, alone * diagonal + each * (trace - diagonal))
        swap = 2.0 * self.mean - sparse.eye_array(n)
        return np.asarray((X + swap @ X + (swap @ X.T).T + swapped) / 4)
