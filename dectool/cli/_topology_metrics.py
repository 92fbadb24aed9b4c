"""Metrics of a topology for the table of ``dectool topology``."""

from __future__ import annotations

import bisect
import math
from collections.abc import Callable
from statistics import mean
from typing import Literal, NamedTuple

import numpy as np

from dectool.errors import DectoolError
from dectool.topology import (
    Schedule,
    Topology,
    as_schedule,
    expected_contraction,
    mean_square_rate,
)
from dectool.topology.schedules._sampled_law import is_sampled
from dectool.topology.spectra._quantities import rounds_within
from dectool.topology.spectra._spectrum import DENSE

Factor = Literal["exact", "bound", "sample"]

ITEM = 8
_LEAST_ROUNDS, _MOST_ROUNDS = 64, 4096
_WORK = 2 * 10**8
_SAMPLE = 512
_EXACT = 1e-12
"""Contraction below which the steps average exactly, up to rounding."""


class Row(NamedTuple):
    """The metrics of a topology; those that do not apply are NaN.

    They cover one period of a periodic schedule, or the first rounds of a random one: mean edges
    and bytes, maximum degree, and contraction factor per round. If the distribution of a random
    schedule is known, the factor is the exact mean-square rate instead of an estimate.

    Attributes:
        topology: Name of the graph.
        weights: Name of the weight rule.
        ranks: Number of ranks.
        edges: Edges used in a round, counted as directed edges if W is directed.
        degree: Largest number of neighbors that a rank sends to, or receives from, in a round.
        rho: Worst-case contraction factor of the consensus error per round.
        slem: Second-largest eigenvalue modulus; None if it is uncertain.
        gap: 1 - rho.
        lambda_min: Smallest eigenvalue of a symmetric W.
        bytes_per_rank: Largest number of bytes that a rank sends in a round.
        bytes_per_round: Bytes that all ranks send in a round.
        rounds: Worst-case rounds to reach the target consensus error; inf if it is never reached.
        seconds_per_round: Time of a round on the network [s].
        seconds: Worst-case time to reach the target consensus error [s].
        sampled: Number of rounds sampled from a random schedule; otherwise 0.
        factor: How ``rho`` and ``rounds`` were obtained: "exact", "bound" (upper) or "sample".
    """

    topology: str
    weights: str
    ranks: int
    edges: float
    degree: int
    rho: float
    slem: float | None
    gap: float
    lambda_min: float
    bytes_per_rank: float
    bytes_per_round: float
    rounds: float
    seconds_per_round: float = math.nan
    seconds: float = math.nan
    sampled: int = 0
    factor: Factor = "exact"


