"""Limit of an algorithm's iterates, and its distance from the optimum."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast, final

import numpy as np

from dectool._user_code._caches import holds_caches
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._affine_map import ProbedMap, probe_algorithm
from dectool.theory._diagonal_blocks import LONG
from dectool.theory._iteration import Iteration
from dectool.theory._newton import find_affine_limit
from dectool.theory._operator import Operator, matrix_fits
from dectool.theory._period_map import WARM
from dectool.theory._setting import find_optimum, resolve_setting
from dectool.topology import Schedule, Topology
from dectool.topology.spectra._conserved import nonconserved_basis


@final
@dataclass(frozen=True, eq=False)
class FixedPoint:
    r"""A state that one period of an algorithm leaves unchanged.

    Attributes:
        x: Iterates of all ranks, shape ``(n, *shape)``.
        bias: :math:`\|X - 1 x^{*\top}\|_F`, the column "distance" of a history; NaN without x*.
        mean_bias: :math:`\|\bar x - x^*\|`.
        consensus_error: :math:`\|X - 1 \bar x^\top\|_F`.
        attracts: Whether the iterates converge to this point, that is, the rate is below 1.
        state: All arrays of the state, by name.
    """

    x: Floats
    bias: float
    mean_bias: float
    consensus_error: float
    attracts: bool
    state: Mapping[str, Floats]


@holds_caches
def fixed_point(
    algorithm: Algorithm, problem: Problem | None, topology: Topology | Schedule, x0: Any = None
) -> FixedPoint:
    r"""Return the limit of an algorithm's iterates.

    .. math:: s_\infty = u + B (I - B^\top M B)^{-1} B^\top (M u + c), \qquad
       u = (I - B B^\top) s_k

    where B is an orthonormal basis of the non-conserved subspace, and :math:`s_k` is a state that
    the algorithm reaches from its initialization. Conserved quantities (the sum of y in gradient
    tracking, the mean in gossip) therefore keep the values set by ``init``. On a schedule, the
    result is the state at the start of a period.

    For a step that is not affine, it is the state at which the run from ``x0`` comes to rest, on
    the problem's own gradients.

    Args:
        algorithm: An algorithm with constant hyperparameters.
        problem: n local functions of d variables. If not quadratic, it is approximated with
            :func:`dectool.theory.linearize`, and the result is accurate to first order in the bias.
            ``None`` if the algorithm has its own data; ``x0`` is then required.
        topology: A topology, or a periodic schedule.
        x0: Starting points, as for :func:`dectool.solve`; default: the problem's own.

    Returns:
        The fixed point, even if it is unstable (``attracts`` is then False).

    Raises:
        ArgumentError: :func:`dectool.theory.iteration` does not support the algorithm; a conserved
            quantity drifts, so that there is no fixed point; or ``x0`` has the wrong shape.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> end = fixed_point(algorithms.DGD(lr=0.5), q, topology.ring(2))
        >>> end.x.ravel().round(9), round(end.bias, 9)
        (array([0.66666667, 1.33333333]), 0.471404521)

    References:
        K. Yuan, Q. Ling & W. Yin, On the convergence of decentralized gradient descent, SIAM J.
        Optim. 26(3), 2016 (DGD converges to :math:`\alpha (I - W + \alpha H)^{-1} b`).
    """
    problem, x0, _ = resolve_setting(algorithm, problem, topology, x0)
    found, period = probe_algorithm(algorithm, problem, topology, x0, seconds=LONG)
    return solve_fixed_point(algorithm, problem, found, Iteration.of(found, period))


def solve_fixed_point(
    algorithm: Algorithm, problem: Problem, found: ProbedMap, iteration: Iteration
) -> FixedPoint:
    """Return the fixed point of a map, with conserved quantities at their initial values."""
    s = _solve_affine(algorithm, found, iteration) if found.rest is None else found.rest.state
    state = iteration.unpack(s * found.units)
    x = state["x"].reshape(problem.size, -1)
    mean = x.mean(axis=0)
    optimum = find_optimum(problem)
    return FixedPoint(
        x=x.reshape(problem.size, *problem.shape),
        bias=math.nan if optimum is None else float(np.linalg.norm(x - optimum)),
        mean_bias=math.nan if optimum is None else float(np.linalg.norm(mean - optimum)),
        consensus_error=float(np.linalg.norm(x - mean)),
        attracts=iteration._converges(),
        state=state,
    )


def _solve_affine(algorithm: Algorithm, found: ProbedMap, iteration: Iteration) -> Floats:
    if isinstance(found.matrix, Operator):
        return _solve_by_products(algorithm, found, found.matrix, iteration)
    M, c, turn = found.matrix, found.constant, found.turn
    early, late, push = (turn.into(v) for v in (found.early, found.warm, c))
    s = np.empty(len(c))
    for part, block in iteration.blocks:
        basis = nonconserved_basis(block)
        kept = _conserved_part(early[part], late[part], basis)
        core = basis.T @ block @ basis
        moved = basis.T @ (block @ kept + push[part])
        s[part] = kept + basis @ np.linalg.solve(np.eye(len(core)) - core, moved)
    s = turn.back(s)
    move = float(np.linalg.norm(M @ s + c - s))
    if move > 1e-8 * max(float(np.linalg.norm(c)), float(np.linalg.norm(s)), 1.0):
        raise ArgumentError(
            f"{algorithm.name} has no fixed point here: an undamped mode drifts by the same "
            "amount in each step. If the ranks agree on a moving trajectory, use theory.rate, "
            "which needs no limit; otherwise check the topology and the starting point"
        )
    return s


def _solve_by_products(
    algorithm: Algorithm, found: ProbedMap, M: Operator, iteration: Iteration
) -> Floats:
    c = found.constant
    has_weights = len(found.first) > WARM * iteration.period + 1
    is_stable = iteration._converges()
    s, is_found = find_affine_limit(M, c, found.warm if has_weights and is_stable else found.early)
    # See _conserved_part for the choice between the two states of the warm-up.
    size = float(np.abs(found.warm).max())
    if has_weights and not is_stable and size < 1e9 * float(np.abs(s).max()):
        late, is_late_found = find_affine_limit(M, c, found.warm)
        is_found &= is_late_found
        s = late if np.abs(late - s).max() > 1e-9 * max(1.0, size) else s
    if is_found:
        return s
    if matrix_fits(len(c)):
        return _solve_affine(algorithm, found.dense, Iteration.of(found.dense, iteration.period))
    raise ArgumentError(
        f"no fixed point of {algorithm.name} was found: the best state still moves by "
        f"{np.abs(M @ s + c - s).max():.3g} in a period, and the iteration matrix of {len(c):,} "
        "state variables does not fit into memory. An undamped mode may drift; check that with "
        "fewer ranks or variables, or use theory.rate, which needs no limit"
    )


def _conserved_part(early: Floats, late: Floats, basis: Floats) -> Floats:
    """Return the conserved component of a warm-up state.

    If the step size is too large, the iterates grow while the weights converge, until rounding
    error swamps the conserved sums. So the early state is used, unless the late one differs from it
    by more than rounding error.
    """
    with np.errstate(all="ignore"):
        slack = 1e-9 * max(1.0, float(np.abs(late).max(initial=0.0)))
        early, late = (s - basis @ (basis.T @ s) for s in (early, late))
        return cast(
            "Floats", late if float(np.abs(late - early).max(initial=0.0)) > slack else early
        )
