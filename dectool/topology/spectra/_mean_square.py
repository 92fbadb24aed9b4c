"""Mean-square contraction of random steps: the bound of one step, and the exact rate.

The rate is the largest eigenvalue of X ↦ E[W X Wᵀ] on symmetric X. For symmetric W, LOBPCG finds it
in about ten steps at any size, preconditioned by the inverse of X ↦ LX + XL with L = I - E[W]: half
a second for a path of 500 ranks, where Lanczos does not converge in minutes. For other W it is
Arnoldi's method.
"""

from __future__ import annotations

import math
import warnings
from typing import Any

import numpy as np

from dectool._user_code._caches import holds_caches
from dectool._utils._origin import is_builtin
from dectool.errors import ArgumentError, TopologyError
from dectool.topology._edges import Floats
from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology._validation import TOLERANCE, row_sums
from dectool.topology.schedules._basic import as_schedule
from dectool.topology.schedules._law import Law
from dectool.topology.schedules._sample import find_law
from dectool.topology.schedules._sampled_law import SampledLaw
from dectool.topology.spectra import _spectrum
from dectool.topology.spectra._lanczos import Operator, generic, lanczos

_SMALL = 500
"""Largest number of entries of second moments that are solved densely."""
_SMALL_SAMPLED = 150
"""The same for a sample, whose standard error needs dozens of solutions."""
_RESIDUAL = 1e-11
"""Residual of a unit eigenvector; the eigenvalue's error is about its square over the gap."""
_SIGN = 1e-3
_ALIKE = 1e-14


@holds_caches
def expected_contraction(schedule: Topology | Schedule | Any) -> float:
    r"""Return the worst-case mean-square contraction factor of a random step.

    The largest eigenvalue c of :math:`Q\, \mathbb E[W^T Q W]\, Q` with :math:`Q = I - J`:
    :math:`\mathbb E \lVert Q W x \rVert^2 \le c\, \lVert Q x \rVert^2`, with equality for some x.
    For pairwise gossip, this is :math:`\lambda_2(\mathbb E[W])`; for a fixed W it is ``rho``
    squared. Over many steps ``mean_square_rate`` is exact, and at most this value.

    Without a ``law``, the first 4000 steps (40 n above 100 ranks) are sampled with a fixed seed,
    for at most 500 ranks. The result is then a float that prints as an estimate. Its attribute
    ``standard_error`` includes the upward bias of a sample's largest eigenvalue. The steps must be
    independent and identically distributed (IID); periods, correlations and drift that show within
    4000 steps are refused.

    Args:
        schedule: A random schedule of W whose rows sum to 1; or one Topology.

    Raises:
        ArgumentError: There are more than 3000 ranks, unless every W is a projection, as in
            pairwise gossip.
        TopologyError: The steps are evidently not IID, or rows of W do not sum to 1.

    Example:
        >>> from dectool import topology
        >>> s = topology.random_pair(topology.ring(16))
        >>> round(topology.expected_contraction(s), 12)
        0.995242470782

    References:
        S. Boyd, A. Ghosh, B. Prabhakar, D. Shah, Randomized gossip algorithms, IEEE Trans. Inf.
        Theory 52(6), 2006. T. C. Aysal, M. E. Yildiz, A. D. Sarwate, A. Scaglione, Broadcast
        gossip algorithms for consensus, IEEE Trans. Signal Processing 57(7), 2009.
    """
    given = as_schedule(schedule)
    if given.period == 1:
        only = given.at(0)
        _check_rows("expected_contraction", given, row_sums(only.W))
        return only.rho**2
    return measure_contraction(find_moments("expected_contraction", given))


def find_moments(who: str, schedule: Schedule) -> Law | SampledLaw:
    """Return the law for :func:`measure_contraction`; refuse a large one before it is built."""
    if schedule.size > _spectrum.DENSE_RESCUE and not _has_projections(schedule):
        raise ArgumentError(
            f"{who} of {schedule.name}: it is computed only up to size "
            f"{_spectrum.DENSE_RESCUE}; study a smaller graph of the same family"
        )
    return _get_law(who, schedule)


def measure_contraction(law: Law | SampledLaw) -> float:
    """Return the :func:`expected_contraction` of a law."""
    if isinstance(law, SampledLaw):
        return law.estimate_from_disagreement(lambda M: _largest(_double_center(M)))
    if law.has_projections:
        return max(0.0, _spectrum.second_largest(law.mean))
    return _largest(_double_center(law.disagreement()))


def _has_projections(schedule: Schedule) -> bool:
    owner = getattr(schedule._law, "__self__", None)
    if is_builtin(type(owner)):
        return getattr(owner, "has_projections", False)
    law = find_law(schedule)
    return law is not None and law.has_projections