def measure(graph: Topology | Schedule, numbers: int, accuracy: float = 1e-6) -> Row:
    """Compute the metrics of a topology or schedule.

    Args:
        graph: The topology or schedule.
        numbers: Number of float64 values in a message.
        accuracy: Target consensus error relative to the initial one, in (0, 1).

    Example:
        >>> from dectool import topology
        >>> row = measure(topology.ring(16), numbers=1000)
        >>> row.edges, row.bytes_per_rank, row.bytes_per_round, row.rounds
        (16, 16000, 256000, 266)
        >>> row = measure(topology.one_peer_exponential(16), numbers=1000)
        >>> row.degree, row.bytes_per_rank, row.rounds
        (1, 8000, 4)
    """
    schedule = as_schedule(graph)
    members = [schedule.at(k) for k in range(schedule.period or _SAMPLE)]
    used = [member.edges.receivers.size for member in members]
    most = [int(member.out_degrees.max()) for member in members]
    directed = any(member.is_directed for member in members)
    rho, rounds, factor = _measure_contraction(schedule, members, accuracy)
    first = members[0]
    alone = schedule.period == 1
    if not all(member.is_doubly_stochastic for member in members):
        rounds = math.nan
    return Row(
        topology=graph.name,
        weights=weights_of(graph),
        ranks=graph.size,
        edges=mean(count if directed else count // 2 for count in used),
        degree=max(member.max_degree for member in members),
        rho=rho,
        slem=_find_slem(first) if alone else math.nan,
        gap=1.0 - rho,
        lambda_min=_round_to_zero(first.lambda_min) if alone and first.is_symmetric else math.nan,
        bytes_per_rank=mean(most) * numbers * ITEM,
        bytes_per_round=mean(used) * numbers * ITEM,
        rounds=rounds,
        sampled=0 if schedule.period else len(members),
        factor=factor,
    )


def weights_of(graph: Topology | Schedule) -> str:
    """Return the name of the weight rule; for a schedule, that of its first step."""
    return as_schedule(graph).at(0).weights


def _find_slem(graph: Topology) -> float | None:
    return _round_to_zero(graph.slem) if graph._slem.is_certain else None


def _measure_contraction(
    schedule: Schedule, members: list[Topology], accuracy: float
) -> tuple[float, float, Factor]:
    """Return the contraction per round, the rounds to ``accuracy``, and how both were obtained."""
    first = members[0]
    if schedule.period is None:
        return _measure_random_contraction(schedule, members, accuracy)
    if schedule.period > 1:
        rho = _round_to_zero(schedule.contraction()) ** (1.0 / schedule.period)
    else:
        rho = _round_to_zero(first.rho)
        if first.is_normal:
            return rho, _count_rounds_at_rate(rho, accuracy), "exact"
    if schedule.size > DENSE:
        return rho, _count_rounds_by_bisection(schedule, accuracy), "exact"
    return rho, _count_rounds_by_squaring(members, accuracy), "exact"


def _measure_random_contraction(
    schedule: Schedule, members: list[Topology], accuracy: float
) -> tuple[float, float, Factor]:
    """Return the contraction of a random schedule, from its distribution or from a sample."""
    known: tuple[tuple[Callable[[Schedule], float], Factor], ...] = (
        (mean_square_rate, "exact"),
        # Fall back on the bound if there are too many ranks for the exact rate.
        (expected_contraction, "bound"),
    )
    for squared, factor in () if is_sampled(schedule) else known:
        try:
            rho = math.sqrt(_round_to_zero(squared(schedule)))
        except DectoolError:  # too many ranks, or an unknown distribution
            continue
        return rho, _count_rounds_at_rate(rho, accuracy), factor
    return *_estimate_from_sample(schedule, members, accuracy), "sample"


def _count_rounds_at_rate(rho: float, accuracy: float) -> float:
    """Return the rounds needed if each contracts the consensus error by ``rho``."""
    return math.inf if rho >= 1.0 - _EXACT else rounds_within(rho, accuracy, "the steps")


def _count_rounds_by_squaring(members: list[Topology], accuracy: float) -> float:
    """Return the rounds needed by a periodic schedule, by squaring its period's product."""
    size = members[0].size
    steps = [member.to_dense() - 1.0 / size for member in members]
    product = np.eye(size)
    for step in steps:
        product = step @ product
    if np.abs(np.linalg.eigvals(product)).max() >= 1.0 - _EXACT:
        return math.inf

    def far(power: np.ndarray) -> bool:
        return bool(np.linalg.norm(power, 2) > accuracy)

    powers = [product]
    while far(powers[-1]):
        powers.append(powers[-1] @ powers[-1])
    # Binary search for the number of whole periods that do not suffice.
    periods, reached = 0, np.eye(size)
    for digit in range(len(powers) - 2, -1, -1):
        candidate = reached @ powers[digit]
        if far(candidate):
            periods, reached = periods + 2**digit, candidate
    for k, step in enumerate(steps, start=1):
        reached = step @ reached
        if not far(reached):
            return periods * len(steps) + k
    return (periods + 1) * len(steps)


def _count_rounds_by_bisection(schedule: Schedule, accuracy: float) -> float:
    """Return the rounds needed, by bisection; extrapolate beyond ``_MOST_ROUNDS``."""
    low, high = 0, 1
    while (left := schedule.contraction(0, high)) > accuracy:
        if high >= _MOST_ROUNDS:
            return math.inf if left >= 1.0 else math.ceil(high * math.log(accuracy, left))
        low, high = high, 2 * high
    return bisect.bisect_left(
        range(high), True, low + 1, key=lambda k: schedule.contraction(0, k) <= accuracy
    )


def _estimate_from_sample(
    schedule: Schedule, members: list[Topology], accuracy: float
) -> tuple[float, float]:
    """Estimate the contraction and mean rounds of a random schedule from consecutive runs.

    The last run that begins within the sample continues beyond it; if it is very long, its rounds
    are extrapolated from its factor.
    """
    size = schedule.size
    most = min(_MOST_ROUNDS, max(_LEAST_ROUNDS, _WORK // size**2))
    k, stretches = 0, 0
    while k < len(members):
        start, product, left = k, np.eye(size) - 1.0 / size, 1.0
        while left > accuracy:
            if k - start == most:
                factor = float(np.linalg.norm(product, 2)) ** (1.0 / most)
                endless = factor >= 1.0 - _EXACT
                return factor, math.inf if endless else math.log(accuracy, factor)
            member = members[k] if k < len(members) else schedule.at(k)
            product = np.asarray(member.W @ product)
            product -= product.mean(axis=0)
            k += 1
            # A cheap lower bound: the Frobenius norm over sqrt(size) is at most the norm.
            left = float(np.linalg.norm(product)) / math.sqrt(size)
            left = left if left > accuracy else float(np.linalg.norm(product, 2))
        stretches += 1
    return accuracy ** (stretches / k), k / stretches


def _round_to_zero(value: float) -> float:
    return 0.0 if abs(value) < _EXACT else value
