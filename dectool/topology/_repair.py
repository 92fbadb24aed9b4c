"""Repair of mixing matrices that were rounded to float32 or to a few decimal digits."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse

from dectool.topology._edges import Floats, Matrix, with_data
from dectool.topology._validation import TOLERANCE, column_sums, row_sums

_EXACT = 1e-12
_DIGITS = range(3, 13)
_KEPT: dict[type[np.float16 | np.float32], int] = {np.float16: 3, np.float32: 8}
"""A value counts as exact if this many trailing mantissa bits are zero, by dtype."""
_FLOAT32 = float(4 * np.finfo(np.float32).eps)
_CHANGED = 2
"""Up to this many inexact entries among exact ones are treated as edits, not rounding."""
_REFINEMENTS = 3


def repair(W: Matrix) -> Matrix:
    r"""Rescale W so that its sums are 1 to float64 precision, if their errors stem from rounding.

    The precision of W is inferred from its entries: all are representable in float16 or float32, or
    have at most d decimal places, 3 <= d <= 12. A sum may then deviate from 1 by the total rounding
    error of its inexact entries. If both rows and columns sum to 1 to that precision, each weight
    is multiplied by :math:`1 + u_i + v_j`, with the smallest u and v that suffice; u = v if W is
    symmetric, so it stays symmetric. If only the rows or only the columns do, they are normalized.
    If either is exact, W was already normalized, and its other sums may deviate by float32
    precision. Zeros stay zero. Any other W is returned unchanged.

    Example:
        >>> thirds = sparse.csr_array(np.full((3, 3), 0.333))
        >>> bool(np.abs(repair(thirds).sum(axis=0) - 1).max() < 1e-15)
        True
    """
    rows, columns = row_sums(W), column_sums(W)
    off = [float(np.abs(sums - 1).max()) for sums in (rows, columns)]
    if max(off) <= _EXACT or not np.isfinite(off).all():
        return W
    divided = min(off) <= TOLERANCE < max(off)
    errors = _FLOAT32 * np.abs(W.data) if divided else _rounding(W.data)
    if errors is None:
        return W
    allowed = with_data(W, errors)
    right = [_is_rounding(sums, allowed, axis) for axis, sums in ((1, rows), (0, columns))]
    if all(right):
        return _rebalance(W, allowed)
    if divided or not any(right):
        return W
    factors = np.repeat(1 / rows, np.diff(W.indptr)) if right[0] else (1 / columns)[W.indices]
    return with_data(W, W.data * factors)


def is_stochastic(W: Matrix) -> bool:
    """Return whether rows or columns sum to 1, to the precision of W."""
    mended = repair(W)
    return min(float(np.abs(add(mended) - 1).max()) for add in (row_sums, column_sums)) <= TOLERANCE


def _rounding(values: Floats) -> Floats | None:
    """Return the largest rounding error of each value, or None if the values were not rounded."""
    kinds = np.unique(values)
    for digits in _DIGITS:
        units = np.round(kinds * 10.0**digits)
        if (np.abs(kinds - units / 10.0**digits) <= 1e-15 * np.maximum(1, np.abs(kinds))).all():
            # A value with fewer digits was exact, as 0.25 among 0.3333. If most are, the few that
            # need all digits are edits rather than rounding, as 0.251 among 0.25.
            inexact = units % 100 != 0
            if 2 * np.count_nonzero(units % 10) <= np.count_nonzero(inexact):
                return None
            errors = np.where(inexact, 0.5 * 10.0**-digits, 0.0)
            return np.asarray(errors[np.searchsorted(kinds, values)])
    for kind, kept in _KEPT.items():
        with np.errstate(over="ignore"):
            if (values.astype(kind) != values).any():
                continue
        precision = np.finfo(kind)
        mantissa = np.ldexp(np.frexp(values)[0], precision.nmant + 1 - kept)
        if np.count_nonzero(mantissa != np.round(mantissa)) <= _CHANGED:
            return None
        return 4 * float(precision.eps) * np.abs(values)  # allow for arithmetic in that dtype too
    return None


def _is_rounding(sums: Floats, allowed: Matrix, axis: int) -> bool:
    """Return whether rounding explains each sum's error; that takes two inexact entries or more."""
    add = row_sums if axis else column_sums
    inexact = add(with_data(allowed, (allowed.data > 0).astype(np.float64)))
    bound = np.where(inexact > 1, add(allowed), 0.0)
    return bool((np.abs(sums - 1) <= bound * (1 + 1e-9) + _EXACT).all())


def _rebalance(W: Matrix, allowed: Matrix) -> Matrix:
    """Return W with rows and columns that sum to 1."""
    from scipy.sparse.linalg import minres

    T: Matrix = W.T.tocsr()
    symmetric = False
    if np.array_equal(W.indptr, T.indptr) and np.array_equal(W.indices, T.indices):
        apart = np.abs(W.data - T.data)
        most = allowed.data + allowed.T.tocsr().data
        unequal = np.count_nonzero(apart > 0.99 * most)
        symmetric = unequal == 0
        if 0 < 2 * unequal <= W.nnz - np.count_nonzero(W.diagonal()):
            return W  # rounding keeps a symmetric matrix symmetric: some entries are wrong
        if symmetric:
            W = with_data(W, (W.data + T.data) / 2)
    n = W.shape[0]
    for _ in range(_REFINEMENTS):
        rows, columns = row_sums(W), column_sums(W)
        if symmetric:
            system, lack = W + sparse.diags_array(rows), 1 - rows
        else:
            blocks: Any = [[sparse.diags_array(rows), W], [W.T, sparse.diags_array(columns)]]
            system, lack = sparse.block_array(blocks), 1 - np.concatenate([rows, columns])
        if np.abs(lack).max() <= 4e-16:
            break
        u = minres(sparse.csr_array(system), lack, rtol=1e-12)[0]
        v = u if symmetric else u[n:]
        W = with_data(W, W.data * (1 + (np.repeat(u[:n], np.diff(W.indptr)) + v[W.indices])))
    return W
