"""Number of rounds after which averaging is exact, for finite-time graphs and schedules.

Exact averaging differs from fast contraction in that the period map is nilpotent: one application
reduces a vector to rounding error, which a repeated contraction never does.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_index
from dectool.errors import ArgumentError
from dectool.topology._edges import Floats, Matrix
from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology.schedules._basic import as_schedule
from dectool.topology.spectra._arguments import period_of
from dectool.topology.spectra._lanczos import generic, is_nilpotent
from dectool.topology.spectra._spectrum import apply_steps

_ROUNDING = 1e-12
_PERIODS = 64


@holds_caches
def finite_time_length(
    topology: Topology | Schedule | Any, *, start: int | None = None
) -> int | None:
    r"""Return the least k with :math:`W_{s+k-1} \cdots W_s = J` to rounding, or None.

    The tolerance is 1e-12 on a generic vector. A contraction does not count, however often it is
    repeated: the product over one period, minus J, must be nilpotent. Nor does consensus on a value
    other than the mean, as with a W whose columns do not sum to 1.

    Args:
        topology: A Topology, or a Schedule with a period.
        start: First step s, from 0 to the period - 1; default: the worst case over all start steps.

    Raises:
        ArgumentError: start is out of range.
        TopologyError: The schedule has no period.

    Example:
        >>> from dectool import topology
        >>> s = topology.one_peer_exponential(16)
        >>> topology.finite_time_length(s), topology.finite_time_length(s, start=3)
        (4, 4)
        >>> topology.finite_time_length(topology.de_bruijn(27, 3))
        3
        >>> topology.finite_time_length(topology.ring(8)) is None
        True

    References:
        J.-C. Delvenne, R. Carli, S. Zampieri, Optimal strategies in the average consensus problem,
        Systems & Control Letters 58, 2009. B. Ying et al., Exponential graph is provably efficient
        for decentralized deep training, NeurIPS 2021.
    """
    schedule = as_schedule(topology)
    period = period_of("finite_time_length", schedule)
    starts: list[int] | range = range(period)
    if start is not None:
        start = check_index("start", start, 0)
        if start >= period:
            raise ArgumentError(f"start must be below the period, {period}, got {start}")
        starts = [start]
    if schedule.size == 1:
        return 0
    steps = [schedule.at(k).W for k in range(period)]
    # Products that start elsewhere in the cycle have the same nonzero eigenvalues.
    if not _is_exact(_shortest_cycle(steps)):
        return None
    lengths = [_length(steps, first) for first in starts]
    found = [length for length in lengths if length is not None]
    return max(found) if len(found) == len(lengths) else None


def _shortest_cycle(steps: list[Matrix]) -> list[Matrix]:
    """Return the shortest sequence of steps whose repetition gives all of them.

    Otherwise a contraction that is repeated often enough would also reach rounding error.
    """
    number = len(steps)
    for part in range(1, number):
        if number % part == 0 and all(
            abs(steps[k] - steps[k % part]).max() == 0 for k in range(part, number)
        ):
            return steps[:part]
    return steps


def _is_exact(steps: list[Matrix]) -> bool:
    """Return whether consensus is reached in finitely many steps, at the mean or elsewhere."""
    n = steps[0].shape[0]

    def period(v: Floats) -> Floats:
        v = apply_steps(steps, v)
        return np.asarray(v - v.mean())

    v = generic(n)
    v = v - v.mean()
    if np.linalg.norm(period(v)) <= _ROUNDING:
        return True
    return is_nilpotent(lambda u: period(u - u.mean()), n, _PERIODS)


def _length(steps: list[Matrix], first: int) -> int | None:
    """Return the least number of steps to the mean; None if they end elsewhere."""
    v = generic(steps[0].shape[0])
    mean = v.mean()
    for k in range((_PERIODS + 1) * len(steps)):
        v = np.asarray(steps[(first + k) % len(steps)] @ v)
        if np.linalg.norm(v - mean) <= _ROUNDING:
            return k + 1
    return None
