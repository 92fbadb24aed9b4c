"""Largest stable step size of an algorithm on a quadratic problem."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import numpy as np
import scipy  # it loads its slow submodules at their first use

from dectool._user_code._caches import holds_caches
from dectool._utils._origin import is_builtin
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem, Quadratic
from dectool.theory._arguments import check_algorithm
from dectool.theory._iteration import iteration
from dectool.theory._linearize import as_quadratic
from dectool.theory._probe import probe_algorithm
from dectool.theory._rest import NoRateError
from dectool.theory._search import find_edge, scale_by
from dectool.theory._split import common_eigenvectors, warn_if_slow
from dectool.theory.random_graphs._analysis import RandomGraphs
from dectool.theory.random_graphs._distribution import predict_on
from dectool.topology import Schedule, Topology
from dectool.topology._estimate import Estimate

_FIRST = 1e-3
_SMALLEST = 1e-9
_GROWTH = 1.25
_LARGEST = 1e6
_FIELDS, _TRIES = 3, 65
"""Typical numbers of state arrays and of step sizes tried, for the run time estimate."""


@holds_caches
def largest_stable_lr(
    algorithm: Algorithm, quadratic: Problem, topology: Topology | Schedule
) -> float:
    r"""Return the step size at which the iterates stop converging.

    .. math:: \alpha_{\max} = \sup \{\alpha : \rho(M(a)) < 1 \text{ for all } a < \alpha\}

    with the eigenvalues of :func:`dectool.theory.rate`. The step size starts at 1e-3 / L_max, or
    as far below as is needed down to 1e-9 / L_max, and grows by 25% until it is unstable; the last
    interval is then bisected to a relative width of 1e-10. Convergence theorems give lower bounds
    on this value. :func:`dectool.theory.tune` searches any other field in the same way.

    On random graphs, stability is that of the mean square, and the step size doubles in the search.
    For sampled graphs, the result has a ``standard_error``; see :func:`dectool.theory.rate`.

    Args:
        algorithm: An algorithm with a hyperparameter ``lr``, whose value is ignored.
        quadratic: n local functions of d variables; if not quadratic, approximated with
            :func:`dectool.theory.linearize`.
        topology: A topology, a periodic schedule, or a schedule of independent random graphs.

    Returns:
        The step size, or infinity if 1e6 / L_max is still stable.

    Raises:
        ArgumentError: The algorithm has no ``lr``, small steps are not stable, or
            :func:`dectool.theory.iteration` does not support the algorithm.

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
    return predict_on(
        "largest_stable_lr",
        algorithm,
        quadratic,
        topology,
        partial(_search_period, algorithm, quadratic),
        partial(_search_random_graphs, algorithm),
    )


def _search_period(algorithm: Algorithm, quadratic: Problem, graphs: Schedule) -> float:
    """Return the edge of stability on a periodic schedule."""
    target = as_quadratic(quadratic)
    changed: Any = dataclasses.replace
    unit = 1.0 / target.L_max
    parts: list[Problem] = [*_decouple(target)]
    # A user's step may couple the coordinates, or depend on their number or on that of samples.
    if not is_builtin(type(algorithm)) or not _is_affine(
        changed(algorithm, lr=_FIRST * unit), parts[0], graphs
    ):
        parts = [quadratic]
    # Each trial step size needs the eigenvalues of every decoupled part.
    warn_if_slow(_FIELDS * target.size * parts[0].dim, times=_TRIES * len(parts))

    def stable(lr: float) -> bool:
        for k, part in enumerate(parts):
            if not _converges(changed(algorithm, lr=lr), part, graphs):
                parts.insert(0, parts.pop(k))  # this part is likely to fail again; try it first
                return False
        return True

    small = _find_stable(algorithm, stable, unit)
    edge = find_edge(stable, small, scale_by(_GROWTH, _GROWTH * small, _LARGEST * unit), 1e-10)
    return math.inf if edge is None else edge


def _find_stable(algorithm: Algorithm, stable: Callable[[float], bool], unit: float) -> float:
    """Return a small step size that is stable."""
    small = next(filter(stable, scale_by(0.1, _FIRST * unit, _SMALLEST * unit)), None)
    if small is None:
        raise ArgumentError(
            f"{algorithm.name} does not converge even with lr={_SMALLEST * unit:.3g}, so it has no "
            "largest stable step on this topology; see Algorithm.needs"
        )
    return small


def _search_random_graphs(algorithm: Algorithm, graphs: RandomGraphs) -> float:
    """Return the edge of mean-square stability, with few evaluations of the costly rate."""
    changed: Any = dataclasses.replace
    unit = 1.0 / graphs.model.L_max
    sample = graphs.sample

    @cache
    def excess(lr: float) -> float:
        return graphs.analyze(changed(algorithm, lr=lr)).compute_rate(sample.probabilities) - 1.0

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
    beyond: Any = graphs.analyze(changed(algorithm, lr=1.02 * edge)).estimate_rate()
    return Estimate(edge, 0.02 * edge * beyond.standard_error / abs(beyond - 1.0))


def _converges(algorithm: Algorithm, problem: Problem, topology: Topology | Schedule) -> bool:
    try:
        return iteration(algorithm, problem, topology).rate < 1.0
    except NoRateError:
        return False


def _is_affine(algorithm: Algorithm, problem: Problem, topology: Topology | Schedule) -> bool:
    try:
        return probe_algorithm(algorithm, problem, topology)[0].is_global
    except NoRateError:
        return False


def _decouple(quadratic: Quadratic) -> list[Quadratic]:
    """Split a problem into decoupled parts, of one variable each if the Hessians commute."""
    common = common_eigenvectors(quadratic)
    if common is None or quadratic.dim == 1:
        return [quadratic]
    b = np.zeros((quadratic.size, 1))  # eigenvalues do not depend on it
    return [Quadratic(h=h[:, None], b=b) for h in np.unique(common[1].T, axis=0)[::-1]]
