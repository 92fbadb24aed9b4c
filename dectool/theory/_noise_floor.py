"""Check of the error at which a run with additive gradient noise levels off.

The mean squared distance over the second half of the run is compared with its stationary value.
The iterates are a Gaussian process, so the standard error of that mean is known too. The check does
not depend on the seed.
"""

from __future__ import annotations

import math

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats
from dectool.history import History
from dectool.theory._evidence import Check
from dectool.theory._noise import NoisyMap
from dectool.theory._predict import Prediction

_ERRORS = 6.0
"""Standard errors by which a correct run may deviate."""

_WIDEST = 0.25
"""Relative tolerance above which a match is not evidence."""

_LEFT = 0.01
"""Relative effect of the start that may remain in the second half."""

_MIXED = 50
"""Records, and time constants of the slowest mode, over which the mean is close to Gaussian."""


def check_floor(history: History, prediction: Prediction, noisy: NoisyMap) -> tuple[Check, int]:
    """Return the check, and the number of steps from which it is conclusive."""
    steps, period = history["step"].astype(np.int64), prediction.period
    bias = (prediction.limit.x - prediction.problem.optimum).ravel()
    predicted = float(bias @ bias + np.sum((noisy.to_x @ noisy.covariance) * noisy.to_x))
    # The steady state is that of the start of a period.
    usable = steps % period == 0
    late = usable & (2 * steps >= history.step)
    gaps = np.diff(steps[late] if np.count_nonzero(late) > 2 else steps)
    spacing = math.lcm(int(np.median(gaps)) if len(gaps) else 1, period)
    deviation = _ERRORS * math.sqrt(_long_run_variance(noisy, bias, spacing // period)) / predicted
    records = max(_MIXED, math.ceil((deviation / (_WIDEST - _LEFT)) ** 2))
    settled = _count_settling_steps(prediction, noisy, predicted)
    needed = 2 * max(records * spacing, math.ceil(_MIXED / (1.0 - prediction.rate)), settled)

    count = int(np.count_nonzero(late))
    squares = np.square(history["distance"][late])
    measured = float(np.mean(squares)) if count else math.nan
    text = f"mean squared distance (steps {history.step // 2} to {history.step}; relative)"
    tolerance = _LEFT + deviation / math.sqrt(max(count, 1))
    return Check(text, measured, predicted, abs(measured / predicted - 1.0), tolerance), needed


def _long_run_variance(noisy: NoisyMap, bias: Floats, periods: int) -> float:
    r"""Return the sum over all lags of the autocovariance of the squared distance.

    At lag j it is :math:`2 \|C_j\|_F^2 + 4 b^\top C_j b`, for the autocovariance
    :math:`C_j = X A^j \Sigma X^\top` of the iterates, where A is the map between two records.
    """
    X, A = noisy.to_x, np.linalg.matrix_power(noisy.core, periods)
    cross = noisy.covariance @ X.T
    squares = np.sum((X @ scipy.linalg.solve_discrete_lyapunov(A, cross @ cross.T)) * X)
    linear = bias @ X @ np.linalg.solve(np.eye(len(A)) - A, cross @ bias)
    C = X @ cross
    return max(0.0, float(2 * (2 * squares - np.sum(C * C)) + 4 * (2 * linear - bias @ C @ bias)))


def _count_settling_steps(prediction: Prediction, noisy: NoisyMap, predicted: float) -> int:
    """Return steps after which the start has a negligible effect on the squared distance."""
    affine_map = noisy.found
    offset = noisy.basis.T @ (
        affine_map.warm - noisy.iteration.pack(prediction.limit.state) / affine_map.units
    )
    power, periods = noisy.core, 1
    while np.linalg.norm(power @ offset) > _LEFT / 4 * math.sqrt(predicted):
        power, periods = power @ power, 2 * periods
    return len(affine_map.first) + periods * prediction.period
