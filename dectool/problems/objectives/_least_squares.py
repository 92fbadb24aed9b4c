"""Linear least squares, with or without an L2 term (ridge regression)."""

from __future__ import annotations

from functools import cached_property
from typing import Any, final

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, Rows, real_array
from dectool.problems._inverse import Spectra, spectral_inverse
from dectool.problems._optimum import TOLERANCE
from dectool.problems.data._labels import label_array
from dectool.problems.objectives._data_problem import DataProblem
from dectool.problems.objectives._features import Features
from dectool.problems.objectives._ridge import solve_ridge
from dectool.problems.objectives._shards import Samples


@final
class LeastSquares(DataProblem):
    r"""Linear least squares.

    .. math:: \ell(x; a, y) = \tfrac12 (a^\top x - y)^2

    The optimum is the minimum-norm solution. See `DataProblem` for the sum over samples, the L2
    term and the arguments. For sparse features with more than 4096 columns, mu and mu_min are the
    lower bound l2.

    Args:
        A: Features, (m, d).
        y: Targets, (m,), real.

    Raises:
        ArgumentError: An argument is invalid.

    Example:
        >>> from dectool import problems
        >>> p = problems.LeastSquares([[1.0], [2.0], [3.0], [4.0]], [2.0, 4.0, 6.0, 8.0], n=2)
        >>> p.optimum.round(12), p.value([0.0], 0)
        (array([2.]), np.float64(5.0))
    """

    _is_quadratic = True
    _bend = 1.0

    def _read_targets(self, y: ArrayLike, samples: int) -> NDArray[Any]:
        return label_array(real_array(y, "y"), samples)

    def _encode(self, A: Features, labels: NDArray[Any]) -> tuple[Features, FloatArray]:
        return A, labels

    def _loss(self, X: FloatArray, s: Samples) -> FloatArray:
        r = _residual(X, s)
        total: FloatArray = 0.5 * (r * r * s.w[:, None]).sum(axis=-1)
        return total

    def _loss_slope(self, X: FloatArray, s: Samples) -> FloatArray:
        r = _residual(X, s)
        r *= s.w[:, None]
        return s.A.back(r)

    @staticmethod
    def _loss_of_scores(z: FloatArray, t: FloatArray) -> tuple[FloatArray, FloatArray]:
        r = z - t
        return 0.5 * r * r, r

    def _loss_hessian(self, X: FloatArray, s: Samples) -> FloatArray:
        return np.repeat(s.A.gram(s.w[:, None]), X.shape[1], axis=1)

    def _loss_product(self, X: FloatArray, V: FloatArray, s: Samples) -> FloatArray:
        return s.A.back(s.A.times(V) * s.w[:, None])

    def _inverses(
        self,
        Y: NDArray[np.float64],
        weight: NDArray[np.float64],
        near: NDArray[np.float64],
        rows: Rows,
    ) -> NDArray[np.float64]:
        return spectral_inverse(self, self._spectra, Y, weight, rows)

    @cached_property
    def _spectra(self) -> Spectra:
        return Spectra(self.size, self.dim)

    def _solve(self) -> NDArray[np.float64]:
        pool = self._pool(np.float64)
        x, scale = solve_ridge(pool.A.matrix, pool.t[0], pool.w[0], self.l2)
        reached = float(np.linalg.norm(self._gradient(x.reshape(1, 1, -1))))
        if reached <= TOLERANCE * scale:  # the wider tolerance below needs all eigenvalues
            return x
        # If the targets are nearly orthogonal to the features, the gradient at 0 is itself a sum
        # that cancels, with rounding errors in proportion to its terms.
        terms = float(np.sqrt(self.L * (pool.w[0] @ pool.t[0] ** 2)))
        scale = max(scale, self.L * float(np.linalg.norm(x)), 1e-3 * terms)
        if not reached <= TOLERANCE * scale:
            raise ArgumentError(
                f"the optimum of {self!r} was not found: the gradient norm is {reached:.3g}, "
                f"above {TOLERANCE * scale:.3g}. The data is too ill-conditioned: use a larger l2, "
                "and standardized data"
            )
        return x


def _residual(X: FloatArray, s: Samples) -> FloatArray:
    r = s.A.times(X)
    r -= s.t[:, None]
    return r
