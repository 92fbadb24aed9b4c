"""Covariance of the iterates under gradient noise."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, final

import numpy as np
import scipy.linalg

from dectool._runtime._run import run
from dectool._user_code._caches import holds_caches
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._affine_map import ProbedMap, probe_algorithm
from dectool.theory._arguments import as_floats
from dectool.theory._diagonal_blocks import warn_if_slow
from dectool.theory._iteration import Iteration
from dectool.theory._linearize import noise_of
from dectool.theory._period_map import PeriodMap
from dectool.theory.random_graphs._analysis import RandomGraphs
from dectool.theory.random_graphs._distribution import predict_on
from dectool.topology import Schedule, Topology
from dectool.topology._estimate import EstimatedArray
from dectool.topology.spectra._conserved import nonconserved_basis

_SAMPLES = 64
_NONLINEAR = 0.05
"""Largest effect of a step's nonlinearity on the spread of its states, at twice the noise."""


class DivergesError(ArgumentError):
    """The iterates do not converge, so their covariance grows without bound."""


@final
@dataclass(frozen=True, eq=False)
class SteadyState:
    r"""The steady-state covariance of the iterates.

    Attributes:
        covariance: Covariance of the stacked iterates, in rank order; shape (n d, n d).
        variance: Mean over ranks of :math:`\mathrm{E} \|x_i - \mathrm{E} x_i\|^2`: trace / n.
        mean_variance: :math:`\mathrm{E} \|\bar x - \mathrm{E} \bar x\|^2` of the mean over ranks.
    """

    covariance: Floats
    variance: float
    mean_variance: float


@holds_caches
def steady_state(
    algorithm: Algorithm,
    problem: Problem,
    topology: Topology | Schedule,
    noise: Any = None,
) -> SteadyState:
    r"""Return the steady-state covariance of the iterates under additive gradient noise.

    .. math:: \Sigma = M \Sigma M^\top + \sum_j G_j N G_j^\top

    This is the discrete Lyapunov equation of :math:`s^+ = M s + c + \sum_j G_j \xi_j`, where
    :math:`\xi_j` is the independent, zero-mean noise of covariance N in the j-th gradient of a
    period. M and G are extracted from the algorithm's code. Gradients that are stored for the next
    step, as in gradient tracking, keep their noise. As with
    :meth:`dectool.problems.Problem.with_noise`, evaluations on the same ``grad.sample()`` share
    their noise, and ``grad.full`` has none.

    A step that is not affine is linearized at the limit of its run without noise. The noise must
    then be too small to reach a kink, such as the edge of a clip, or to feel the curvature.

    On random graphs, the right side is averaged over the graphs, and the covariance includes the
    spread that they cause without any noise. The problem must be quadratic. For sampled graphs,
    each attribute of the result has a ``standard_error``; see :func:`dectool.theory.rate`.

    Args:
        algorithm: An algorithm that uses gradients, with constant hyperparameters.
        problem: n local functions of d variables; if not quadratic, approximated with
            :func:`dectool.theory.linearize`.
        topology: A topology, a periodic schedule, or a schedule of independent random graphs. The
            result is for the start of a period.
        noise: Standard deviation of each coordinate of a gradient: a scalar, or an array that
            broadcasts to (n, d). Default: that of ``problem.with_noise``, or 1 for other problems.

    Raises:
        ArgumentError: The rate is 1 or more, noise accumulates in a conserved quantity, ``noise``
            is negative or too large for the linearization of the step, or
            :func:`dectool.theory.iteration` does not support the algorithm.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> found = steady_state(algorithms.ATC(lr=0.5), q, topology.complete(2))
        >>> round(found.mean_variance, 9)  # lr / (n h (2 - lr h))
        0.166666667
        >>> noisy = q.with_noise(3.0)
        >>> round(steady_state(algorithms.ATC(lr=0.5), noisy, topology.complete(2)).variance, 9)
        1.5

    References:
        A. H. Sayed, Adaptation, learning, and optimization over networks, Foundations and Trends
        in Machine Learning 7(4-5), 2014, chapter 11.
    """
    return predict_on(
        "steady_state",
        algorithm,
        problem,
        topology,
        lambda schedule: build_noisy_map(algorithm, problem, schedule, noise).steady_state(),
        lambda graphs: _solve_on_random_graphs(algorithm, graphs, noise),
    )


