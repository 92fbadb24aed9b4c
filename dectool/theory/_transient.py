"""Mean squared error after k stochastic steps, and transient time relative to all-reduce SGD.

On the non-conserved subspace, the covariance after k steps needs only a power of M and no sum over
k. A horizon of 2^30 steps therefore costs thirty products of small matrices, and rounding error in
the unit eigenvalues is not amplified.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import numpy as np

from dectool._solve.arguments._start import starting_points
from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_count, check_float
from dectool._utils._origin import is_builtin
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm, AllReduceGD
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems import Problem
from dectool.theory._arguments import check_algorithm, check_problem, replace_fields
from dectool.theory._fixed_point import solve_fixed_point
from dectool.theory._linearize import as_quadratic
from dectool.theory._noise import (
    DivergesError,
    NoisyMap,
    build_noisy_map,
    check_noise,
    resolve_noise,
)
from dectool.theory._period_map import WARM
from dectool.theory._search import find_edge
from dectool.theory.random_graphs._analysis import (
    Analysis,
    RandomGraphs,
    check_kronecker,
)
from dectool.theory.random_graphs._distribution import predict_on
from dectool.topology import Schedule, Topology, as_schedule
from dectool.topology._estimate import EstimatedCount
from dectool.topology.schedules._sample import Sample


@holds_caches
def mean_square_error(
    algorithm: Algorithm,
    problem: Problem,
    topology: Topology | Schedule,
    steps: int,
    *,
    noise: Any = None,
    x0: Any = None,
) -> float:
    r"""Return the expected squared distance from the optimum after k noisy steps.

    .. math:: \frac1n \sum_i \mathrm{E} \|x_i^k - x^*\|^2, \qquad
       s_k - s_\infty = M^k (s_0 - s_\infty), \qquad
       \Sigma_k = \Sigma_\infty - M^k \Sigma_\infty {M^k}^\top

    computed from the mean and covariance of :math:`s^+ = M s + c + \sum_j G_j \xi_j`; see
    :func:`dectool.theory.steady_state`. The map is extracted after a warm-up, which is treated as
    noise-free. The warm-up lasts two periods, or until weights or counts (as in push-sum) converge.

    On random graphs, the expectation is over the graphs too, and the problem must be quadratic. The
    second moment of the state is followed through exactly k steps, with noise from ``init`` on, and
    even if it diverges. For sampled graphs, the result has a ``standard_error``; see
    :func:`dectool.theory.rate`.

    Args:
        algorithm: An algorithm that uses gradients, with constant hyperparameters.
        problem: n local functions of d variables; if not quadratic, approximated with
            :func:`dectool.theory.linearize`.
        topology: A topology, a periodic schedule (``steps`` is rounded down to whole periods), or a
            schedule of independent random graphs.
        steps: k, at least 0.
        noise: Standard deviation of each coordinate of a gradient: a scalar, or an array that
            broadcasts to (n, d). Default: that of ``problem.with_noise``, or 1 for other problems.
        x0: Starting points, as for :func:`dectool.solve`; default: the problem's own.

    Raises:
        ArgumentError: :func:`dectool.theory.steady_state` fails, ``steps`` is negative, weights
            or counts need at least ``steps`` steps to converge, or the error still depends on steps
            in which a projection or a clip acts otherwise than at the limit.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> round(mean_square_error(algorithms.ATC(lr=0.5), q, topology.complete(2), 100), 9)
        0.166666667
    """
    k = check_count("steps", steps, 0)

    def on_period(schedule: Schedule) -> float:
        spread = build_noisy_map(algorithm, problem, schedule, noise, x0)
        return _error_after(spread, algorithm, problem, k)

    def on_random(graphs: RandomGraphs) -> float:
        return graphs.analyze(algorithm, check_noise(problem, noise), x0).estimate_error(k)

    return predict_on("mean_square_error", algorithm, problem, topology, on_period, on_random)


@holds_caches
def transient_time(
    algorithm: Algorithm,
    problem: Problem,
    topology: Topology | Schedule,
    *,
    noise: Any = None,
    lr: Callable[[int], float] | None = None,
    factor: float = 2.0,
    x0: Any = None,
    most: int = 2**30,
) -> float:
    r"""Return the number of steps after which an algorithm matches all-reduce SGD up to a factor.

    This is the horizon T beyond which the :func:`mean_square_error` after T steps with step size
    :math:`\alpha(T)` is at most ``factor`` times that of SGD on the averaged gradient
    (:class:`dectool.algorithms.AllReduceGD`) with the same steps: the onset of linear speedup.

    .. math:: \mathrm{E} \|x_i^T - x^*\|^2 \le 2\, \mathrm{E} \|x_\mathrm{mean}^T - x^*\|^2, \qquad
       \alpha(T) = \min(\tfrac12, \sqrt{n / T}) / L_{\max}

    The horizon is halved, starting from ``most``, until the condition fails; the last interval is
    then bisected.

    On random graphs, a state of N numbers needs powers of a Kronecker matrix with N⁴ entries, which
    is practical up to about N = 50. For sampled graphs, a finite result has a ``standard_error``.

    Args:
        algorithm: An algorithm with a hyperparameter ``lr``, whose value is ignored.
        problem: n local functions of d variables; if not quadratic, approximated with
            :func:`dectool.theory.linearize`.
        topology: A topology, a periodic schedule, or a schedule of independent random graphs.
        noise: Standard deviation of each coordinate of a gradient: a scalar, or an array that
            broadcasts to (n, d). Default: that of ``problem.with_noise``, or 1 for other problems.
        lr: :math:`\alpha` as a function of the horizon T; default: as above.
        factor: Maximum ratio of the two errors, greater than 1.
        x0: Starting points, as for :func:`dectool.solve`; default: the problem's own.
        most: Largest horizon to try.

    Returns:
        The number of steps, or infinity if the condition fails at the largest horizon.

    Raises:
        ArgumentError: The algorithm has no ``lr``, ``factor`` or ``most`` is out of range, or
            :func:`mean_square_error` fails. Divergence at a horizon only fails the condition.
        ArgumentTypeError: ``lr`` is not callable.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0]] * 8, b=[[0.0]] * 8)
        >>> [transient_time(algorithms.ATC(lr=0.1), q, graph(8), most=2**20)
        ...  for graph in (topology.complete, topology.exponential, topology.ring)]
        [1, 1, 161]

    References:
        K. Yuan, S. A. Alghunaim & X. Huang, Removing data heterogeneity influence enhances network
        topology dependence of decentralized SGD, JMLR 24, 2023, arXiv:2105.08023.
    """
    check_algorithm(algorithm)
    check_problem(problem)
    if not any(field.name == "lr" for field in dataclasses.fields(algorithm)):
        raise ArgumentError(f"{algorithm.name} has no step size lr to set from the horizon")
    factor = check_float(
        "factor", factor, above=1, finite=False, hint="no method outperforms gradient all-reduce"
    )
    most = check_count("most", most, 1)
    target = as_quadratic(problem)
    noise = resolve_noise(problem, noise)
    start = starting_points(problem, None) if x0 is None else x0
    step = _default_lr(target) if lr is None else lr
    if not callable(step):
        raise ArgumentTypeError(
            f"lr is {step!r}; expected a function of the horizon, such as lambda T: T ** -0.5"
        )
    # A user's step may depend on the number of samples, which the quadratic does not have.
    probed = target if is_builtin(type(algorithm)) else problem

    def fails(graphs: Schedule, horizon: int) -> bool:
        alpha = float(step(horizon))
        found = []
        for one in (replace_fields(algorithm, lr=alpha), AllReduceGD(lr=alpha)):
            try:
                spread = build_noisy_map(one, probed, graphs, noise, start)
                if not spread.found.is_global and probed is not problem:
                    spread = build_noisy_map(one, problem, graphs, noise, start)
            except DivergesError:
                return True
            found.append(_error_after(spread, one, target, horizon))
        return not found[0] <= factor * found[1]

    def on_period(schedule: Schedule) -> float:
        as_schedule(topology).at(0)  # an imperfect network raises: it has no centralized baseline
        return _find_horizon(partial(fails, schedule), most)

    def on_random(graphs: RandomGraphs) -> float:
        scale = check_noise(problem, noise)
        return _search_random_graphs(algorithm, graphs, scale, start, step, factor, most)

    return predict_on("transient_time", algorithm, problem, topology, on_period, on_random)


def _search_random_graphs(
    algorithm: Algorithm,
    graphs: RandomGraphs,
    noise: Floats,
    x0: Any,
    lr: Callable[[int], float],
    factor: float,
    most: int,
) -> float:
    """Return the transient time on random graphs, for the standard deviations ``noise``, (n d,)."""
    check_kronecker(noise.size)
    sample = graphs.sample
    p = sample.probabilities
    # All-reduce ignores the graph, but must count the noise of the first steps in the same way.
    central = RandomGraphs(graphs.problem, graphs.schedule, Sample(sample.graphs[:1], np.ones(1)))

    @lru_cache(maxsize=1)
    def analyze(horizon: int) -> tuple[Analysis, float]:
        alpha = float(lr(horizon))
        baseline = central.analyze(AllReduceGD(lr=alpha), noise, x0)
        analysis = graphs.analyze(replace_fields(algorithm, lr=alpha), noise, x0)
        if horizon == most:
            analysis.check_explicit(2 * most.bit_length())
        if not max(analysis.compute_rate(p), baseline.compute_rate(np.ones(1))) < 1.0:
            raise DivergesError(f"{algorithm.name} or all-reduce SGD diverges with lr={alpha}")
        return analysis, baseline.compute_error(np.ones(1), horizon, explicit=True)

    def fails(horizon: int) -> bool:
        try:
            analysis, baseline = analyze(horizon)
        except DivergesError:
            return True
        return not analysis.compute_error(p, horizon, explicit=True) <= factor * baseline

    found = _find_horizon(fails, most)
    if found == math.inf:
        return found
    horizon = int(found)
    if sample.is_exact:
        return found if graphs.variance is None else EstimatedCount(horizon, 0.0)

    def compute_ratio(horizon: int, p: Floats) -> float:
        analysis, baseline = analyze(horizon)
        return analysis.compute_error(p, horizon, explicit=True) / max(baseline, 1e-300)

    # An error of the ratio moves the crossing by that error over the slope of the ratio.
    ratio = sample.estimate(partial(compute_ratio, horizon))
    further = horizon // 16 + 1
    slope = abs(compute_ratio(horizon + further, p) - ratio) / further
    return EstimatedCount(horizon, ratio.standard_error / slope if slope else 0.0)


def _find_horizon(fails: Callable[[int], bool], most: int) -> float:
    """Return the horizon from which a condition holds up to ``most``."""
    if fails(most):
        return math.inf
    halves = (most >> k for k in range(1, most.bit_length()))
    return find_edge(lambda horizon: not fails(int(horizon)), most, halves, 0) or 1


def _default_lr(problem: Problem) -> Callable[[int], float]:
    return lambda horizon: min(0.5, math.sqrt(problem.size / horizon)) / problem.L_max


def _error_after(spread: NoisyMap, algorithm: Algorithm, problem: Problem, steps: int) -> float:
    """Return a rank's expected squared distance from the optimum after some steps."""
    found, iteration = spread.found, spread.iteration
    done = len(found.first) - 1
    optimum = problem.optimum.reshape(-1)
    if 0 < steps <= done and done > WARM * iteration.period:
        raise ArgumentError(
            f"{algorithm.name} has weights that settle in the first {done} steps, whose noise is "
            f"not known, and steps={steps} does not exceed them; use more steps, or sample runs"
        )
    if steps < done:
        return float(np.sum((found.first[steps] - optimum) ** 2)) / problem.size
    # The start is forgotten once the Jacobian has shrunk any distance to rounding error.
    late = 0 if found.rest is None else found.rest.linear_from
    if late > done and (steps <= late or iteration._spectrum.rate ** (steps - late) > 1e-12):
        raise ArgumentError(
            f"{algorithm.name} is not affine in its state, and follows its linearization only "
            f"from step {late}, so the error at steps={steps} is not predicted; pass an x0 closer "
            "to the limit, use many more steps, or sample runs"
        )
    limit = solve_fixed_point(algorithm, problem, found, iteration)
    power: Floats = np.linalg.matrix_power(spread.core, (steps - done) // iteration.period)
    moved = power @ (spread.basis.T @ (found.warm - iteration.pack(limit.state) / found.units))
    mean = limit.x.reshape(problem.size, -1) + (spread.to_x @ moved).reshape(problem.size, -1)
    covariance = spread.covariance - power @ spread.covariance @ power.T
    noisy = float(np.sum((spread.to_x @ covariance) * spread.to_x))
    return (float(np.sum((mean - optimum) ** 2)) + noisy) / problem.size
