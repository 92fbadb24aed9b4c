"""Whether values differ by more than their variation over seeds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

BETTER = "better"
WORSE = "worse"
NOISE = "within noise"
UNKNOWN = "noise unknown"

LEVEL = 0.05


def judge(ours: Sequence[float], theirs: Sequence[float], sign: int) -> str:
    """Return whether some values are better than others, given their variation over seeds."""
    if any(len(set(select_finite(values))) < 2 for values in (ours, theirs)):
        return UNKNOWN
    return welch(ours, theirs, sign)


def welch(ours: Sequence[float], theirs: Sequence[float], sign: int, level: float = LEVEL) -> str:
    """Return the verdict of Welch's two-sided t-test."""
    from scipy.special import stdtr  # scipy.stats takes half a second to import

    samples = [np.array(select_finite(values)) for values in (ours, theirs)]
    if min(map(len, samples)) < 2:
        return UNKNOWN
    difference = samples[0].mean() - samples[1].mean()
    sizes = np.array([len(sample) for sample in samples])
    variances = np.array([sample.var(ddof=1) for sample in samples]) / sizes  # of the means
    if variance := variances.sum():
        freedom = 1 / ((variances / variance) ** 2 / (sizes - 1)).sum()  # Welch-Satterthwaite
        differs = 2 * stdtr(freedom, -abs(difference) / math.sqrt(variance)) < level
    else:
        differs = difference != 0
    return (BETTER if sign * difference < 0 else WORSE) if differs else NOISE


def select_finite(values: Sequence[float]) -> list[float]:
    """Return the values that are neither NaN nor infinite."""
    return [value for value in values if math.isfinite(value)]


def find_interval(
    values: np.ndarray[Any, np.dtype[np.float64]], level: float
) -> tuple[float, float]:
    """Return the mean and the half width of its confidence interval."""
    from scipy.special import stdtrit

    mean = float(values.mean())
    if values.size < 2 or not math.isfinite(mean):
        return mean, math.nan
    quantile = float(stdtrit(values.size - 1, (1.0 + level) / 2.0))
    return mean, quantile * float(values.std(ddof=1)) / math.sqrt(values.size)
