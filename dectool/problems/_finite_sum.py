"""Base class of problems whose local functions are means over samples."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool._user_code._caches import follows_data
from dectool._utils._checks import check_int
from dectool.errors import ArgumentError
from dectool.problems._arrays import Rows
from dectool.problems._calling_conventions import Rank, enter
from dectool.problems._clients import refuse_clients
from dectool.problems._overrides import overrides
from dectool.problems._problem import Problem
from dectool.problems._sampling import IntegerSource, batch_grads_of, draw_indices


class FiniteSum(Problem):
    """A problem with minibatches: it sets ``_shard_sizes``, and implements ``_batch_grads``."""

    @property
    @follows_data
    def samples(self) -> NDArray[np.int64]:
        """Number of samples of each rank, (n,).

        Raises:
            ArgumentError: The problem has no samples.
        """
        return self._require_samples(slice(None))

    def _require_samples(self, rows: Rows) -> NDArray[np.int64]:
        counts = self._count_samples(rows)
        if counts is None:
            raise ArgumentError(f"{self.name} has no samples to draw; use its full gradient")
        return np.array(counts, np.int64)

    def sample_grad(self, x: ArrayLike, rank: Rank, rng: IntegerSource, batch_size: int) -> Any:
        """Return an unbiased estimate of `grad` from samples drawn with replacement.

        The indices come from one call ``rng.integers(0, m_i, size=batch_size)``; for an array of k
        ranks the upper bound has shape (k,) and the result must have shape (k, batch_size). For
        equal indices both forms are bitwise identical. All batch axes of x see the same samples.

        Args:
            x: Point, in one of the two forms of `Problem`.
            rank: Rank i, or an array of k ranks.
            rng: A NumPy generator; for an array of ranks, one that draws for each of them.
            batch_size: Number of samples b, at least 1.

        Returns:
            A new array with the shape and dtype of x.

        Raises:
            ArgumentError: batch_size is below 1, or the generator's result has the wrong shape.

        Example:
            >>> import numpy as np
            >>> from dectool import problems
            >>> p = problems.LeastSquares([[1.0], [1.0]], [2.0, 2.0], n=1)
            >>> p.sample_grad([0.0], 0, np.random.default_rng(0), batch_size=1)
            array([-2.])
        """
        refuse_clients(self)
        b = check_int("batch_size", batch_size, 1)
        call = enter(x, rank, self._ranks, self._shape)
        chosen = draw_indices(rng, self._require_samples(call.rows), b, single=call.single)
        # An override of this method adds the same terms as that of `grad`; they must count once.
        if overrides(self, "sample_grad"):
            return call.answer(self._batch_grads(call.X, call.rows, chosen), self._shape)
        return call.answer(batch_grads_of(self, call.X, call.rows, chosen), self._shape)
