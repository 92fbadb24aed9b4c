"""The moments of a sample of graphs, for any probabilities of them.

A sample has thousands of graphs and is reweighted for its standard error, so nothing here loops
over them, unlike ``Law.finite``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, final

import numpy as np
from scipy import sparse

from dectool.errors import ArgumentError
from dectool.topology._edges import Floats, Matrix
from dectool.topology._schedule import Schedule
from dectool.topology._validation import TOLERANCE
from dectool.topology.schedules._law import Law
from dectool.topology.schedules._sample import draw_graphs, find_law
from dectool.topology.spectra._spectrum import DENSE

_DRAWS = 4000
_DRAWS_PER_RANK = 40
"""If a step uses one edge, half of the draws must still connect the ranks."""
_MOST_PRODUCTS = 20_000_000
"""Largest number of entries of E[D ⊗ D]."""
_FEW_PRODUCTS = 500_000
"""Number of those entries above which the standard error uses fewer splits."""
_CHUNK = 1 << 23
"""Largest number of entries that are made dense at once."""
_REMEDY = "pass law= to Schedule, or study a smaller graph of the same family"


def is_sampled(schedule: Schedule) -> bool:
    """Return whether the measures of a schedule would be estimates."""
    return schedule.size <= DENSE and find_law(schedule) is None


@final
class SampledLaw:
    """Draws of a schedule whose law is unknown, stored as D = W - I, which is often very sparse.

    Args:
        who: The measure's name, for messages.
        schedule: A schedule without a period.

    Raises:
        ArgumentError: The schedule is too large.
        TopologyError: The steps are evidently not independent and identically distributed.
    """

    def __init__(self, who: str, schedule: Schedule) -> None:
        n = self.size = schedule.size
        self._title = f"{who} of {schedule.name}"
        if n > DENSE:
            raise ArgumentError(
                f"{self._title}: the distribution of a step is not known, and is sampled only up "
                f"to size {DENSE}; {_REMEDY}"
            )
        self.sample = draw_graphs(who, schedule, max(_DRAWS, _DRAWS_PER_RANK * n))
        stacked = sparse.vstack([graph.W for graph in self.sample.graphs], format="csr")
        identities = sparse.eye_array(n, format="csr")[np.arange(stacked.shape[0]) % n]
        self._changes: Any = stacked - identities  # (graphs * n, n)
        self._flat: Any = self._changes.reshape((-1, n * n)).tocsr()  # (graphs, n * n)

    def estimate_from_disagreement(self, measure: Callable[[Floats], float]) -> float:
        """Return the estimate of a function of ``Law.disagreement()``."""
        n = self.size
        sums = 1.0 + (self._flat @ sparse.vstack([sparse.eye_array(n)] * n)).toarray()

        def evaluate(chances: Floats) -> float:
            change = (chances @ self._flat).reshape(n, n)
            square = _sum_outer_products(self._changes, np.repeat(chances, n)).toarray()
            return measure(np.eye(n) + change + change.T + square - (sums.T * chances) @ sums / n)

        found: float = self.sample.estimate(evaluate)
        return found

    def estimate(self, measure: Callable[[Law], float]) -> float:
        """Return the estimate of a function of the law.

        Raises:
            ArgumentError: The second moments are too large.
        """
        n = self.size
        used = np.unique(self._flat.indices)
        rows, columns = np.divmod(used, n)
        entries = self._flat[:, used]
        products = min(len(used) ** 2, np.square(np.diff(entries.indptr), dtype=np.int64).sum())
        if products > _MOST_PRODUCTS:
            raise ArgumentError(
                f"{self._title}: the sampled steps have {len(used)} weights, whose second moments "
                f"exceed the limit of {_MOST_PRODUCTS:,} numbers; use expected_contraction, "
                f"{_REMEDY}"
            )
        asymmetry = entries - self._flat[:, columns * n + rows]
        is_symmetric = np.abs(asymmetry.data).max(initial=0.0) <= TOLERANCE

        def evaluate(chances: Floats) -> float:
            change = sparse.csr_array((chances @ self._flat).reshape(n, n))
            pairs = _sum_outer_products(entries, chances)
            targets = rows[pairs.row] * n + rows[pairs.col]
            sources = columns[pairs.row] * n + columns[pairs.col]
            square = sparse.coo_array((pairs.data, (targets, sources)), shape=(n * n, n * n))
            mean: Matrix = (change + sparse.eye_array(n)).tocsr()
            backward = None if is_symmetric else _make_moment(change.T, square.T)
            return measure(Law(mean, _make_moment(change, square), backward))

        found: float = self.sample.estimate(evaluate, 16 if products <= _FEW_PRODUCTS else 8)
        return found


def _make_moment(change: Any, square: Any) -> Callable[[Floats], Floats]:
    """Return X ↦ E[W X Wᵀ], given E[D] and E[D ⊗ D]."""
    return lambda X: X + change @ X + (change @ X.T).T + np.reshape(square @ X.ravel(), X.shape)


def _sum_outer_products(rows: Any, weights: Floats) -> Any:
    """Return Σ w_k a_k a_kᵀ over the rows a_k of a CSR matrix, in COO format."""
    kept = np.flatnonzero(weights)
    scaled = rows[kept]
    scaled.data *= np.repeat(np.sqrt(weights[kept]), np.diff(scaled.indptr))
    count, width = scaled.shape
    if 10 * scaled.nnz <= count * width:
        return (scaled.T @ scaled).tocoo()
    total = np.zeros((width, width))
    step = max(1, _CHUNK // width)
    for start in range(0, count, step):
        block = scaled[start : start + step].toarray()
        total += block.T @ block
    return sparse.coo_array(total)