def _solve_on_random_graphs(algorithm: Algorithm, graphs: RandomGraphs, noise: Any) -> SteadyState:
    problem = graphs.problem
    sample = graphs.sample
    analysis = graphs.analyze(algorithm, check_noise(problem, noise))
    _check_converges(algorithm, analysis.compute_rate(sample.probabilities))
    if not analysis.is_damped():
        raise ArgumentError(
            f"{algorithm.name} accumulates noise or the effect of its graphs in an undamped mode "
            f"on {graphs.schedule.name}, so it has no unique steady state; use mean_square_error"
        )
    if sample.is_exact and graphs.variance is None:
        return _summarize(analysis.compute_covariance(sample.probabilities), problem.size)

    def measure(p: Floats) -> Floats:
        state = _summarize(analysis.compute_covariance(p), problem.size)
        return np.append(state.covariance, [state.variance, state.mean_variance])

    values = analysis.estimate(measure)
    shape = (problem.size * problem.dim, -1)
    errors = values.standard_error[:-2].reshape(shape)
    return SteadyState(EstimatedArray(values[:-2].reshape(shape), errors), values[-2], values[-1])


@final
@dataclass(frozen=True, eq=False)
class NoisyMap:
    """The noisy map of an algorithm, restricted to the non-conserved subspace.

    Attributes:
        found: The map extracted from the algorithm's code.
        iteration: The same map without noise.
        basis: Orthonormal basis B of the subspace, shape (N, m).
        core: BᵀMB, shape (m, m); a contraction.
        to_x: Matrix from subspace coordinates to the stacked iterates, shape (n d, m).
        covariance: Steady-state covariance in subspace coordinates, shape (m, m).
        size: Number of ranks.
    """

    found: ProbedMap
    iteration: Iteration
    basis: Floats
    core: Floats
    to_x: Floats
    covariance: Floats
    size: int

    def steady_state(self) -> SteadyState:
        """Return the steady-state covariance of the iterates."""
        return _summarize(self.to_x @ self.covariance @ self.to_x.T, self.size)


def _summarize(block: Floats, size: int) -> SteadyState:
    """Return the steady state of a covariance of the stacked iterates of ``size`` ranks."""
    covariance = (block + block.T) / 2
    dim = len(covariance) // size
    mean = np.kron(np.ones((1, size)) / size, np.eye(dim))
    return SteadyState(
        covariance=covariance,
        variance=float(np.trace(covariance)) / size,
        mean_variance=float(np.trace(mean @ covariance @ mean.T)),
    )


def _check_converges(algorithm: Algorithm, rate: float) -> None:
    if rate >= 1.0:
        raise DivergesError(
            f"{algorithm.name} does not converge here (rate {rate:.6g}), so the "
            "variance grows without bound; lower lr: see largest_stable_lr"
        )


def check_noise(problem: Problem, noise: Any) -> Floats:
    """Return the standard deviations, (n d,), that the argument ``noise`` stands for."""
    deviation = as_floats("noise", resolve_noise(problem, noise))
    if not np.isfinite(deviation).all() or (deviation < 0.0).any():
        raise ArgumentError("noise is a standard deviation, so it must be finite and at least 0")
    try:
        return np.broadcast_to(deviation, (problem.size, problem.dim)).ravel()
    except ValueError:
        raise ArgumentError(
            f"noise has shape {deviation.shape}, which does not broadcast to "
            f"{(problem.size, problem.dim)}"
        ) from None


def resolve_noise(problem: Problem, noise: Any) -> Any:
    """Return the argument ``noise``, or its default for this problem."""
    found = noise_of(problem) if noise is None else noise
    return 1.0 if found is None else found


