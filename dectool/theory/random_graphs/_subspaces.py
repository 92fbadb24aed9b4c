"""The part of a state that decays on random graphs.

An eigenvalue 1 is no rate if all graphs share its eigenvector. A common left eigenvector is a
conserved quantity, such as the mean of a tracker minus that of the gradients: differences of runs
stay orthogonal to it. A common right eigenvector is a direction of fixed points, such as consensus
under row-stochastic matrices: distances are measured modulo it. In both cases, Bᵀ A B is the step
on what remains, for an orthonormal basis B of the vector's complement. A quantity that only the
mean step conserves is a random walk, and is kept.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats
from dectool.theory.random_graphs._moments import RandomMap, multiply
from dectool.topology.spectra._conserved import CONSERVED, count_near_zero

_COMBINATIONS = 3


def draw_periods(steps: Sequence[RandomMap]) -> list[Floats]:
    """Return periods of random averages of all graphs' matrices, which stand for all periods."""
    rng = np.random.default_rng(0)
    return [
        multiply(step.combine(rng.dirichlet(np.ones(step.count))) for step in steps)
        for _ in range(_COMBINATIONS)
    ]


def remove_conserved(periods: Sequence[Floats]) -> Floats:
    """Return an orthonormal basis of the states whose conserved quantities are zero."""
    return _shrink(periods, np.eye(len(periods[0])))


def remove_neutral(periods: Sequence[Floats], basis: Floats) -> Floats:
    """Remove the directions of fixed points from the result of :func:`remove_conserved`."""
    return _shrink([A.T for A in periods], basis)


def remove_redundant(periods: Sequence[Floats], basis: Floats) -> Floats:
    """Restrict a basis to the range of the periods: a stored gradient follows from x."""
    if not basis.shape[1]:
        return basis
    smaller = basis @ _span([basis.T @ A @ basis for A in periods[1:]], 1e-14)
    image = periods[0] @ basis
    lost = basis @ (basis.T @ image) - smaller @ (smaller.T @ image)
    return smaller if np.abs(lost).max() <= 1e-13 * np.abs(image).max(initial=1.0) else basis


def _shrink(periods: Sequence[Floats], basis: Floats) -> Floats:
    # One conserved quantity can drive another, which shows only once the first is removed.
    while size := basis.shape[1]:
        moving = _span([basis.T @ A @ basis - np.eye(size) for A in periods], CONSERVED)
        if moving.shape[1] == size:
            break
        basis = basis @ moving
    return basis


def _span(matrices: Sequence[Floats], tolerance: float) -> Floats:
    Q, R, _ = scipy.linalg.qr(np.hstack(matrices), mode="economic", pivoting=True)
    return np.asarray(Q[:, : len(R) - count_near_zero(R, tolerance)])
