"""The operator S -> E[A S Aᵀ] of a random sparse matrix A, without its N⁴ entries.

Write A = B + D, where B has the usual value of each entry. With the means Ā and D̄,

    E[A S Aᵀ] = Ā S Āᵀ - D̄ S D̄ᵀ + E[D S Dᵀ].

The last term is summed in the cheaper of two ways, both exact:

- By graph. If a graph moves few ranks, as a random pair does, its D is one small block.
- By rank. The rows of rank i depend only on the links near it, so over all graphs they span a small
  space: D[i] = Σ_j c_ij F_ij, with random numbers c_ij. The rows of rank i in E[D S Dᵀ] are then
  Σ_j F_ij S E[c_ij D]ᵀ, at a cost that does not grow with the number of graphs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property, reduce
from typing import Any

import numpy as np
import scipy.linalg
from scipy import sparse

from dectool._utils._types import Floats, Ints
from dectool.problems._memory import check_memory
from dectool.theory.random_graphs._exchanges import Sparse

Operator = Callable[[Floats], Floats]
"""A linear map of symmetric matrices."""

REMEDY = "use fewer ranks or variables, or measure it with dectool.solve over several seeds"

_MATRICES = 200
"""Matrices of the size of S that the solvers hold."""
_CALL = 3e5
"""Overhead of a turn of a loop, in multiplications of a dense product."""
_SPARSE = 10
"""Cost of a multiplication in a sparse product, in the same unit."""
_MOST_VALUES = 5e7
"""Largest array for the sum by rank."""


def check_size(unknowns: int) -> None:
    """Raise ArgumentError unless memory holds the second moments of a state."""
    what = f"the second moments of at least {unknowns:,} state variables"
    check_memory(_MATRICES * 8 * unknowns**2, what, REMEDY)


def multiply(matrices: Iterable[Floats]) -> Floats:
    """Return the matrix that applies these in order."""
    return reduce(lambda product, matrix: matrix @ product, matrices)


def compose(operators: Iterable[Operator]) -> Operator:
    """Return the operator that applies these in order."""
    listed = list(operators)
    return lambda S: reduce(lambda moment, operator: operator(moment), listed, S)


class RandomMap:
    """One matrix of shape (R, C) for each of K graphs; methods take the K probabilities.

    Args:
        stack: The matrices, one below the other; shape (K R, C).
        ranks: The rank that computes each row, shape (R,).
    """

    def __init__(self, stack: Sparse, ranks: Ints) -> None:
        self.stack = stack
        self.ranks = ranks
        self.shape: tuple[int, int] = (len(ranks), stack.shape[1])
        self.count: int = stack.shape[0] // len(ranks)

    def select(self, index: int) -> Sparse:
        """Return the matrix of a graph."""
        return self.stack[index * self.shape[0] : (index + 1) * self.shape[0]]

    def restrict(self, rows: Ints, columns: Ints) -> RandomMap:
        """Return the same submatrix of each matrix."""
        every = np.add.outer(self.shape[0] * np.arange(self.count), rows).ravel()
        return RandomMap(self.stack[every][:, columns], self.ranks[rows])

    def shift(self, before: Floats, after: Floats) -> RandomMap:
        """Return the maps from (s - before, 1) to (s⁺ - after, 1), for maps of (s, 1)."""
        constant = self.stack @ np.append(before, 1.0) - np.tile(np.append(after, 0.0), self.count)
        parts = [self.stack[:, :-1], sparse.csr_array(constant[:, None])]
        return RandomMap(sparse.hstack(parts, format="csr"), self.ranks)

    def combine(self, weights: Floats) -> Floats:
        """Return the weighted sum of the matrices."""
        return np.reshape(weights @ self._flat, self.shape)

    def average_square(self, p: Floats) -> Floats:
        """Return E[A Aᵀ]."""
        height, width = self.shape
        entries = self.stack.tocoo()
        graph, row = np.divmod(entries.row, height)
        values = np.sqrt(p)[graph] * entries.data
        coordinates = row, graph * width + entries.col
        wide = sparse.csr_array((values, coordinates), shape=(height, self.count * width))
        return np.asarray((wide @ wide.T).toarray())

    def build_kronecker(self, p: Floats) -> Floats:
        """Return E[A ⊗ A], shape (R², C²), which acts on the flattened S."""
        height, width = self.shape
        used = np.unique(self._flat.indices)
        values = np.sqrt(p)[:, None] * self._flat[:, used].toarray()
        row, column = np.divmod(used, width)
        matrix = np.zeros((height, height, width, width))
        matrix[row[:, None], row, column[:, None], column] = values.T @ values
        return matrix.reshape(height**2, width**2)

    def build_operator(self, p: Floats) -> Operator:
        """Return S -> E[A S Aᵀ], for symmetric S."""
        mean = self.combine(p)
        shift = np.reshape(p @ self._deviations, self.shape)
        spread = self._sum_by_graph(p) if self._factors is None else self._sum_by_rank(p)
        # Ā S Āᵀ - D̄ S D̄ᵀ is the symmetric part of (Ā - D̄) S (Ā + D̄)ᵀ.
        left = compress(mean - shift)
        right = compress(mean + shift)

        def apply(S: Floats) -> Floats:
            total = left @ (right @ S).T + spread(S)
            return np.asarray((total + total.T) / 2)

        return apply

    @cached_property
    def _flat(self) -> Sparse:
        """The matrices as rows, shape (K, R C)."""
        return self.stack.reshape((self.count, self.shape[0] * self.shape[1])).tocsr()

    @cached_property
    def _deviations(self) -> Sparse:
        """The matrices D as rows."""
        some = np.random.default_rng(0).integers(self.count, size=15)
        usual = sparse.csr_array(np.median(self._flat[some].toarray(), axis=0)[None])
        return self._flat - sparse.vstack([usual] * self.count, format="csr")

    def _find_block(self, index: int) -> tuple[Ints, Ints, Floats]:
        """Return the rows and columns in which a graph's D is not zero, and its entries there."""
        part = slice(*self._deviations.indptr[index : index + 2])
        row, column = np.divmod(self._deviations.indices[part], self.shape[1])
        rows, row = np.unique(row, return_inverse=True)
        columns, column = np.unique(column, return_inverse=True)
        block = np.zeros((len(rows), len(columns)))
        block[row, column] = self._deviations.data[part]
        return rows, columns, block

    @cached_property
    def _blocks(self) -> list[tuple[Any, Any, Any]]:
        return [
            (np.ix_(rows, rows), np.ix_(columns, columns), compress(block))
            for rows, columns, block in map(self._find_block, range(self.count))
        ]

    def _sum_by_graph(self, p: Floats) -> Operator:
        def apply(S: Floats) -> Floats:
            total = np.zeros((self.shape[0], self.shape[0]))
            for chance, (rows, columns, block) in zip(p, self._blocks, strict=True):
                total[rows] += chance * (block @ (block @ S[columns]).T)
            return total

        return apply

    @cached_property
    def _entries(self) -> tuple[Ints, Ints, Floats]:
        """Row and column of the E entries that vary, ordered by rank, and their values (E, K)."""
        used = np.flatnonzero(np.bincount(self._deviations.indices))
        used = used[np.argsort(self.ranks[used // self.shape[1]], kind="stable")]
        row, column = np.divmod(used, self.shape[1])
        return row, column, self._deviations[:, used].toarray().T

    @cached_property
    def _factors(self) -> list[tuple[int, Ints, Ints, Floats, Floats]] | None:
        """Each rank's first entry, rows, columns, c and F; ``None`` if graphs are cheaper."""
        varying = np.count_nonzero(np.bincount(self._deviations.indices))
        if self.count * varying > _MOST_VALUES:
            return None
        typical = self._find_block(np.diff(self._deviations.indptr).argsort()[self.count // 2])[2]
        budget = self.count * (_CALL + typical.size * sum(typical.shape))
        row, column, values = self._entries
        factors = []
        stored = 0
        for rank in np.unique(self.ranks[row]):
            entries_of_rank = np.flatnonzero(self.ranks[row] == rank)
            # Entries differ in their units, so each is accurate relative to its own size.
            scaled = values[entries_of_rank].T / np.linalg.norm(values[entries_of_rank], axis=1)
            Q, R, _ = scipy.linalg.qr(scaled, mode="economic", pivoting=True)
            c = Q[:, np.abs(np.diag(R)) > 1e-12]
            rows, i = np.unique(row[entries_of_rank], return_inverse=True)
            columns, j = np.unique(column[entries_of_rank], return_inverse=True)
            stored += c.shape[1] * (varying - entries_of_rank[0])
            budget -= _CALL + _SPARSE * c.shape[1] * (varying - entries_of_rank[0]) * len(rows)
            if budget < 0 or stored > _MOST_VALUES:
                return None
            F = np.zeros((len(columns), c.shape[1], len(rows)))
            F[j, :, i] = values[entries_of_rank] @ c
            factors.append((int(entries_of_rank[0]), rows, columns, c, F.reshape(len(columns), -1)))
        return factors

    def _sum_by_rank(self, p: Floats) -> Operator:
        """Return an operator whose results have the symmetric part E[D S Dᵀ]."""
        height, width = self.shape
        row, column, values = self._entries
        terms = []
        for first, rows, columns, c, F in self._factors or ():
            span = c.shape[1]
            means = values[first:] @ (p[:, None] * c)
            # By symmetry, a block between two ranks is computed once and counted twice.
            ranks = self.ranks[row[first:]]
            is_between = ranks != ranks[0]
            means[is_between] *= 2.0
            across = np.add.outer(span * column[first:], np.arange(span)).ravel()
            coordinates = np.repeat(row[first:], span), across
            partner = sparse.csr_array((means.ravel(), coordinates), shape=(height, width * span))
            terms.append((rows, columns, F, partner))

        def apply(S: Floats) -> Floats:
            total = np.zeros((height, height))
            for rows, columns, F, partner in terms:
                total[rows] = (partner @ (S[columns].T @ F).reshape(-1, len(rows))).T
            return total

        return apply


def compress(matrix: Floats) -> Any:
    """Return a matrix in the format whose products are faster."""
    is_sparse = len(matrix) > 64 and _SPARSE * np.count_nonzero(matrix) < matrix.size
    return sparse.csr_array(matrix) if is_sparse else matrix