def build_noisy_map(
    algorithm: Algorithm,
    problem: Problem,
    topology: Topology | Schedule,
    noise: Any,
    x0: Any = None,
) -> NoisyMap:
    """Return the noisy map of an algorithm; see :func:`steady_state` for arguments and errors."""
    found, period = probe_algorithm(algorithm, problem, topology, x0, noise=True)
    size = problem.size * problem.dim
    scale = check_noise(problem, noise)
    iteration = Iteration.of(found, period)
    if not iteration._converges():
        _check_converges(algorithm, iteration.rate)
    warn_if_slow(len(found.entries), times=4)
    basis = nonconserved_basis(found.entries, iteration._tolerance)
    inputs = np.concatenate(
        [np.zeros((len(found.entries), 0)), *(G * scale for G in found.noise)], 1
    )
    within = basis.T @ inputs
    leak = np.abs(inputs - basis @ within).max(initial=0.0)
    if leak > 100.0 * iteration._tolerance * np.abs(inputs).max(initial=scale.max()):
        raise ArgumentError(
            f"{algorithm.name} accumulates noise in an undamped mode, so its variance grows "
            "without bound"
        )
    core = basis.T @ found.entries @ basis
    # x is linear in s, so unpacking the basis vectors gives their x components.
    rows = [iteration.unpack(column)["x"].ravel() for column in basis.T]
    X = np.reshape(rows, (basis.shape[1], size)).T
    noisy = NoisyMap(
        found=found,
        iteration=iteration,
        basis=basis,
        core=core,
        to_x=X,
        covariance=scipy.linalg.solve_discrete_lyapunov(core, within @ within.T),
        size=problem.size,
    )
    if found.rest is not None:
        _check_linear(algorithm, problem, noisy, found.rest.state, scale)
    return noisy


def _check_linear(
    algorithm: Algorithm, problem: Problem, noisy: NoisyMap, limit: Floats, scale: Floats
) -> None:
    """Raise ArgumentError unless the linearization holds on samples of the steady state.

    The samples have twice the standard deviations, ``scale`` of shape (n d,), to cover the tails.
    """
    probed, rng = noisy.found, np.random.default_rng(0)
    variances, axes = np.linalg.eigh(noisy.covariance)
    root = 2.0 * noisy.basis @ (axes * np.sqrt(np.maximum(variances, 0.0)))
    offsets = rng.normal(size=(_SAMPLES, len(variances))) @ root.T
    errors = []

    def program(comm: Communicator) -> None:
        period = PeriodMap(comm, algorithm, problem, problem, probed.schedule)
        period.warm_up(probed.start, (len(probed.first) - 1) // period.period)
        period.shared = dict(probed.shared or {})
        for offset in offsets:
            draws = 2.0 * scale * rng.normal(size=(len(probed.noise), len(scale)))
            pushed = sum(G @ draw for G, draw in zip(probed.noise, draws, strict=True))
            noise = dict(enumerate(draws.reshape(-1, *probed.start.shape)))
            after = period.apply_noisy(limit + offset, noise)
            errors.append(after - limit - probed.matrix @ offset - pushed)

    with np.errstate(all="ignore"):
        run(program, problem.size, backend="stacked", topology=probed.schedule)
    # An error in each period adds up like a constant input. Only its effect on x counts, because
    # other arrays, such as gradients, can have a much larger spread.
    inputs = noisy.basis.T @ np.transpose(errors)
    effect = noisy.to_x @ np.linalg.solve(np.eye(len(noisy.core)) - noisy.core, inputs)
    spread = np.linalg.norm([noisy.iteration.unpack(offset)["x"] for offset in offsets])
    rounding = 1e-10 * float(np.linalg.norm(limit))
    lost = np.linalg.norm(np.transpose(errors) - noisy.basis @ inputs)
    is_kept = lost <= _NONLINEAR * np.linalg.norm(offsets) + rounding
    if not (is_kept and np.linalg.norm(effect) <= _NONLINEAR * spread + rounding):
        raise ArgumentError(
            f"{algorithm.name} is not affine in its state, and noise={scale.max():.3g} takes it "
            "beyond the range of its linearization at the limit; use less noise, or measure it "
            "with dectool.solve"
        )