@holds_caches
def mean_square_rate(schedule: Topology | Schedule | Any) -> float:
    r"""Return the exact asymptotic contraction factor per step of the mean-square consensus error.

    This is the spectral radius of :math:`X \mapsto Q\, \mathbb E[W X W^T]\, Q` with
    :math:`Q = I - J`, that is, of :math:`\mathbb E[(Q W) \otimes (Q W)]`, without forming that
    matrix of n⁴ entries. If each step contracts equally in all directions, it is
    ``expected_contraction``. For a fixed W it is ``slem`` squared. For a periodic schedule it is
    the factor of one period, raised to the power 1/period. Without a period or a ``law``, it is
    an estimate, as in :func:`expected_contraction`; that allows about 2000 random edges, or more if
    a step uses few of them.

    Args:
        schedule: A random schedule of W whose rows sum to 1, and at most 500 ranks, or
            3000 (in a minute) if every W is symmetric; or a periodic schedule, or one Topology.

    Raises:
        ArgumentError: There are too many ranks, unless each step contracts equally in all
            directions.
        TopologyError: The steps are evidently not IID, or rows of W do not sum to 1. Or the rate
            may be off by more than 1% of its distance from 1; the message has the estimate.

    Example:
        >>> from dectool import topology
        >>> round(topology.mean_square_rate(topology.random_pair(topology.ring(16))), 12)
        0.990581112908
        >>> round(topology.mean_square_rate(topology.equidyn(16, directed=True)), 12)
        0.46875

    References:
        O. L. V. Costa, M. D. Fragoso, R. P. Marques, Discrete-time Markov jump linear systems,
        Springer 2005, chapter 3.
    """
    given = as_schedule(schedule)
    if given.period is not None:
        return _periodic_rate(given)
    _check_rate_size(given, _spectrum.DENSE_RESCUE)
    law = _get_law("mean_square_rate", given)
    if isinstance(law, SampledLaw):
        return law.estimate(lambda one: _random_rate(given, one, _SMALL_SAMPLED))
    return _random_rate(given, law, _SMALL)


def _random_rate(schedule: Schedule, law: Law, small: int) -> float:
    n = law.size
    if n == 1:
        return 0.0
    step = _double_center(law.disagreement())
    factor = float(step.trace()) / (n - 1)
    if np.abs(step - factor * _double_center(np.eye(n))).max() <= _ALIKE:
        return max(0.0, factor)
    if not law.is_symmetric:
        _check_rate_size(schedule, _spectrum.DENSE)
    turned = law.has_rotations and n <= _spectrum.DENSE
    return _radius_over_rotations(law) if turned else _radius(law, small)


def _check_rate_size(schedule: Schedule, most: int) -> None:
    if schedule.size > most:
        raise ArgumentError(
            f"mean_square_rate of {schedule.name}: it is computed only up to size {most}; use "
            "expected_contraction, which bounds it, or a smaller graph of the same family"
        )


def _periodic_rate(schedule: Schedule) -> float:
    period = schedule.period or 1
    for k in range(period):
        _check_rows("mean_square_rate", schedule, row_sums(schedule.at(k).W))
    steps = [schedule.at(k).W for k in range(period)]
    estimate = schedule.at(0)._slem if period == 1 else _spectrum.periodic_modulus(steps)
    return (
        estimate._replace(rate=estimate.rate**2).check(f"mean_square_rate of {schedule.name}").rate
    )


def _radius(law: Law, small: int = _SMALL) -> float:
    """Return the spectral radius on symmetric X, as vectors of their upper triangles."""
    n = law.size
    rows, columns = np.triu_indices(n)
    scale = np.where(rows == columns, 1.0, math.sqrt(0.5))

    def on_vectors(map_: Operator) -> Operator:
        def apply(v: Floats) -> Floats:
            X = np.zeros((n, n))
            X[rows, columns] = X[columns, rows] = scale * v
            return np.asarray(map_(X)[rows, columns] / scale)

        return apply

    apply = on_vectors(lambda X: _double_center(law.forward(_double_center(X))))
    if law.is_symmetric and len(rows) > small:
        v = _by_preconditioning(apply, on_vectors(_lyapunov(law)), len(rows))
        if v is not None:
            X = np.zeros((n, n))
            X[rows, columns] = X[columns, rows] = scale * v
            if _keeps_sign(X):
                return max(0.0, float(v @ apply(v)))
    return _positive_radius(apply, len(rows), law.is_symmetric, small)


