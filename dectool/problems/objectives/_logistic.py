"""Logistic regression for two classes."""

from __future__ import annotations

from typing import Any, final

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool.errors import DataError
from dectool.problems._arrays import FloatArray
from dectool.problems.objectives._classifier import Classifier
from dectool.problems.objectives._features import Features
from dectool.problems.objectives._shards import Samples


@final
class LogisticRegression(Classifier):
    r"""Logistic regression for two classes.

    .. math:: \ell(x; a, y) = \log(1 + e^{-y\,a^\top x}), \qquad y \in \{-1, +1\}

    Any two labels are accepted: the smaller (or alphabetically first) one becomes -1, the other +1.
    See `DataProblem` for the sum over samples, the L2 term and the arguments. L and L_max are
    the usual bounds, a quarter of the largest eigenvalue of the weighted :math:`A^\top A`,
    plus l2; mu is l2.

    Args:
        A: Features, (m, d).
        y: Labels of exactly two classes, (m,).

    Raises:
        ArgumentError: An argument is invalid.
        DataError: y does not hold exactly two classes.

    Example:
        >>> from dectool import problems
        >>> p = problems.LogisticRegression([[-1.0], [1.0], [2.0], [-2.0]], [0, 1, 1, 0], n=2, l2=1)
        >>> p.value([0.0], 0), p.accuracy(p.optimum)
        (np.float64(0.6931471805599453), np.float64(1.0))
    """

    _bend = 0.25

    def _read_targets(self, y: ArrayLike, samples: int) -> NDArray[Any]:
        labels = super()._read_targets(y, samples)
        if self._classes.size > 2:
            raise DataError(
                f"y contains {self._classes.size} classes; logistic regression requires two: use "
                "SoftmaxRegression, or select two classes with Dataset.take"
            )
        return labels

    def _encode(self, A: Features, labels: NDArray[Any]) -> tuple[Features, FloatArray]:
        is_positive = labels == self._classes[1]
        t = np.where(is_positive, 1.0, -1.0)
        # The loss depends only on the product y a, so that is stored in place of a.
        A.scale(t)
        return A, t

    def _loss(self, X: FloatArray, s: Samples) -> FloatArray:
        losses = np.logaddexp(0.0, -s.A.times(X))
        losses *= s.w[:, None]
        total: FloatArray = losses.sum(axis=-1)
        return total

    def _loss_slope(self, X: FloatArray, s: Samples) -> FloatArray:
        z = s.A.times(X)
        # exp may overflow to infinity, for which w / infinity = 0 is correct.
        with np.errstate(over="ignore"):
            np.exp(z, out=z)
        z += 1.0
        np.divide(s.w[:, None], z, out=z)
        np.negative(z, out=z)
        return s.A.back(z)

    @staticmethod
    def _loss_of_scores(z: FloatArray, t: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return the losses and their slopes; the scores already include the signs t."""
        # One exponential serves both, and is much faster than np.logaddexp.
        e = np.exp(-np.abs(z))
        return np.log1p(e) - np.minimum(z, 0.0), np.maximum(e, z < 0.0) / (-1.0 - e)

    def _loss_hessian(self, X: FloatArray, s: Samples) -> FloatArray:
        return s.A.gram(_hessian_weights(X, s))

    def _loss_product(self, X: FloatArray, V: FloatArray, s: Samples) -> FloatArray:
        return s.A.back(s.A.times(V) * _hessian_weights(X, s))

    def _hits(self, X: FloatArray, s: Samples) -> NDArray[np.bool_]:
        z = s.A.times(X)
        # A score of zero counts as the second class.
        return np.asarray((z > 0) | ((z == 0) & (s.t[:, None] > 0)))


def _hessian_weights(X: FloatArray, s: Samples) -> FloatArray:
    # The second derivative is even in the score, and exp(-|z|) cannot overflow.
    e = np.exp(-np.abs(s.A.times(X)))
    return s.w[:, None] * e / ((1.0 + e) * (1.0 + e))
