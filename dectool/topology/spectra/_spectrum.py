"""Spectral quantities of a mixing matrix: LAPACK up to ``DENSE`` ranks, sparse methods above."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from dectool.errors import TopologyError
from dectool.topology._edges import Floats, Matrix, with_data
from dectool.topology._validation import TOLERANCE
from dectool.topology.spectra._arnoldi import estimate_rate
from dectool.topology.spectra._lanczos import (
    cheap_to_factor,
    gap_by_factor,
    generic,
    is_nilpotent,
    lanczos,
    second,
    smallest_by_factor,
)
from dectool.topology.spectra._rounding_error import (
    Spectrum,
    allow_error,
    compute_spectrum,
    confirm,
    label_blocks,
    split_and_scale,
)

DENSE = 500
"""Sizes up to this are solved densely."""
DENSE_RESCUE = 3000
"""Sizes up to this are solved densely (some seconds) where a sparse method does not converge."""
DENSE_FIRST = 1500
"""Sizes up to this are solved densely (half a second) before a sparse method restarts for long."""
FACTOR_FIRST = 20_000
"""Sizes above this are factored directly if that is cheap, as spectral gaps are small there."""
SHORT, LONG = 10, 2000
"""Restarts (of about 20 products each) before and after a factorization is considered."""
_SUDDEN = 1e-4
"""A single step that contracts by this factor ends a finite-time average."""
_VANISHED = 1e-8
"""A period that contracts by this factor is scaled, to keep it above rounding errors."""


def symmetric_rest(W: Matrix) -> Floats:
    """Return the eigenvalues of a small symmetric W, descending, without one eigenvalue 1."""
    values = np.linalg.eigvalsh(W.toarray())[::-1]
    return np.delete(values, np.abs(values - 1).argmin())


def eigenvalues(W: Matrix, *, symmetric: bool) -> NDArray[np.inexact[Any]]:
    """Return all eigenvalues, descending if W is symmetric, else by decreasing modulus."""
    if symmetric:
        return np.asarray(np.linalg.eigvalsh(W.toarray())[::-1])
    spectrum = _confirm(W, compute_spectrum([(W.toarray(), 0.0)], omits_one=True))
    spectrum.check("the second largest eigenvalue modulus")
    values = (
        np.append(1.0, spectrum.values) if spectrum.is_rescaled else np.linalg.eigvals(W.toarray())
    )
    return np.asarray(values[np.argsort(-np.abs(values), kind="stable")])


def second_largest(W: Matrix, top: Floats | None = None) -> float:
    """Return λ₂ of a symmetric W (0 for a single rank).

    ``top`` is the unit eigenvector for eigenvalue 1, by default the constant one.
    """
    n = W.shape[0]
    if n == 1:
        return 0.0
    if n <= DENSE:
        return float(symmetric_rest(W)[0])
    top = np.full(n, n**-0.5) if top is None else top
    cheap = n > FACTOR_FIRST and cheap_to_factor(W)
    found = None if cheap else second(W, top, restarts=SHORT)
    if found is None and (cheap or cheap_to_factor(W)):
        gap = gap_by_factor(W, top)
        found = None if gap is None else 1.0 - gap
    if found is None and n > DENSE_FIRST:
        found = second(W, top, restarts=LONG)
    return found if found is not None else _solve_dense(W, lambda M: float(symmetric_rest(M)[0]))


def smallest(W: Matrix, top: Floats | None = None) -> float:
    """Return λ_min of a symmetric W (1 for a single rank); ``top`` as in ``second_largest``."""
    n = W.shape[0]
    if n == 1:
        return 1.0
    if n <= DENSE:
        return float(symmetric_rest(W)[-1])
    top = np.full(n, n**-0.5) if top is None else top
    negative: Matrix = (-W).tocsr()
    found = second(negative, top, restarts=SHORT)
    if found is None and cheap_to_factor(W):
        bottom = smallest_by_factor(W, gershgorin(W))
        found = None if bottom is None else -bottom
    if found is None and n > DENSE_FIRST:
        found = second(negative, top, restarts=LONG)
    return -found if found is not None else _solve_dense(W, lambda M: float(symmetric_rest(M)[-1]))


def gershgorin(W: Matrix) -> float:
    """Return min_i (W_ii - Σ_{j≠i} |W_ij|), below every eigenvalue of a symmetric W."""
    diagonal = W.diagonal()
    return float((diagonal + np.abs(diagonal) - np.asarray(abs(W).sum(axis=1)).ravel()).min())


def symmetric_norm(
    W: Matrix, lambda_2: Callable[[], float], lambda_min: Callable[[], float]
) -> float:
    """Return ‖W - J‖₂ = max(|λ₂|, |λ_min|), computing λ_min only where it could be the larger."""
    if W.shape[0] == 1:
        return 0.0
    second = lambda_2()
    if -gershgorin(W) <= second:
        return second
    return max(abs(second), abs(lambda_min()))


def norm(W: Matrix, *, rows: bool, columns: bool) -> float:
    """Return ‖W - J‖₂ of any W whose rows (``rows``) or columns (``columns``) sum to 1."""
    n = W.shape[0]
    if n <= DENSE:
        return _dense_norm(W)
    T: Matrix = W.T.tocsr()
    work = int(np.dot(np.diff(W.indptr).astype(np.int64), np.diff(W.indptr)))
    if rows and columns and work <= 20_000_000:
        return float(np.sqrt(max(second_largest((T @ W).tocsr()), 0.0)))
    forth, back = (W, T) if rows else (T, W)

    def square(v: Floats) -> Floats:
        u = forth @ (v - v.mean())
        x = back @ u - u.mean()
        return np.asarray(x - x.mean())

    found = lanczos(square, n, restarts=LONG)
    return float(np.sqrt(max(found, 0.0))) if found is not None else _solve_dense(W, _dense_norm)


def apply_steps(steps: Iterable[Matrix], x: Floats) -> Floats:
    """Multiply a vector or a matrix from the left by each step in turn."""
    for W in steps:
        x = np.asarray(W @ x)
    return x


def operator_norm(
    apply: Callable[[Floats], Floats], adjoint: Callable[[Floats], Floats], n: int
) -> float:
    """Return the 2-norm of a linear operator given with its adjoint."""
    found = lanczos(lambda v: adjoint(apply(v)), n, restarts=LONG)
    if found is None:
        raise TopologyError(_failure(n))
    return float(np.sqrt(max(found, 0.0)))


def modulus(W: Matrix, *, rows: bool) -> Spectrum:
    """Return the second largest eigenvalue modulus, the spectral radius of W - J.

    W - J has the eigenvalues of W with one 1 replaced by 0, whichever sums are 1 (Brauer).
    """
    n = W.shape[0]
    if n > DENSE and (balanced := symmetrize(W if rows else W.T.tocsr())) is not None:
        return Spectrum((), max(abs(second_largest(*balanced)), abs(smallest(*balanced))), True)
    return _confirm(W, radius(lambda v: np.asarray(W @ v - v.mean()), n))


def periodic_modulus(steps: list[Matrix]) -> Spectrum:
    """Return the ``modulus`` per step of a product of matrices whose rows sum to 1."""
    n, period = steps[0].shape[0], len(steps)
    scale = _find_scale(steps)

    def product(v: Floats) -> Floats:
        for W in steps:
            v = W @ (v - v.mean()) / scale
        return np.asarray(v - v.mean())

    scaled = radius(product, n, period, margin=allow_error(scale) / 2)
    first = scaled._replace(rate=scale * scaled.rate)
    if first.is_certain or n > DENSE_RESCUE:
        return first
    return _confirm(reduce(lambda P, W: W @ P, steps), first, period)


def _find_scale(steps: list[Matrix]) -> float:
    """Return the mean contraction per step if a long period would vanish in rounding, else 1."""
    v, logs = generic(steps[0].shape[0]), 0.0
    for W in steps:
        v = W @ (v - v.mean())
        if (size := float(np.linalg.norm(v - v.mean()))) < _SUDDEN:
            return 1.0
        v = v / size
        logs += math.log(size)
    return math.exp(logs / len(steps)) if logs < math.log(_VANISHED) else 1.0


def radius(
    apply: Callable[[Floats], Floats],
    n: int,
    steps: int = 1,
    *,
    margin: float = 0.0,
    small: int = DENSE,
) -> Spectrum:
    """Return the spectral radius of a linear operator, to the power 1 / ``steps``.

    A spectrum that vanishes to rounding after some power, as in finite-time averaging, gives 0:
    its eigenvalues are too ill-conditioned for an eigenvalue solver to detect that.

    Args:
        apply: Returns the product with a vector of shape (n,).
        n: The size.
        steps: Number of steps that the operator covers.
        margin: An error that is accepted even if it exceeds 1% of the distance from 1.
        small: The size up to which the dense matrix is built at once.
    """
    if is_nilpotent(apply, n):
        return Spectrum((), 0.0, True)
    if n > small:
        estimate = estimate_rate(apply, n, steps, margin, conserves=False)
        if estimate.is_certain or n > DENSE_RESCUE:
            return Spectrum((), estimate.value, estimate.is_certain)
    dense = np.array([apply(unit) for unit in np.eye(n)]).T
    return compute_spectrum([(dense, 0.0)], steps, margin)


def is_normal(W: Matrix, T: Matrix) -> bool:
    """Return whether W Wᵀ = Wᵀ W, by applying both to a fixed generic vector (Freivalds' check)."""
    v = generic(W.shape[0])
    return bool(np.linalg.norm(np.asarray(W @ (T @ v) - T @ (W @ v))) <= 1e-12)


def _dense_norm(W: Matrix) -> float:
    return float(np.linalg.norm(W.toarray() - 1.0 / W.shape[0], 2))


def _confirm(W: Matrix, first: Spectrum, steps: int = 1) -> Spectrum:
    """Return the eigenvalues of W but one 1: a first result, or if that is uncertain a second."""
    if first.is_certain or np.bincount(label_blocks(W)).max() > DENSE_RESCUE:
        return first
    parts = split_and_scale(W, np.arange(W.shape[0]))
    return confirm(first, lambda: compute_spectrum(parts, steps, omits_one=True))


def _solve_dense(W: Matrix, dense: Callable[[Matrix], float]) -> float:
    """Fall back to a dense solver after sparse methods failed, unless W is too large."""
    if W.shape[0] > DENSE_RESCUE:
        raise TopologyError(_failure(W.shape[0]))
    return dense(W)


def _failure(n: int) -> str:
    return (
        f"the spectrum of this {n} x {n} matrix did not converge in about {20 * LONG} products; "
        f"sizes up to {DENSE_RESCUE} are solved densely, so study a smaller graph of the same "
        "family, or a symmetric W"
    )


def symmetrize(W: Matrix) -> tuple[Matrix, Floats] | None:
    r"""Return S = D^{1/2} W D^{-1/2}, symmetric with W's eigenvalues, and its top eigenvector.

    D = diag(π) exists if π_i W_ij = π_j W_ji for some positive π, as for uniform weights on an
    undirected graph (a reversible chain). π is read off a spanning tree and then checked on every
    edge. None if there is no such π.

    References:
        D. Aldous, J. Fill, Reversible Markov chains and random walks on graphs, ch. 3.
    """
    T: Matrix = W.T.tocsr()
    same = np.array_equal(W.indptr, T.indptr) and np.array_equal(W.indices, T.indices)
    if not same or not np.all(W.data * T.data > 0):
        return None
    root = np.exp(_log_measure(W, T) / 2)
    if root.min() < 1e-300:  # on a long chain
        return None
    left = np.repeat(root, np.diff(W.indptr))
    values = W.data * left / root[W.indices]
    mirrored = T.data * root[W.indices] / left
    if not np.isfinite(values).all() or np.abs(values - mirrored).max() > TOLERANCE:
        return None
    return with_data(W, (values + mirrored) / 2), root / np.linalg.norm(root)


def _log_measure(W: Matrix, T: Matrix) -> Floats:
    """Return log π up to a constant, following π_j = π_i W_ij / W_ji along a spanning tree."""
    from scipy.sparse.csgraph import breadth_first_order

    ratios = sparse.csr_array((np.log(W.data / T.data), W.indices, W.indptr), shape=W.shape)
    order, parents = breadth_first_order(W.copy(), 0)
    children = order[1:]
    steps = np.asarray(ratios[parents[children], children]).ravel()
    logs = np.zeros(W.shape[0])
    for child, parent, step in zip(
        children.tolist(), parents[children].tolist(), steps.tolist(), strict=True
    ):
        logs[child] = logs[parent] + step
    return np.asarray(logs - logs.max())
