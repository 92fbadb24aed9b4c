"""Quantities of mixing: consensus rate and rounds, mixing time, Dobrushin's coefficient."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_float, check_index
from dectool.errors import ArgumentError, TopologyError
from dectool.topology._edges import Floats, Matrix
from dectool.topology._estimate import Estimate, EstimatedCount
from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology._validation import TOLERANCE
from dectool.topology.io._argument import convert_topology
from dectool.topology.schedules._sampled_law import SampledLaw
from dectool.topology.spectra import _spectrum
from dectool.topology.spectra._arguments import (
    check_doubly_stochastic,
    check_markov,
    check_size,
    period_of,
)
from dectool.topology.spectra._circulant import circulant_eigenvalues
from dectool.topology.spectra._mean_square import find_moments, measure_contraction

_WORK = 20_000_000_000
"""Limit on the multiplications spent on a walk that has not converged (half a minute)."""


@holds_caches
def consensus_rate(topology: Topology | Schedule | Any) -> float:
    r"""Return p, the fraction of the squared distance to the mean that a step removes.

    :math:`\lVert W X - \bar X \rVert_F^2 \le (1 - p) \lVert X - \bar X \rVert_F^2` with
    :math:`p = 1 - \rho^2`, with equality for some X. For a periodic schedule, W is the product over
    one period, starting at step 0. For a random one, the left-hand side is an
    expectation, and :math:`1 - p` the ``expected_contraction``: an estimate without a ``law``.

    Args:
        topology: A topology whose rows and columns of W sum to 1, or a schedule of such topologies.

    Raises:
        TopologyError: W is not doubly stochastic, or random steps are evidently not IID.

    Example:
        >>> from dectool import topology
        >>> round(topology.consensus_rate(topology.hypercube(3)), 12)
        0.75
        >>> topology.consensus_rate(topology.one_peer_exponential(8))
        1.0
        >>> round(topology.consensus_rate(topology.equidyn(8, directed=True)), 12)
        0.5625

    References:
        A. Koloskova, N. Loizou, S. Boreiri, M. Jaggi, S. U. Stich, A unified theory of
        decentralized SGD with changing topology and local updates, ICML 2020, assumption 4.
    """
    topology = convert_topology(topology)
    if isinstance(topology, Topology):
        check_doubly_stochastic("consensus_rate", topology)
        return 1.0 - topology.rho**2
    if topology.period is None:
        factor = _contraction_to_mean("consensus_rate", topology)
        if isinstance(factor, Estimate):
            return Estimate(1.0 - factor, factor.standard_error)
        return 1.0 - factor
    for k in range(topology.period):
        check_doubly_stochastic("consensus_rate", topology.at(k))
    return 1.0 - topology.contraction() ** 2


@holds_caches
def consensus_rounds(topology: Topology | Schedule | Any, eps: float) -> int:
    r"""Return the least k with :math:`\rho^k \le` eps.

    This many steps reduce the distance to the mean by the factor eps for every initial value; for
    normal W, such as symmetric ones, fewer do not. For a periodic schedule, it is the least k for
    which the first k steps do so; for a random one, the least k with
    :math:`c^{k/2} \le` eps and c the ``expected_contraction``, which brings the mean squared
    distance within eps². Without a ``law``, it is an estimate with a ``standard_error``.

    Args:
        topology: A topology with rho < 1 whose rows and columns of W sum to 1, or a schedule of
            such topologies.
        eps: Target consensus error, relative to the initial one, above 0, below 1.

    Raises:
        ArgumentError: eps is out of range, or a periodic schedule has more than 3000 ranks.
        TopologyError: W is not doubly stochastic, rho is 1, or random steps are evidently not IID.

    Example:
        >>> from dectool import topology
        >>> topology.consensus_rounds(topology.hypercube(3), eps=0.01)
        7
        >>> topology.consensus_rounds(topology.one_peer_exponential(8), eps=0.01)
        3

    References:
        L. Xiao, S. Boyd, Fast linear iterations for distributed averaging, Systems & Control
        Letters 53, 2004.
    """
    topology = convert_topology(topology)
    eps = check_float("eps", eps, above=0, below=1, bools=True)
    if isinstance(topology, Topology):
        check_doubly_stochastic("consensus_rounds", topology)
        return rounds_within(topology.rho, eps, topology.name)
    if topology.period is None:
        return _count_random_rounds(topology, eps)
    check_size("consensus_rounds", topology, "use mean_square_rate")
    for k in range(topology.period):
        check_doubly_stochastic("consensus_rounds", topology.at(k))
    steps = [topology.at(k).W for k in range(topology.period)]
    return _count_steps(
        "consensus_rounds",
        topology,
        steps,
        lambda P: float(np.linalg.norm(P - 1.0 / len(P), 2)) <= eps + 1e-12,
    )


@holds_caches
def mixing_time(
    topology: Topology | Schedule | Any, eps: float = 0.25, *, start: int | None = None
) -> int:
    r"""Return the least k with :math:`\max_i \frac12 \lVert e_i^T W^k - \pi^T \rVert_1 \le` eps.

    W is the transition matrix of a random walk that moves from i to j with probability W[i, j]. For
    a periodic schedule of doubly stochastic W, the walk goes back in time: row i of
    :math:`W_{k-1} \cdots W_0` holds the weights of the initial values at rank i after k steps, and
    π is 1/n.

    Args:
        topology: W >= 0 with rows that sum to 1, and slem < 1; at most 3000 ranks, more if W is
            circulant (as for rings and exponential graphs) or with ``start``.
        eps: Total variation distance, above 0, below 1.
        start: Start the walk from this rank only; on a vertex-transitive graph, the result is the
            same.

    Raises:
        ArgumentError: eps or start is out of range, or the graph is too large.
        TopologyError: W has negative weights or is not row stochastic, the walk does not converge,
            or a schedule has no period.

    Example:
        >>> from dectool import topology
        >>> topology.mixing_time(topology.complete(8)), topology.mixing_time(topology.ring(8))
        (1, 5)
        >>> topology.mixing_time(topology.torus(60, 60), start=0)
        563

    References:
        D. A. Levin, Y. Peres, E. L. Wilmer, Markov chains and mixing times, AMS 2009, section 4.5.
    """
    topology = convert_topology(topology)
    eps = check_float("eps", eps, above=0, below=1, bools=True)
    if isinstance(topology, Schedule):
        return _mixing_time_of(topology, eps, start)
    check_markov("mixing_time", topology)
    values = circulant_eigenvalues(topology.W) if start is None else None
    if start is None and values is None:
        check_size("mixing_time", topology, "pass start=")
    if topology._slem.rate >= 1.0 - 1e-12:
        raise TopologyError(
            f"mixing_time of {topology.name}: the walk is periodic (slem is 1) and never "
            "converges; use topology.lazy()"
        )
    if start is not None:
        topology.row(start)  # validates the rank
        return _follow_walk(topology, eps, start)
    if values is not None:
        return _bisect_circulant(values, eps)
    if topology.is_symmetric:
        return _bisect_symmetric(topology, eps)
    return _count_steps("mixing_time", topology, [topology.W], _make_tv_test(topology.perron, eps))


@holds_caches
def dobrushin(
    topology: Topology | Schedule | Any, *, start: int = 0, length: int | None = None
) -> float:
    r"""Return :math:`\tau(W) = \frac12 \max_{i,j} \sum_k |W_{ik} - W_{jk}|`.

    :math:`\max W x - \min W x \le \tau(W) (\max x - \min x)`, and τ(AB) <= τ(A) τ(B), also
    if W is not symmetric and for products of different matrices. For a schedule, it is the
    coefficient of the product :math:`W_{s+l-1} \cdots W_s`.

    Args:
        topology: W >= 0 with rows that sum to 1; for a schedule, at most 3000 ranks.
        start: First step s of a schedule, at least 0.
        length: Number of steps l of a schedule, at least 0; default one period.

    Raises:
        ArgumentError: The graph is too large, or ``length`` is omitted and the schedule has no
            period.
        TopologyError: W has negative weights or is not row stochastic.

    Example:
        >>> from dectool import topology
        >>> topology.dobrushin(topology.complete(4)), topology.dobrushin(topology.ring(8))
        (0.0, 1.0)
        >>> topology.dobrushin(topology.one_peer_exponential(8), length=2)
        1.0

    References:
        R. L. Dobrushin, Central limit theorem for nonstationary Markov chains, Theory Probab.
        Appl. 1, 1956.
    """
    topology = convert_topology(topology)
    if isinstance(topology, Topology):
        check_markov("dobrushin", topology)
        return _sparse_dobrushin(topology)
    start = check_index("start", start, 0)
    if length is None and topology.period is None:
        raise ArgumentError(f"length must be given: {topology.name} has no period")
    length = check_index("length", topology.period if length is None else length, 0)
    check_size("dobrushin", topology, "use schedule.contraction()")
    product = np.eye(topology.size)
    for k in range(start, start + length):
        check_markov("dobrushin", topology.at(k))
        product = np.asarray(topology.at(k).W @ product)
    return float(max(0.5 * np.abs(product[i:] - row).sum(1).max() for i, row in enumerate(product)))


def _contraction_to_mean(who: str, schedule: Schedule) -> float:
    """Return the expected contraction of random steps, which must be doubly stochastic."""
    law = find_moments(who, schedule)
    if isinstance(law, SampledLaw):
        keeps_mean = all(graph.is_column_stochastic for graph in law.sample.graphs)
    elif law.is_symmetric or law.size > _spectrum.DENSE_RESCUE:
        keeps_mean = True
    else:
        moment = law.backward(np.ones((law.size, law.size)))  # of the column sums
        keeps_mean = float(np.abs(moment - 1.0).max()) <= TOLERANCE
    if not keeps_mean:
        raise TopologyError(
            f"{who} needs rows and columns that sum to 1, and some columns in steps of "
            f"{schedule.name} do not, so the mean is not preserved; use expected_contraction, "
            "which measures the distance to the current mean"
        )
    return measure_contraction(law)


def _count_random_rounds(schedule: Schedule, eps: float) -> int:
    factor = _contraction_to_mean("consensus_rounds", schedule)
    rounds = rounds_within(math.sqrt(factor), eps, schedule.name)
    if not isinstance(factor, Estimate):
        return rounds
    # The delta method, for rounds = 2 log(eps) / log(factor).
    slope = -2.0 * math.log(eps) / (factor * math.log(factor) ** 2) if factor > 1e-12 else 0.0
    return EstimatedCount(rounds, slope * factor.standard_error)


def rounds_within(rho: float, eps: float, name: str) -> int:
    """Return the least k with rho^k <= eps, at least 1; ``name`` for the message."""
    if rho >= 1.0 - 1e-15:
        raise TopologyError(
            f"consensus_rounds of {name}: rho is {rho:g}, so some initial values may never reach "
            "consensus; use topology.lazy()"
        )
    # Rounding in rho or in the quotient must not add a round: 0.5**2 is 0.25.
    return 1 if rho < 1e-12 else max(1, math.ceil(math.log(eps) / math.log(rho) - 1e-9))


def _count_steps(
    who: str,
    topology: Topology | Schedule,
    steps: list[Matrix],
    close: Callable[[Floats], bool],
) -> int:
    """Return the least k for which W_{k-1} ... W_0 is close, if more steps keep it close."""
    n = topology.size
    if close(np.eye(n)):
        return 0
    powers = [_spectrum.apply_steps(steps, np.eye(n))]
    while not close(powers[-1]):
        if len(powers) > 50:
            raise TopologyError(
                f"{who} of {topology.name}: it never comes within eps, since the product of a "
                "period does not tend to J; use members that are jointly connected, or lazy ones"
            )
        powers.append(powers[-1] @ powers[-1])
    # Closeness is monotone, so the largest insufficient number of periods is found bit by bit.
    periods, product = 0, np.eye(n)
    for digit in range(len(powers) - 2, -1, -1):
        candidate = powers[digit] @ product
        if not close(candidate):
            periods, product = periods + 2**digit, candidate
    k = 0
    while not close(product):
        product = np.asarray(steps[k] @ product)
        k += 1
    return periods * len(steps) + k


def _make_tv_test(limit: Floats, eps: float) -> Callable[[Floats], bool]:
    return lambda P: bool(0.5 * np.abs(P - limit).sum(axis=1).max() <= eps + 1e-12)


def _mixing_time_of(schedule: Schedule, eps: float, start: int | None) -> int:
    if start is not None:
        raise ArgumentError(
            f"start={start} applies to a single topology, but {schedule.name} is a schedule, for "
            "which all ranks are tracked; omit it"
        )
    period = period_of("mixing_time", schedule)
    check_size("mixing_time", schedule, "use mean_square_rate")
    for k in range(period):
        check_doubly_stochastic("mixing_time", schedule.at(k))
        check_markov("mixing_time", schedule.at(k))
    steps = [schedule.at(k).W for k in range(schedule.period or 1)]
    limit = np.full(schedule.size, 1.0 / schedule.size)
    return _count_steps("mixing_time", schedule, steps, _make_tv_test(limit, eps))


def _follow_walk(topology: Topology, eps: float, start: int) -> int:
    """Follow the walk from one rank step by step."""
    back: Matrix = topology.W.T.tocsr()
    place = np.zeros(topology.size)
    place[start] = 1.0
    limit = topology.perron
    for k in range(max(1, _WORK // max(1, back.nnz))):
        if 0.5 * np.abs(place - limit).sum() <= eps + 1e-12:
            return k
        place = np.asarray(back @ place)
    raise ArgumentError(
        f"mixing_time of {topology.name} from {start}: the walk has not converged within the "
        f"limit of {k + 1} steps; study a smaller graph of the same family"
    )


def _bisect_symmetric(topology: Topology, eps: float) -> int:
    """Bisect for a symmetric W, whose eigenvectors give single rows of its powers.

    The slowest rank so far rules out small k; once it has converged, all ranks are checked.
    """
    n = topology.size
    values, vectors = np.linalg.eigh(topology.to_dense())
    high, slowest = -1, 0

    def distance(rows: Floats, k: int) -> Floats:
        places = (rows * values**k) @ vectors.T
        return np.asarray(0.5 * np.abs(places - 1.0 / n).sum(axis=1))

    def far(k: int) -> bool:
        return bool(distance(vectors[slowest : slowest + 1], k)[0] > eps + 1e-12)

    while True:
        high = _find_first_close(far, high)
        all_of_them = distance(vectors, high)
        slowest = int(all_of_them.argmax())
        if all_of_them[slowest] <= eps + 1e-12:
            return high


def _bisect_circulant(values: NDArray[np.complexfloating[Any]], eps: float) -> int:
    """Bisect for a circulant W, computing one row of its powers by FFT."""
    n = len(values)

    def far(k: int) -> bool:
        place = np.fft.ifft(values**k).real
        return bool(0.5 * np.abs(place - 1.0 / n).sum() > eps + 1e-12)

    return _find_first_close(far, 0) if far(0) else 0


def _find_first_close(far: Callable[[int], bool], low: int) -> int:
    """Return the least k above ``low`` that is not far, by doubling and then bisection."""
    high = max(1, low + 1)
    while far(high):
        low, high = high, 2 * high
    return bisect_left(range(high), True, low + 1, key=lambda k: not far(k))


def _sparse_dobrushin(topology: Topology) -> float:
    """Return 1 - min_ij Σ_k min(W_ik, W_jk), which is 1 if two ranks share no source rank."""
    W, n = topology.W, topology.size
    heard: Matrix = W.T.tocsr()
    work, least = 0, 1.0
    for i in range(n):
        shared = np.zeros(n)
        for k, weight in zip(*topology.row(i), strict=True):
            part = slice(heard.indptr[k], heard.indptr[k + 1])
            overlap = np.minimum(heard.data[part], weight)
            columns = heard.indices[part]
            shared[columns] += overlap
            work += int(heard.indptr[k + 1] - heard.indptr[k])
        least = min(least, float(shared.min()))
        if least == 0.0:
            return 1.0
        if work + n > _WORK // 40:
            raise ArgumentError(
                f"dobrushin of {topology.name}: every pair of ranks has a common in-neighbor, "
                "which makes the computation too slow at this size; study a smaller graph of the "
                "same family, or use rho"
            )
        work += n
    return max(0.0, 1.0 - least)
