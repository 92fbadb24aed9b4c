"""The solution of weighted least squares with an L2 term, at the cost of the smaller side."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse

from dectool._utils._types import Floats
from dectool.problems._optimum import TOLERANCE
from dectool.problems.objectives._features import LARGEST, scale_rows

_TINY = 1 << 18
"""Work (entries times the smaller side) up to which an SVD is as fast as the normal equations."""
_FEW_ROWS, _FEW_COLUMNS = 256, 1024
"""Sizes of a sparse matrix for the direct solvers, which handle ill-conditioning."""
_WELL_CONDITIONED = 1e-8
"""Least reciprocal condition number of a Gram matrix for which one refinement is enough."""
_REFINEMENTS = 3


def solve_ridge(A: Any, t: Floats, w: Floats, l2: float) -> tuple[Floats, float]:
    r"""Minimize :math:`\sum_s w_s (a_s^\top x - t_s)^2 + l_2 \|x\|^2`.

    Args:
        A: Rows (m, d), an array or a CSR matrix.
        t: Targets (m,).
        w: Weights (m,), at least 0.
        l2: L2 regularization strength.

    Returns:
        The minimum-norm solution (d,), and the norm of half of the gradient at 0.

    Example:
        >>> solve_ridge(np.array([[1.0, 1.0]]), np.array([3.0]), np.ones(1), 1.0)[0].round(12)
        array([1., 1.])
    """
    m, d = A.shape
    scale = float(np.linalg.norm((w * t) @ A))
    is_small = (m <= _FEW_ROWS or d <= _FEW_COLUMNS) and m * d <= LARGEST**2
    if sparse.issparse(A) and not is_small:
        return _solve_iteratively(scale_rows(A, np.sqrt(w)), np.sqrt(w) * t, l2, scale), scale
    if m * d * min(m, d) > _TINY and (x := _solve_normal_equations(A, t, w, l2)) is not None:
        return x, scale
    B, b = scale_rows(A if isinstance(A, np.ndarray) else A.toarray(), np.sqrt(w)), np.sqrt(w) * t
    if m >= d:
        rows = np.vstack([B, np.sqrt(l2) * np.eye(d)])
        x, _, _, sigma = np.linalg.lstsq(rows, np.append(b, np.zeros(d)))
        if not l2 or sigma[-1] ** 2 >= _WELL_CONDITIONED * sigma[0] ** 2:
            return x, scale
    U, sigma, Vt = np.linalg.svd(B, full_matrices=False)
    # A singular value that is only rounding error would be divided by l2.
    kept = sigma > np.finfo(np.float64).eps * max(m, d) * sigma[0]
    return ((b @ U)[kept] / (sigma[kept] + l2 / sigma[kept])) @ Vt[kept], scale


def _solve_normal_equations(A: Any, t: Floats, w: Floats, l2: float) -> Floats | None:
    """Return the solution from the smaller Gram matrix, or None if that is ill-conditioned."""
    from scipy.linalg.lapack import dpocon, dpotrf, dpotrs

    root, l2 = np.sqrt(w / w.max()), l2 / w.max()
    B, b = A if (root == 1.0).all() else scale_rows(A, root), root * t
    is_wide = B.shape[0] < B.shape[1]
    gram = B @ B.T if is_wide else B.T @ B
    gram = gram if isinstance(gram, np.ndarray) else gram.toarray()
    gram[np.diag_indices_from(gram)] += l2
    factor, failed = dpotrf(gram.T, lower=True)
    if failed or not dpocon(factor, np.linalg.norm(gram, 1), uplo="L")[0] > _WELL_CONDITIONED:
        return None
    # The second solve is for the residual of B itself, which has the digits that squaring loses.
    if is_wide:
        y = dpotrs(factor, b, lower=True)[0]
        x = y @ B
        return np.asarray(x + dpotrs(factor, b - B @ x - l2 * y, lower=True)[0] @ B)
    x = dpotrs(factor, b @ B, lower=True)[0]
    return np.asarray(x + dpotrs(factor, (b - B @ x) @ B - l2 * x, lower=True)[0])


def _solve_iteratively(rows: Any, right: Floats, l2: float, scale: float) -> Floats:
    """Return the solution for weighted sparse rows and targets, by LSMR."""
    from scipy.sparse.linalg import LinearOperator, lsmr

    m, d = rows.shape
    if l2 > 0.0:
        rows = sparse.vstack([rows, np.sqrt(l2) * sparse.eye_array(d)], format="csr")
        right = np.concatenate([right, np.zeros(d)])
    columns, x = rows.T, np.zeros(d)
    operator = LinearOperator(
        rows.shape, matvec=lambda v: rows @ v, rmatvec=lambda v: columns @ v, dtype=np.float64
    )
    for _ in range(_REFINEMENTS):
        # Iterative refinement: solve again for the residual that rounding leaves.
        left = right - rows @ x
        if np.linalg.norm(columns @ left) <= 0.1 * TOLERANCE * scale:
            break
        x += lsmr(operator, left, atol=1e-15, btol=1e-15, conlim=0, maxiter=100 * min(m, d))[0]
    return x
