"""Whether values differ by more than their variation over seeds."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

BETTER, WORSE, NOISE, UNKNOWN = "better", "worse", "within noise", "noise unknown"

LEVEL = 0.05


def judge(ours: Sequence[float], theirs: Sequence[float], sign: int) -> str:
    """Return whether some values are better than others, given their variation over seeds."""
    if any(len(set(select_finite(values))) < 2 for values in (ours, theirs)):
        return UNKNOWN
    return welch(ours, theirs, sign)


def welch(ours: Sequence[float], theirs: Sequence[float], sign: int, level: float = LEVEL) -> str:
    """Return the verdict of Welch's two-sided t-test."""
    from scipy import stats  # slow to import

    samples = [np.array(select_finite(values)) for values in (ours, theirs)]
    if min(map(len, samples)) < 2:
        return UNKNOWN
    # Unlike ttest_ind, this does not warn of samples whose values are all equal.
    a, b = ((one.mean(), one.std(ddof=1), len(one)) for one in samples)
    test = stats.ttest_ind_from_stats(*a, *b, equal_var=False)
    return (BETTER if sign * test.statistic < 0 else WORSE) if test.pvalue < level else NOISE


def select_finite(values: Sequence[float]) -> list[float]:
    """Return the values that are neither NaN nor infinite."""
    return [value for value in values if math.isfinite(value)]
