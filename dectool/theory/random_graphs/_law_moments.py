"""The operator S -> E[A S Aᵀ] from the law of W, without a list or a sample of graphs.

If no exchange of a step depends on another, its matrix is affine in W. With Δ = W - E[W],

    A = Ā + Σ_a B_a Δ C_a,

where C_a gives the a-th number that each rank sends, and B_a uses the a-th one that it receives. So

    E[A S Aᵀ] = Ā S Āᵀ + Σ_ab B_a V(C_a S C_bᵀ) B_bᵀ,    V(X) = E[Δ X Δᵀ].

A shared coin makes this a weighted sum over its sides.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple, final

import numpy as np
from scipy import sparse

from dectool._utils._types import Floats, Ints
from dectool.theory.random_graphs._exchanges import Sparse
from dectool.theory.random_graphs._moments import Operator, RandomMap, compress
from dectool.topology import Law, Topology

_ROUNDING = 1e-13
_DEVIATIONS = 5.0
"""Standard errors by which the mean of some draws may differ from a law's moment."""


@final
class Variance:
    """The map V of a law, for any X of shape (n, n).

    Attributes:
        size: n.
        keeps_consensus: Whether Δ1 = 0, as for row-stochastic W.
    """

    def __init__(self, law: Law) -> None:
        self._law = law
        self._mean = compress(law.mean.toarray())
        self.size = law.size
        ones = np.ones((law.size, law.size))
        self.keeps_consensus = bool(np.abs(law.forward(ones) - 1.0).max() <= _ROUNDING)
        self._keeps_sum = bool(np.abs(law.backward(ones) - 1.0).max() <= _ROUNDING)

    def __call__(self, X: Floats) -> Floats:
        V = self._law.forward(X.copy()) - (self._mean @ (self._mean @ X).T).T
        if self._keeps_sum:  # a rounding error would accumulate in the conserved sum
            V -= V.mean(axis=0)
            V -= V.mean(axis=1)[:, None]
        return np.asarray(V)

    @cached_property
    def covariance(self) -> Floats:
        """E[Δ_ij Δ_kl], with the rows (i, j) and the columns (k, l); shape (n², n²)."""
        n = self.size
        images = np.array([self(unit.reshape(n, n)) for unit in np.eye(n * n)])
        return images.reshape(n, n, n, n).transpose(2, 0, 3, 1).reshape(n * n, n * n)

    def fits(self, draws: Sequence[Topology]) -> bool:
        """Return whether a user's law agrees with draws; it may be written for symmetric X only."""
        Z = np.random.default_rng(0).normal(size=(self.size, self.size))
        if self.keeps_consensus and np.abs(self(np.tile(Z[0], (self.size, 1)))).max() > 1e-10:
            return False
        mean = self._law.mean.toarray()
        for X in (np.eye(self.size), Z + Z.T, Z - Z.T):
            changes = (graph.W.toarray() - mean for graph in draws)
            values = np.array([np.vdot(X @ change, change @ X) for change in changes])
            slack = _DEVIATIONS * values.std() / math.sqrt(len(draws)) + 1e-10 * X.size
            if not abs(values.mean() - np.vdot(X, self(X))) <= slack:
                return False
        return True


class Exchanges(NamedTuple):
    """How a step depends on W.

    Attributes:
        outcome: The index of its matrix Ā among those of a :class:`LawMap`.
        B: The matrices B_a side by side, shape (R, m n).
        C: The matrices C_a one below the other, shape (m n, C).
    """

    outcome: int
    B: Sparse
    C: Sparse


@final
class LawMap(RandomMap):
    """A step on the graphs of a law.

    Args:
        stack: Ā for each side of the coin, and the matrices of some draws. Those have the
            probability 0, and tell a conserved quantity from one that only the mean conserves.
        ranks: The rank that computes each row.
        variance: That of the law.
        sides: The exchanges on each side of the coin.
    """

    def __init__(
        self, stack: Sparse, ranks: Ints, variance: Variance, sides: Sequence[Exchanges]
    ) -> None:
        super().__init__(stack, ranks)
        self._variance = variance
        self._sides = sides

    def restrict(self, rows: Ints, columns: Ints) -> LawMap:
        sides = [Exchanges(k, B[rows], C[:, columns]) for k, B, C in self._sides]
        listed = super().restrict(rows, columns)
        return LawMap(listed.stack, listed.ranks, self._variance, sides)

    def shift(self, before: Floats, after: Floats) -> LawMap:
        sides = []
        for k, B, C in self._sides:
            sent = (C @ np.append(before, 1.0)).reshape(-1, self._variance.size)
            if self._variance.keeps_consensus:  # the rounding of V on it would hide a small error
                sent -= sent.mean(axis=1)[:, None]
            parts = [C[:, :-1], sparse.csr_array(sent.reshape(-1, 1))]
            sides.append(Exchanges(k, B, sparse.hstack(parts, format="csr")))
        return LawMap(super().shift(before, after).stack, self.ranks, self._variance, sides)

    def average_square(self, p: Floats) -> Floats:
        return self.build_operator(p)(np.eye(self.shape[1]))

    def build_kronecker(self, p: Floats) -> Floats:
        height, width = self.shape
        n = self._variance.size
        matrix = super().build_kronecker(p).reshape(height, height, width, width)
        for k, B, C in self._sides:
            m = C.shape[0] // n
            blocks = B.toarray().reshape(height, m, n), C.toarray().reshape(m, n, width)
            # The derivative of each entry of A by each entry of W.
            J = sparse.csr_array(np.einsum("rai,ajc->rcij", *blocks).reshape(-1, n * n))
            covariance = J @ (J @ self._variance.covariance).T
            matrix += p[k] * covariance.reshape(height, width, height, width).transpose(0, 2, 1, 3)
        return matrix.reshape(height**2, width**2)

    def build_operator(self, p: Floats) -> Operator:
        terms = [(p[k], compress(self.select(k).toarray()), B, C) for k, B, C in self._sides]

        def apply(S: Floats) -> Floats:
            total = np.zeros((self.shape[0], self.shape[0]))
            for chance, A, B, C in terms:
                received = self._vary(C @ (C @ S).T)
                total += chance * (A @ (A @ S).T + B @ (B @ received).T)
            return (total + total.T) / 2

        return apply

    def _vary(self, X: Floats) -> Floats:
        """Apply V to each block of a symmetric matrix, in place."""
        n = self._variance.size
        blocks = [slice(start, start + n) for start in range(0, len(X), n)]
        for a, b in itertools.combinations_with_replacement(blocks, 2):
            X[a, b] = self._variance(X[a, b])
            X[b, a] = X[a, b].T
        return X
