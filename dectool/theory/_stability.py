"""Largest stable step size of an algorithm on a quadratic problem."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NoReturn

import numpy as np
import scipy  # it loads its slow submodules at their first use

from dectool._user_code._caches import holds_caches
from dectool._utils._origin import is_builtin
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem, Quadratic
from dectool.problems.objectives._no_problem import NoProblem
from dectool.theory._affine_map import probe_algorithm
from dectool.theory._arguments import check_algorithm, replace_fields
from dectool.theory._diagonal_blocks import EIGENVALUE_SECONDS, LONG, common_eigenvectors
from dectool.theory._equilibrium import NoRateError
from dectool.theory._iteration import ComputeSpectrum, Iteration, search_rates
from dectool.theory._linearize import as_quadratic
from dectool.theory._operator import Operator, matrix_fits
from dectool.theory._search import find_edge, scale_by
from dectool.theory._setting import resolve_setting
from dectool.theory.random_graphs._analysis import RandomGraphs
from dectool.theory.random_graphs._distribution import predict_on
from dectool.topology import Schedule, Topology
from dectool.topology._estimate import Estimate
from dectool.topology.schedules._links import find_links

_FIRST = 1e-3
_SMALLEST = 1e-9
_GROWTH = 1.25
_LARGEST = 1e6
_FIELDS, _TRIES = 3, 65
"""Typical numbers of state arrays and of step sizes tried, for the run time estimate."""
_SCAN = 1e-3
"""Error of a rate that is accepted while the step size doubles."""
_WIDTH = 1e-6
"""Relative accuracy of the step size for a large state."""


@holds_caches
def largest_stable_lr(
    algorithm: Algorithm, quadratic: Problem | None, topology: Topology | Schedule, x0: Any = None
) -> float:
    r"""Return the step size at which the iterates stop converging.

    .. math:: \alpha_{\max} = \sup \{\alpha : \rho(M(a)) < 1 \text{ for all } a < \alpha\}

    with the eigenvalues of :func:`dectool.theory.rate`. The step size starts at 1e-3 / L_max, or
    as far below as is needed down to 1e-9 / L_max, and grows by 25% until it is unstable; the last
    interval is then bisected to a relative width of 1e-10. Convergence theorems give lower bounds
    on this value. :func:`dectool.theory.tune` searches any other field in the same way.

    Without a problem or a minimum, L_max counts as 1. For a nonlinear step there, and for any large
    state, the step size doubles, and the relative width is 1e-6.

    On random graphs, stability is that of the mean square, and the step size doubles in the search.
    For sampled graphs, the result has a ``standard_error``; see :func:`dectool.theory.rate`.

    Args:
        algorithm: An algorithm with a hyperparameter ``lr``, whose value is ignored.
        quadratic: n local functions of d variables; if not quadratic, approximated with
            :func:`dectool.theory.linearize`. ``None`` if the algorithm has its own data.
        topology: A topology, a periodic schedule, or a schedule of independent random graphs.
        x0: Starting points, as for :func:`dectool.solve`; required without a problem.

    Returns:
        The step size, or infinity if 1e6 / L_max is still stable.

    Raises:
        ArgumentError: The algorithm has no ``lr``, small steps are not stable, or
            :func:`dectool.theory.iteration` does not support the algorithm.
        TopologyError: The edge depends on an uncertain rate; the message has the estimate.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> round(largest_stable_lr(algorithms.ATC(lr=0.1), q, topology.ring(2)), 6)  # 2 / h
        2.0

    References:
        W. Shi, Q. Ling, G. Wu & W. Yin, EXTRA, SIAM J. Optim. 25(2), 2015, Theorem 3.3, for one
        such bound: 2 λ_min((I + W)/2) / L.
    """
    check_algorithm(algorithm)
    if not any(field.name == "lr" for field in dataclasses.fields(algorithm)):
        raise ArgumentError(
            f"{algorithm.name} has no step size lr, so there is no largest stable one"
        )
    problem, x0, _ = resolve_setting(algorithm, quadratic, topology, x0)

    def search(compute: ComputeSpectrum) -> float:
        return predict_on(
            "largest_stable_lr",
            algorithm,
            problem,
            topology,
            partial(_search_period, compute, algorithm, problem, x0),
            partial(_search_random_graphs, algorithm),
        )

    return search_rates(search, "the largest stable step size is about {:.6g}")


def _search_period(
    compute: ComputeSpectrum, algorithm: Algorithm, problem: Problem, x0: Any, graphs: Schedule
) -> float:
    """Return the edge of stability on a periodic schedule."""
    target = _find_model(problem)
    unit = 1.0 if target is None else 1.0 / target.L_max
    slow = replace_fields(algorithm, lr=_FIRST * unit)
    parts = [problem]
    # A user's step may couple the coordinates, or depend on their number or on that of samples.
    if target is not None and is_builtin(type(algorithm)):
        decoupled = _decouple(target)
        if _is_affine(slow, decoupled[0], graphs):
            parts = [*decoupled]
            x0 = None  # it has the shape of the whole problem, and no effect on an affine step
    # Near the edge, each trial of a nonlinear step is a long run.
    if target is None and not _is_affine(replace_fields(algorithm, lr=unit), problem, graphs, x0):
        return _search_large(compute, algorithm, problem, x0, graphs, unit)
    # Each trial step size needs the eigenvalues of every decoupled part.
    links = find_links(graphs)
    rows = problem.size + (0 if links is None else int(links.places))
    if not _is_quick(rows * parts[0].dim, len(parts)) and not (
        len(parts) == 1 and _has_small_blocks(slow, parts[0], x0, graphs)
    ):
        return _search_large(compute, algorithm, problem, x0, graphs, unit)

    def stable(lr: float) -> bool:
        for k, part in enumerate(parts):
            if not _converges(compute, replace_fields(algorithm, lr=lr), part, graphs, x0):
                parts.insert(0, parts.pop(k))  # this part is likely to fail again; try it first
                return False
        return True

    small = _find_stable(algorithm, stable, unit)
    edge = find_edge(stable, small, scale_by(_GROWTH, _GROWTH * small, _LARGEST * unit), 1e-10)
    return math.inf if edge is None else edge


def _find_model(problem: Problem) -> Quadratic | None:
    """Return the quadratic model of a smooth problem, or ``None`` if it has no minimum."""
    try:
        return None if isinstance(problem, NoProblem) else as_quadratic(problem)
    except ArgumentError:
        if problem.regularizer is not None:
            raise
        return None  # a trial raises the error again if the step needs the model


def _is_quick(unknowns: int, parts: int) -> bool:
    """Return whether dense matrices for all trial step sizes take at most about a minute."""
    return EIGENVALUE_SECONDS * _TRIES * parts * (_FIELDS * unknowns) ** 3 <= LONG


def _has_small_blocks(algorithm: Algorithm, problem: Problem, x0: Any, graphs: Schedule) -> bool:
    """Return whether the step has few arrays, or blocks that make the dense search quick too."""
    try:
        found, _ = probe_algorithm(
            algorithm, problem, graphs, x0, seconds=LONG / _TRIES, tests_run=False
        )
    except NoRateError:
        return False
    return not isinstance(found.matrix, Operator)


def _search_large(
    compute: ComputeSpectrum,
    algorithm: Algorithm,
    problem: Problem,
    x0: Any,
    graphs: Schedule,
    unit: float,
) -> float:
    """Return the edge of stability with few rates, most of which need few digits.

    The rate of a small step is close to 1, and costly to tell from it. So the scan looks only for
    clear growth, and stability is established near the edge.
    """

    @cache
    def excess(lr: float, margin: float) -> float:
        """Return the rate minus 1, to 1% or to a margin."""
        try:
            trial = replace_fields(algorithm, lr=lr)
            found, period = probe_algorithm(
                trial, problem, graphs, x0, seconds=LONG / 20, tests_run=not margin
            )
        except NoRateError:
            return 1.0
        if margin and isinstance(found.matrix, Operator):
            estimate = found.matrix.estimate_rate(margin)
            if estimate.is_certain:
                return estimate.value - 1.0
        return compute(Iteration.of(found, period)).rate - 1.0

    lrs = [*scale_by(2.0, _FIRST * unit, _LARGEST * unit)]
    large = next((lr for lr in lrs if excess(lr, _SCAN) > _SCAN), None)
    if large is None and excess(lrs[-1], 0.0) < 0.0:
        return math.inf
    large = large or lrs[-1]
    small = large / 2.0
    while not excess(small, 0.0) < 0.0:
        if small < _SMALLEST * unit:
            _refuse_unstable(algorithm, unit)
        large, small = small, small / (2.0 if small > _FIRST * unit else 10.0)
    # The rate near the edge must be told from that of the slow modes.
    margin = min(1e-7, -0.01 * excess(small, 0.0))
    stable = [small]

    def track(lr: float) -> float:
        value = excess(lr, 0.0 if lr == small else margin) or margin
        if value < 0.0:
            stable.append(lr)
        return value

    scipy.optimize.brentq(track, small, large, xtol=_WIDTH * small)
    return max(stable)


def _find_stable(algorithm: Algorithm, stable: Callable[[float], bool], unit: float) -> float:
    """Return a small step size that is stable."""
    small = next(filter(stable, scale_by(0.1, _FIRST * unit, _SMALLEST * unit)), None)
    if small is None:
        _refuse_unstable(algorithm, unit)
    return small


def _refuse_unstable(algorithm: Algorithm, unit: float) -> NoReturn:
    raise ArgumentError(
        f"{algorithm.name} does not converge even with lr={_SMALLEST * unit:.3g}, so it has no "
        "largest stable step on this topology; see Algorithm.needs"
    )


def _search_random_graphs(algorithm: Algorithm, graphs: RandomGraphs) -> float:
    """Return the edge of mean-square stability, with few evaluations of the costly rate."""
    unit = 1.0 / graphs.model.L_max
    sample = graphs.sample

    @cache
    def excess(lr: float) -> float:
        analysis = graphs.analyze(replace_fields(algorithm, lr=lr))
        return analysis.compute_rate(sample.probabilities) - 1.0

    small = _find_stable(algorithm, lambda lr: excess(lr) < 0.0, unit)
    large = next((lr for lr in scale_by(2.0, small, _LARGEST * unit) if excess(lr) >= 0.0), None)
    if large is None:
        return math.inf
    width = large * (1e-10 if sample.is_exact else 1e-5)
    edge = float(scipy.optimize.brentq(excess, large / 2, large, xtol=width))
    if sample.is_exact:
        return edge if graphs.variance is None else Estimate(edge, 0.0)
    # An error of the rate moves the edge by that error over the slope of the rate. Both are taken
    # beyond the edge, where a slow stable mode does not hide the unstable one.
    beyond: Any = graphs.analyze(replace_fields(algorithm, lr=1.02 * edge)).estimate_rate()
    return Estimate(edge, 0.02 * edge * beyond.standard_error / abs(beyond - 1.0))


def _converges(
    compute: ComputeSpectrum, algorithm: Algorithm, problem: Problem, graphs: Schedule, x0: Any
) -> bool:
    try:
        return compute(Iteration.of(*probe_algorithm(algorithm, problem, graphs, x0))).rate < 1.0
    except NoRateError:
        return False


def _is_affine(algorithm: Algorithm, problem: Problem, graphs: Schedule, x0: Any = None) -> bool:
    try:
        found, _ = probe_algorithm(
            algorithm, problem, graphs, x0, seconds=LONG / _TRIES, tests_run=False
        )
    except NoRateError:
        return False
    return found.is_global


def _decouple(quadratic: Quadratic) -> list[Quadratic]:
    """Split a problem into decoupled parts, of one variable each if the Hessians commute."""
    # The test builds dense Hessians, as large together as a matrix of this size.
    fits = matrix_fits(math.isqrt(quadratic.size) * quadratic.dim)
    common = common_eigenvectors(quadratic) if fits else None
    if common is None or quadratic.dim == 1:
        return [quadratic]
    b = np.zeros((quadratic.size, 1))  # eigenvalues do not depend on it
    return [Quadratic(h=h[:, None], b=b) for h in np.unique(common[1].T, axis=0)[::-1]]
