"""Runs on quadratics as linear maps: their block form, and published iteration matrices."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import scipy.linalg

from dectool._solve._solve import solve
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.problems import Problem, Quadratic
from dectool.theory._evidence import Check, Curve, Evidence, check_worst
from dectool.theory._iteration import rate
from dectool.topology import Topology

Matrix = Callable[[float], Floats]
"""The iteration matrix of a method, as a function of its step size."""


class PowerChecks(NamedTuple):
    """The checks of a run against a matrix power, and the curve to plot."""

    checks: tuple[Check, ...]
    curve: Curve


def compare_run(
    algorithm: Algorithm, quadratic: Quadratic, graph: Topology, iterates: Floats, matrix: Floats
) -> PowerChecks:
    """Compare a run with predicted iterates, and its rate with a spectral radius.

    Args:
        algorithm: The algorithm, run from the problem's default starting points.
        quadratic: The n local functions.
        graph: The topology.
        iterates: Predicted iterates, shape (steps + 1, n d).
        matrix: Iteration matrix, whose spectral radius is the predicted rate. One unit eigenvalue
            per variable belongs to a conserved quantity and is excluded.
    """
    with warnings.catch_warnings():
        # Divergent runs are valid here: their iterates must match the prediction too.
        warnings.filterwarnings("ignore", "\\w+ diverged", RuntimeWarning)
        history = solve(algorithm, quadratic, topology=graph, steps=len(iterates) - 1, check=False)
    optimum = np.tile(quadratic.optimum, graph.size)
    distance = np.linalg.norm(iterates - optimum, axis=1)
    measured = history["distance"]
    scale = float(distance.max()) or 1.0
    name, found = algorithm.name, rate(algorithm, quadratic, graph)
    apart = float(np.abs(history.x.ravel() - iterates[history.step]).max())
    return PowerChecks(
        (
            check_worst(
                f"{name}: distance from the optimum (worst step: <k>; relative to the largest)",
                measured,
                distance[: len(measured)],
                tolerance=1e-11,
                scale=scale,
            ),
            Check.equal(
                f"{name}: how far the last iterates are from the predicted ones (relative)",
                apart,
                0.0,
                tolerance=1e-11,
                scale=scale,
            ),
            # A double eigenvalue is accurate only to the square root of machine precision.
            Check.equal(f"{name}: rate", found, radius(matrix, quadratic.dim), tolerance=1e-6),
        ),
        Curve(name, np.arange(float(len(measured))), measured, distance[: len(measured)]),
    )


def compare_primal_dual(
    algorithm: Algorithm, quadratic: Quadratic, graph: Topology, matrix: Floats, steps: int
) -> PowerChecks:
    """Compare a run with powers of a matrix that acts on the errors of x and its multipliers."""
    _, H, b = blocks(quadratic, graph)
    optimum = np.tile(quadratic.optimum, graph.size)
    x0 = np.asarray(quadratic.initial(quadratic.ranks)).ravel()
    s = np.concatenate([x0 - optimum, H @ optimum - b])
    iterates = [x0, *predict_iterates(matrix, s, optimum, steps)]
    return compare_run(algorithm, quadratic, graph, np.array(iterates), matrix)


def collect_evidence(claim: str, runs: Sequence[PowerChecks], *more: Check) -> Evidence:
    """Return the checks and curves of some runs, followed by further checks."""
    checks = (*(check for run in runs for check in run.checks), *more)
    return Evidence(claim, checks, tuple(run.curve for run in runs), y="distance from the optimum")


def predict_iterates(matrix: Floats, s: Floats, optimum: Floats, steps: int) -> list[Floats]:
    """Return x after 1 to ``steps`` products with a state s, whose first block is x - x*."""
    iterates: list[Floats] = []
    for _ in range(steps):
        s = matrix @ s
        iterates.append(optimum + s[: len(optimum)])
    return iterates


def radius(matrix: Floats, conserved: int) -> float:
    """Return the spectral radius without the ``conserved`` eigenvalues closest to 1."""
    values = np.linalg.eigvals(matrix)
    return float(np.abs(values[np.argsort(np.abs(values - 1.0))][conserved:]).max(initial=0.0))


def largest_step(matrix: Matrix, conserved: int, first: float) -> float:
    """Return the step size at which a spectral radius reaches 1, by growth and bisection."""
    high = first
    while radius(matrix(high), conserved) < 1.0:
        high *= 1.25
    low = high / 1.25
    while high - low > 1e-10 * high:
        middle = (low + high) / 2
        low, high = (middle, high) if radius(matrix(middle), conserved) < 1.0 else (low, middle)
    return low


class BlockForm(NamedTuple):
    """Stacked form of the local gradients :math:`H x - b` and the mixing step :math:`W x`.

    Attributes:
        W: Kronecker product of the mixing matrix and the d x d identity; shape (n d, n d).
        H: Block diagonal matrix of the local Hessians; shape (n d, n d).
        b: Linear terms; shape (n d,).
    """

    W: Floats
    H: Floats
    b: Floats


def blocks(problem: Problem, topology: Topology) -> BlockForm:
    """Return a quadratic problem and a topology as matrices."""
    zero, ranks = np.zeros((problem.size, problem.dim)), problem.ranks
    H = scipy.linalg.block_diag(*np.asarray(problem.hessian(zero, ranks)))
    b = -np.asarray(problem.grad(zero, ranks), np.float64).ravel()
    W = np.kron(topology.to_dense(), np.eye(problem.dim))
    return BlockForm(np.asarray(W, np.float64), H, b)