def _lyapunov(law: Law) -> Operator:
    """Return the inverse of X -> L X + X L with L = I - E[W], for X of zero row sums.

    The identity minus the second-moment map equals this map minus a smaller term, so the inverse is
    a good preconditioner.
    """
    values, vectors = np.linalg.eigh(_double_center(np.eye(law.size) - law.mean.toarray()))
    sums = values[:, None] + values
    small = sums <= 1e-14 * values[-1]
    weights = np.where(small, 0.0, 1.0 / np.where(small, 1.0, sums))

    def solve(X: Floats) -> Floats:
        inside = vectors.T @ _double_center(X) @ vectors
        return _double_center(vectors @ (weights * inside) @ vectors.T)

    return solve


def _keeps_sign(X: Floats) -> bool:
    """Return whether X or -X is positive semidefinite, up to the eigenvector's error.

    The eigenvector of the spectral radius is; others are orthogonal to it, so they are not.
    """
    values = np.linalg.eigvalsh(X)
    low, high = float(values[0]), float(values[-1])
    return min(abs(low), abs(high)) <= _SIGN * max(abs(low), abs(high))


def _by_preconditioning(apply: Operator, inverse: Operator, size: int) -> Floats | None:
    """Return the unit eigenvector of a symmetric map's largest eigenvalue, which is close to 1.

    None if it does not converge.
    """
    from scipy.sparse.linalg import LinearOperator, lobpcg

    def column(map_: Operator) -> LinearOperator:
        return LinearOperator((size, size), matvec=lambda v: map_(np.ravel(v)), dtype=np.float64)

    start = inverse(generic(size))[:, None]
    # Convergence is checked below.
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        _, vectors = lobpcg(
            column(lambda v: v - apply(v)), start, M=column(inverse), tol=_RESIDUAL,
            maxiter=100, largest=False,
        )  # fmt: skip
    v: Floats = np.asarray(vectors, np.float64)[:, 0] / np.linalg.norm(vectors)
    image = apply(v)
    return v if np.linalg.norm(image - (v @ image) * v) <= 10.0 * _RESIDUAL else None


def _radius_over_rotations(law: Law) -> float:
    """Return the spectral radius on circulant X, which is that on all X.

    The map preserves positive semidefiniteness, so the radius is attained at such an X. Its mean
    over all rotations attains it too, and is circulant.
    """
    n = law.size
    ranks = np.arange(n)
    place = np.minimum((ranks[:, None] - ranks) % n, (ranks - ranks[:, None]) % n)
    times = np.sqrt(np.bincount(place[0]).astype(np.float64))

    def apply(v: Floats) -> Floats:
        row = law.forward((v / times)[place])[0]
        # Rows of W sum to 1, so a constant part of X stays constant; it is removed here.
        return np.asarray((row - row.mean())[: len(times)] * times)

    return _positive_radius(apply, len(times), law.is_symmetric)


def _positive_radius(apply: Operator, size: int, symmetric: bool, small: int = _SMALL) -> float:
    """Return the spectral radius of a map that preserves a cone, which is then an eigenvalue."""
    if symmetric and size > small:
        eigenvalue = lanczos(apply, size, restarts=_spectrum.LONG // 10)
        if eigenvalue is not None:
            return max(0.0, eigenvalue)
    return _spectrum.radius(apply, size, small=small).check("the mean-square rate").rate


def _double_center(X: Floats) -> Floats:
    """Return Q X Q."""
    rows = X - X.mean(axis=0)
    means = rows.mean(axis=1, keepdims=True)
    centered: Floats = rows - means
    return centered


def _largest(M: Floats) -> float:
    if len(M) <= _spectrum.DENSE:
        return max(0.0, float(np.linalg.eigvalsh(M)[-1]))
    eigenvalue = lanczos(lambda v: np.asarray(M @ v), len(M), restarts=_spectrum.LONG)
    return max(0.0, float(np.linalg.eigvalsh(M)[-1]) if eigenvalue is None else eigenvalue)


def _get_law(who: str, schedule: Schedule) -> Law | SampledLaw:
    try:
        law = find_law(schedule)
    except TopologyError as error:
        raise TopologyError(f"{who}: {error}") from None
    if law is None:
        sampled = SampledLaw(who, schedule)
        for graph in sampled.sample.graphs:
            if not graph.is_row_stochastic:
                _check_rows(who, schedule, row_sums(graph.W))
        return sampled
    _check_rows(who, schedule, row_sums(law.mean))
    return law


def _check_rows(who: str, schedule: Schedule, sums: Floats) -> None:
    if np.abs(sums - 1.0).max() > TOLERANCE:
        raise TopologyError(
            f"{who} needs rows of W that sum to 1, and those of {schedule.name} do not, so "
            "constant vectors are not preserved; use weights='metropolis_hastings' or 'sinkhorn'"
        )
