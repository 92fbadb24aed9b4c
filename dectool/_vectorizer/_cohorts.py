"""Lets each rank take its client from a shared draw, as in ``rng.choice(...)[comm.rank]``."""

from __future__ import annotations

from typing import Any, final

import numpy as np

from dectool._batched._rules import share
from dectool._batched._values import RANKS, RUNNING_RANK, Batched


@final
class CohortGenerator(np.random.Generator):
    """A shared generator whose arrays of integers are batched, so that a rank can index them.

    Args:
        rng: The generator, whose stream this one continues.
    """

    def __init__(self, rng: np.random.Generator) -> None:
        super().__init__(rng.bit_generator)
        self._rng = rng  # comm.per_rank rewinds it only while it is referenced

    def choice(self, *args: Any, **options: Any) -> Any:
        """See :meth:`numpy.random.Generator.choice`."""
        return _batch(self._rng.choice(*args, **options))

    def integers(self, *args: Any, **options: Any) -> Any:
        """See :meth:`numpy.random.Generator.integers`."""
        return _batch(self._rng.integers(*args, **options))

    def permutation(self, *args: Any, **options: Any) -> Any:
        """See :meth:`numpy.random.Generator.permutation`."""
        return _batch(self._rng.permutation(*args, **options))


def _batch(drawn: Any) -> Any:
    """Return a vector of integers as the read-only value of every rank."""
    is_cohort = type(drawn) is np.ndarray and drawn.ndim == 1 and drawn.dtype.kind in "iu"
    if is_cohort and RANKS.get() and RUNNING_RANK.get() is None:
        return Batched(share(drawn, RANKS.get()))
    return drawn
