"""Formulas for stragglers: the cost of waiting for them, and the gain of not waiting."""

from __future__ import annotations

import math
from collections.abc import Sequence

from dectool._utils._checks import check_count, check_float
from dectool._utils._types import Floats
from dectool.theory._arguments import check_seconds
from dectool.theory._order_statistics import expected_maximum


def local_sgd_round_time(n: int, steps: int, mean: float = 1.0) -> float:
    r"""Return the expected time of a round of local SGD with exponential compute times.

    Each of n ranks takes H local steps and then all synchronize, so a round takes the maximum of n
    Gamma(H) variables, which averages out random delays. For two ranks with mean step time 1/μ,

    .. math:: \frac{1}{\mu} \left( H + H \binom{2H}{H} 4^{-H} \right)

    Args:
        n: Number of ranks, at least 1.
        steps: H, at least 1.
        mean: Mean time per step in seconds, positive.

    Returns:
        Seconds between synchronizations, during which every rank takes H steps.

    Example:
        >>> local_sgd_round_time(n=2, steps=5)
        6.23046875
    """
    n, steps = check_count("n", n, 1), check_count("steps", steps, 1)
    scale = float(check_seconds("mean", mean, 1)[0])
    if n == 2:
        share = float(math.comb(2 * steps, steps) / 4**steps)
        return scale * steps * (1.0 + share)
    from scipy import stats

    return expected_maximum(stats.gamma(steps, scale=scale), n)


def synchronous_throughput(seconds: Sequence[float] | Floats) -> float:
    r"""Return the total computations per second of synchronous ranks.

    .. math:: n / \max_i c_i

    With constant times :math:`c_i`, this holds for a barrier and, in steady state, for neighbor
    synchronization on a connected graph and for any bounded staleness: none of these hides a
    permanently slow rank. With random times it is an upper bound; :func:`expected_maximum` and
    :func:`exponential_cycle_time` give the actual step times.

    Args:
        seconds: Mean compute time of each rank in seconds, positive.

    Returns:
        Computations per second.

    Example:
        >>> synchronous_throughput([1.0, 1.0, 1.0, 2.0])
        2.0

    References:
        Q. Ho et al., More effective distributed ML via a stale synchronous parallel parameter
        server, NeurIPS 2013 (bounded staleness).
    """
    times = check_seconds("seconds", seconds)
    return len(times) / float(times.max())


def asynchronous_throughput(seconds: Sequence[float] | Floats) -> float:
    r"""Return the total computations per second of ranks that never wait.

    .. math:: \sum_i 1 / \mathrm{E}[c_i]

    By the elementary renewal theorem, this holds for any distribution of compute times.

    Args:
        seconds: Mean compute time :math:`\mathrm{E}[c_i]` of each rank in seconds, positive.

    Returns:
        Computations per second.

    Example:
        >>> asynchronous_throughput([1.0, 1.0, 1.0, 2.0])
        3.5
    """
    return float((1.0 / check_seconds("seconds", seconds)).sum())


def asynchronous_speedup(n: int, slowdown: float) -> float:
    r"""Return the speedup of asynchronous over synchronous execution with one straggler.

    An epoch is a fixed total number of computations. One of n ranks is permanently slower by a
    factor s, and synchronous ranks all run at its speed:

    .. math:: \frac{T_\text{sync}}{T_\text{async}} = \frac{s (n - 1 + 1/s)}{n}

    Args:
        n: Number of ranks, at least 1.
        slowdown: s, at least 1.

    Returns:
        Synchronous epoch time divided by asynchronous epoch time.

    Example:
        >>> 1 / asynchronous_speedup(128, 2.0)  # an epoch takes half the time
        0.50196078431
    """
    n = check_count("n", n, 1)
    slowdown = check_float("slowdown", slowdown, least=1)
    times = [1.0] * (n - 1) + [slowdown]
    return asynchronous_throughput(times) / synchronous_throughput(times)
