"""The mean of a counter that each rank has, such as its steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, final

import numpy as np


@final
class MeanCount:
    """Grows by the mean increase of the live ranks, so that no crash or restart lowers it.

    Args:
        size: Number of ranks.
        start: The mean at which a resumed run has ended; it may be NaN.
    """

    def __init__(self, size: int, start: float = 0.0) -> None:
        self._size = size
        # Sums over the ranks are whole numbers, so that a resumed run has the same bits.
        self._start = float(np.round(start * size))
        self._total = 0.0
        self._counts = np.zeros(size, np.int64)

    def of_all(self, counts: Any) -> float:
        """Return the mean on "stacked", where no rank fails, from one count or an array of all."""
        total = counts.sum() if isinstance(counts, np.ndarray) else counts * self._size
        return (self._start + int(total)) / self._size

    def update(self, counts: Sequence[int], alive: np.ndarray[Any, Any] | None) -> float:
        """Return the mean, given the counts of the live ranks, and their mask unless all live."""
        ranks = slice(None) if alive is None else alive
        now = np.array(counts)
        before = self._counts[ranks]
        increase = np.where(now < before, now, now - before)  # a restart counts from 0
        self._counts[ranks] = now
        self._total += int(increase.sum()) * self._size / len(now)
        return (self._start + self._total) / self._size
