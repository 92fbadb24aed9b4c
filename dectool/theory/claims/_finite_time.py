"""Finite-time consensus: exact averaging in a known number of rounds."""

from __future__ import annotations

import math

import numpy as np

from dectool._utils._checks import check_count
from dectool._utils._types import Floats
from dectool.theory._evidence import Check, Curve, Evidence, check_worst
from dectool.theory.claims._arguments import resolve_topology
from dectool.theory.claims._trajectories import measure_product
from dectool.topology import (
    Schedule,
    Topology,
    base_k,
    de_bruijn,
    laplacian_sequence,
    one_peer_exponential,
    periodic,
    ring,
)
from dectool.topology._edges import to_matrix

_EXACT = 1e-12
_SAME = 1e-9


def laplacian_steps_average_exactly(topology: Topology | None = None) -> Evidence:
    r"""Check that gossip with the matrices :math:`I - L / l_k` averages exactly in K rounds.

    K is the number of distinct nonzero eigenvalues :math:`l_k` of the Laplacian L: n/2 for a ring,
    2 for a star, d for a hypercube. No polynomial of degree below K cancels all modes, so K - 1
    rounds are not enough. The matrices commute, so K rounds suffice from any starting step.

    Args:
        topology: A connected undirected graph; default: a ring of 16.

    Raises:
        TopologyError: The graph is directed or not connected.

    Example:
        >>> from dectool import topology
        >>> found = laplacian_steps_average_exactly(topology.petersen())
        >>> bool(found.verdict), found.checks[0].measured
        (True, 2.0)

    References:
        A. Kibangou, Graph Laplacian based matrix design for finite-time distributed average
        consensus, American Control Conference 2012.
    """
    graph = resolve_topology(topology, ring(16))
    schedule = laplacian_sequence(graph)
    L = to_matrix(graph.edges, -1.0, graph.in_degrees).toarray()
    values = np.linalg.eigvalsh(L)
    rounds = int((np.diff(values) > _SAME * max(1.0, float(values[-1]))).sum())
    return _check_exact(schedule, rounds, range(schedule.period or 1))


def one_peer_exponential_averages_exactly(n: int = 16, *, symmetric: bool = False) -> Evidence:
    r"""Check that one-peer exponential graphs average exactly in :math:`\log_2 n` rounds.

    This holds from any starting step if n is a power of two. Otherwise, from any starting step, m
    cycles of :math:`\tau = \lceil \log_2 n \rceil` rounds leave the fraction

    .. math:: \max_{0 < k < n} \left|
       \frac{\sin(\pi k 2^\tau / n)}{2^\tau \sin(\pi k / n)} \right|^m

    of the initial error in the worst case: the largest product of the rounds' eigenvalues. The
    error therefore never reaches zero.

    Args:
        n: Number of ranks, at least 2.
        symmetric: Whether partners i and i XOR 2^t exchange values; n must then be a power of two.

    Raises:
        ArgumentError: n is below 2, or is not a power of two with ``symmetric=True``.

    Example:
        >>> bool(one_peer_exponential_averages_exactly(32).verdict)
        True
        >>> bool(one_peer_exponential_averages_exactly(12).verdict)
        True

    References:
        B. Ying, K. Yuan, Y. Chen, H. Hu, P. Pan & W. Yin, Exponential graph is provably efficient
        for decentralized deep training, NeurIPS 2021.
    """
    schedule = one_peer_exponential(check_count("n", n, 2), symmetric=symmetric)
    period = schedule.period or 1
    if n & (n - 1) == 0:
        return _check_exact(schedule, int(math.log2(n)), range(period))
    errors = np.array([_measure(_shift(schedule, start), 2 * period) for start in range(period)])
    k = np.arange(1, n)
    left = np.abs(np.sin(np.pi * k * 2**period / n) / (2**period * np.sin(np.pi * k / n))).max()
    checks = []
    for cycles in (1, 2):
        name = f"error after {cycles * period} rounds, from each of {period} starts (worst: <k>)"
        checks.append(check_worst(name, errors[:, cycles * period], float(left**cycles), 1e-9))
    return Evidence(
        f"{schedule.name} does not average exactly, since {n} is not a power of two (Ying et al. "
        "2021)",
        tuple(checks),
        (Curve(schedule.name, np.arange(2.0 * period + 1), errors[0]),),
        x="round",
    )


