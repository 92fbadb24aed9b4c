"""Conserved quantities of a linear map: its eigenvalues 1, which are no part of its rate."""

from __future__ import annotations

from typing import Any

import numpy as np
import scipy  # it loads its slow submodules at their first use

from dectool.topology._edges import Floats

CONSERVED = 1e-11
"""Relative size up to which a pivot of M - I is rounding error, if M is exact."""


def nonconserved_basis(matrix: Floats, tolerance: float = CONSERVED) -> Floats:
    """Return an orthonormal basis of the non-conserved subspace.

    This is the range of (M - I)^p for large p. One factor is not enough if one conserved quantity
    drives another (LEAD, BEER, CHOCO), because M then has a Jordan block at 1. Rounding perturbs
    the eigenvalues of such a block by 1e-8, so closeness to 1 does not identify them. The fixed
    point and the Lyapunov equation of the noise use the same basis.
    """
    basis = np.eye(len(matrix))
    while basis.shape[1]:
        core = basis.T @ matrix @ basis
        Q, R, _ = scipy.linalg.qr(core - np.eye(len(core)), pivoting=True, check_finite=False)
        zeros = count_near_zero(R, tolerance)
        if not zeros:
            break
        basis = basis @ Q[:, : len(core) - zeros]
    return basis


def count_near_zero(R: np.ndarray[Any, Any], tolerance: float) -> int:
    """Return how many diagonal entries of a pivoted triangular factor are negligible."""
    diagonal = np.abs(np.diag(R))
    return int((diagonal <= tolerance * max(1.0, float(diagonal[0]))).sum())