def base_k_averages_exactly(n: int = 22, *, k: int = 1) -> Evidence:
    r"""Check that Base-(k+1) graphs average any number of ranks exactly, with at most k neighbors.

    One cycle of at most :math:`2 \log_{k+1} n + 2` rounds suffices. From any other starting step,
    the average is exact by the end of the next full cycle.

    Args:
        n: Number of ranks, at least 2.
        k: Maximum number of neighbors per step, at least 1.

    Raises:
        ArgumentError: n or k is out of range.

    Example:
        >>> bool(base_k_averages_exactly(10, k=3).verdict)
        True

    References:
        Y. Takezawa, R. Sato, H. Bao, K. Niwa & M. Yamada, Beyond exponential graph:
        communication-efficient topologies for decentralized learning via finite-time convergence,
        NeurIPS 2023.
    """
    schedule = base_k(check_count("n", n, 2), k=check_count("k", k, 1))
    period = schedule.period or 1
    degrees = max(schedule.at(step).max_degree for step in range(period))
    whole_cycle = _check_exact(schedule, period, range(1))
    latest = max(_count_rounds(_shift(schedule, start), 2 * period)[0] for start in range(period))
    return Evidence(
        f"{schedule.name} averages exactly in a cycle of at most 2 log(n) / log(k + 1) + 2 rounds "
        "(Takezawa et al. 2023)",
        (
            *whole_cycle.checks,
            Check.at_most("length of a cycle", period, 2.0 * math.log(n) / math.log(k + 1) + 2.0),
            Check.at_most("neighbors in a step", degrees, k),
            Check.at_most(f"rounds from each of {period} starts", latest, 2 * period - 1),
        ),
        whole_cycle.curves,
        x="round",
    )


def de_bruijn_averages_exactly(degree: int = 2, digits: int = 4) -> Evidence:
    r"""Check that gossip on a de Bruijn graph averages exactly, though :math:`\rho = 1`.

    With :math:`n = d^\tau` ranks and weights 1/d, it takes τ rounds. All eigenvalues of W except
    the first are 0, yet for some starting point the error does not decrease until the last round.

    Args:
        degree: In-degree d of each rank, at least 2.
        digits: Number of rounds τ, at least 1.

    Raises:
        ArgumentError: An argument is out of range.

    Example:
        >>> bool(de_bruijn_averages_exactly(3, 3).verdict)
        True

    References:
        J.-C. Delvenne, R. Carli & S. Zampieri, Optimal strategies in the average consensus
        problem, Systems & Control Letters 58(10-11), 2009.
    """
    degree, digits = check_count("degree", degree, 2), check_count("digits", digits, 1)
    graph = de_bruijn(degree**digits, degree)
    exact = _check_exact(periodic([graph]), digits, range(1))
    before = _measure(periodic([graph]), max(1, digits - 1))[1:]
    stays = 1.0 if digits > 1 else 0.0
    worst = int(np.argmax(np.abs(before - stays)))
    return Evidence(
        f"gossip on {graph.name} averages exactly in {digits} rounds (Delvenne, Carli & Zampieri "
        "2009)",
        (
            *exact.checks,
            Check.equal(
                f"norm of W^k - J (worst of {len(before)} rounds: k = {worst + 1})",
                float(before[worst]),
                stays,
                tolerance=1e-12,
                scale=1.0,
            ),
        ),
        exact.curves,
        x="round",
    )


def _check_exact(schedule: Schedule, rounds: int, starts: range) -> Evidence:
    """Check that gossip from each starting step averages exactly in ``rounds``, and no sooner."""
    found = [_count_rounds(_shift(schedule, start), rounds + 2) for start in starts]
    number, errors = max(found, key=lambda run: abs(run[0] - rounds))
    where = f"from each of {len(starts)} starts (worst)" if len(starts) > 1 else "from step 0"
    return Evidence(
        f"gossip on {schedule.name} averages exactly in {rounds} rounds",
        (
            Check.equal(
                f"rounds to an error of {_EXACT:g}, {where}", float(number), rounds, tolerance=0.0
            ),
        ),
        (Curve(schedule.name, np.arange(len(errors), dtype=np.float64), errors),),
        x="round",
    )


def _count_rounds(schedule: Schedule, most: int) -> tuple[int, Floats]:
    """Return the first round with an exact average (``most`` + 1 if there is none), and errors."""
    errors = _measure(schedule, most)
    return int(np.flatnonzero(errors <= _EXACT).min(initial=most + 1)), errors


def _measure(schedule: Schedule, rounds: int) -> Floats:
    """Return the norm of W_k ... W_1 - J after each round, by running gossip on unit vectors."""
    n = schedule.size
    products = (measure_product(schedule, steps) for steps in range(1, rounds + 1))
    norms = [float(np.linalg.norm(P - 1.0 / n, 2)) for P in products]
    return np.array([1.0 if n > 1 else 0.0, *norms])


def _shift(schedule: Schedule, start: int) -> Schedule:
    """Return a periodic schedule shifted to begin at step ``start``."""
    period = schedule.period or 1
    return periodic([schedule.at(start + step) for step in range(period)])
