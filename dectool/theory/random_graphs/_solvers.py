"""Spectral radius, fixed point and powers of an operator T(S) = E[A S Aᵀ].

T maps positive semidefinite matrices to such matrices. By the Krein-Rutman theorem, its spectral
radius is therefore an eigenvalue, the rightmost one, with a semidefinite eigenvector.

Small step sizes and slow graphs put many eigenvalues near 1. They come from S -> Ā S Āᵀ for the
mean Ā, whose resolvent is cheap and so serves as a preconditioner.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, final

import numpy as np
import scipy.sparse.linalg

from dectool._utils._types import Floats
from dectool.errors import ArgumentError
from dectool.theory.random_graphs._moments import REMEDY, Operator

_BASIS = 64
"""Largest dimension of a search space."""
_KRYLOV = 128
_RESTARTS = 8


@final
class _Resolvent:
    """Solves X - Ā X Āᵀ / shift = R approximately, by doubling the terms of its Neumann series."""

    def __init__(self, mean: Floats) -> None:
        self.radius = float(np.abs(np.linalg.eigvals(mean)).max()) ** 2
        self._scale = max(self.radius, 1e-2) * (1.0 + 1e-9)
        self._powers = [mean / math.sqrt(self._scale)]

    def solve(self, R: Floats, shift: float) -> Floats:
        factor = min(self._scale / shift, 1.0 - 1e-9)
        level = 0
        while factor > 0.05:
            if level == len(self._powers):
                self._powers.append(self._powers[-1] @ self._powers[-1])
            power = self._powers[level]
            R = R + factor * (power @ R @ power.T)
            factor *= factor
            level += 1
        return (R + R.T) / 2


def find_radius(T: Operator, mean: Floats, tolerance: float) -> float:
    """Return the spectral radius of T.

    Args:
        T: The operator.
        mean: Ā, shape (m, m).
        tolerance: Residual of the eigenvector, relative to the distance of the radius from 1.
    """
    if not len(mean):
        return 0.0
    # A state with past iterates makes Ā far from normal, so that projections of T have spurious
    # eigenvalues. In the norm of a Lyapunov function of Ā, its norm is near its spectral radius.
    adjoint = _Resolvent(mean.T)
    weights, axes = np.linalg.eigh(adjoint.solve(np.eye(len(mean)), 1.01 * adjoint.radius + 1e-2))
    roots = np.sqrt(np.maximum(weights, 1.0))
    into = (axes * roots).T
    back = axes / roots

    def balanced(S: Floats) -> Floats:
        image: Floats = into @ T(back @ S @ back.T) @ into.T
        return image

    radius = _run_davidson(balanced, into @ mean @ back, tolerance)
    return _run_arnoldi(balanced, len(mean)) if radius is None else radius


def _run_arnoldi(T: Operator, m: int) -> float:
    """Return the rightmost eigenvalue without a preconditioner, which is slower but safer."""

    def apply(flat: Floats) -> Floats:
        S = flat.reshape(m, m)
        return T((S + S.T) / 2).ravel()

    linalg: Any = scipy.sparse.linalg
    system = linalg.LinearOperator((m * m, m * m), apply, dtype=np.float64)
    options = {"v0": np.eye(m).ravel(), "ncv": min(_BASIS, m * m), "tol": 1e-12, "maxiter": 500}
    try:
        values, _ = linalg.eigs(system, 1, which="LR", **options)
    except linalg.ArpackError:
        raise ArgumentError(
            f"the computation of the mean-square rate does not converge; {REMEDY}"
        ) from None
    return float(abs(values[0]))


def _run_davidson(T: Operator, mean: Floats, tolerance: float) -> float | None:
    """Return the rightmost eigenvalue by Davidson's method, or ``None`` if that stalls."""
    resolvent = _Resolvent(mean)
    V = np.empty((_BASIS, mean.size))
    images = np.empty_like(V)
    H = np.empty((_BASIS, _BASIS))
    # A definite matrix has a share of every semidefinite eigenvector.
    new = resolvent.solve(np.eye(len(mean)), 1.01 * resolvent.radius + 1e-2).ravel()
    for _ in range(2):
        for j in range(_BASIS):
            V[j] = new / np.linalg.norm(new)
            images[j] = T(V[j].reshape(mean.shape)).ravel()
            H[j, : j + 1] = images[: j + 1] @ V[j]
            H[:j, j] = V[:j] @ images[j]
            values, vectors = np.linalg.eig(H[: j + 1, : j + 1])
            best = values.real.argmax()
            value = float(values[best].real)
            y = vectors[:, best]
            vector = y.real @ V[: j + 1]
            residual = y.real @ images[: j + 1] - (values[best] * y).real @ V[: j + 1]
            error = float(np.linalg.norm(residual))
            rounding = 1e-13 * np.abs(H[: j + 1, : j + 1]).max(initial=1.0)
            if error <= tolerance * abs(1.0 - value) + rounding:
                return max(value, resolvent.radius)
            # At the Ritz value itself, an exact preconditioner would return the Ritz vector.
            margin = 0.1 * max(error, abs(1.0 - value))
            shift = max(value, resolvent.radius) + margin
            new = resolvent.solve(residual.reshape(mean.shape), shift).ravel()
            size = np.linalg.norm(new)
            _orthogonalize(new, V[: j + 1])
            if np.linalg.norm(new) <= 1e-8 * size:
                new = residual
            new = (new.reshape(mean.shape) + new.reshape(mean.shape).T).ravel()
            _orthogonalize(new, V[: j + 1])
        new = vector
    return None


def solve_stationary(T: Operator, mean: Floats, source: Floats, tolerance: float) -> Floats:
    """Return the S with S = T(S) + source, by GMRES; the spectral radius of T must be below 1."""
    if not source.any():
        return source
    resolvent = _Resolvent(mean)

    def apply(flat: Floats) -> Floats:
        S = resolvent.solve(flat.reshape(mean.shape), 1.0)
        return (S - T(S)).ravel()

    linalg: Any = scipy.sparse.linalg
    system = linalg.LinearOperator((mean.size, mean.size), apply, dtype=np.float64)
    right = ((source + source.T) / 2).ravel()
    flat = linalg.gmres(system, right, rtol=tolerance, restart=_BASIS, maxiter=_RESTARTS)[0]
    if not np.linalg.norm(apply(flat) - right) <= max(1e-6, 2 * tolerance) * np.linalg.norm(right):
        raise ArgumentError(f"the computation of the steady state does not converge; {REMEDY}")
    return resolvent.solve(flat.reshape(mean.shape), 1.0)


def apply_power(
    T: Operator, S: Floats, k: int, tolerance: float, correct: Callable[[Floats, int], Floats]
) -> Floats:
    """Return T^k(S); after an overflow, the entries are not finite.

    Arnoldi's method gives T V ≈ V H on the span of S, T(S), ..., and so T^k(S) ≈ V H^k Vᵀ S. This
    is exact for k below the dimension m of V, and usually accurate up to a multiple of m². Errors
    are relative to the largest entry, so ``correct(T^k(S), k)`` may restore small, known entries.
    """
    done = 0
    while done < k and 1e-300 < (size := float(np.abs(S).max())) < math.inf:
        V, H, reach = _expand(T, S / size, k - done, tolerance)
        size *= float(np.linalg.norm(S / size))
        before = S
        S = correct(size * (_raise(H, reach) @ V).reshape(S.shape), done + reach)
        is_at_rest = np.abs(S - before).max() <= 1e-15 * reach * size
        done += reach
        if is_at_rest and reach > _KRYLOV and np.abs(T(S) - S).max() <= 1e-14 * size:
            break
    return S


def _expand(T: Operator, S: Floats, goal: int, tolerance: float) -> tuple[Floats, Floats, int]:
    """Return V and H of Arnoldi's method, and an exponent up to ``goal`` that they give well."""
    V = np.zeros((_KRYLOV + 1, S.size))
    H = np.zeros((_KRYLOV + 1, _KRYLOV + 1))
    V[0] = S.ravel() / np.linalg.norm(S)

    def is_accurate(m: int, k: int) -> bool:
        fine = _raise(H[:m, :m], k)
        coarse = np.pad(_raise(H[: m - 3, : m - 3], k), (0, 3))
        return bool(np.abs(fine - coarse).max() <= tolerance * np.abs(fine).max() < math.inf)

    def is_in_range(m: int, k: int) -> bool:
        # Errors are relative to S, so a result that is far smaller needs a new start. So does an
        # eigenvalue 1, whose rounding error grows with k.
        return k <= 2**22 and bool(1e-4 <= np.abs(_raise(H[:m, :m], k)).max() < 1e100)

    for m in range(1, _KRYLOV + 1):
        new = T(V[m - 1].reshape(S.shape)).ravel()
        H[:m, m - 1] = _orthogonalize(new, V[:m])
        H[m, m - 1] = np.linalg.norm(new)
        is_invariant = not H[m, m - 1] > 1e-15 * np.abs(H[:m, m - 1]).max()
        if is_invariant:
            break
        V[m] = new / H[m, m - 1]
        if m == goal or not is_in_range(m + 1, m):
            return V[: m + 1], H[: m + 1, : m + 1], m
        if m % 8 == 0 and is_in_range(m, goal) and is_accurate(m, goal):
            break
    while goal > 1 and not (is_in_range(m, goal) and (is_invariant or is_accurate(m, goal))):
        goal = goal * 3 // 4
    return V[:m], H[:m, :m], goal


def _raise(H: Floats, k: int) -> Floats:
    """Return the first column of H^k."""
    return apply_matrix_power(H, k, np.eye(1, len(H))[0])


def apply_matrix_power(matrix: Floats, k: int, vector: Floats) -> Floats:
    """Return matrix^k @ vector; the matrix is squared only while that saves work."""
    while k > max(4, len(matrix) // 8):
        if k % 2:
            vector = matrix @ vector
        matrix = matrix @ matrix
        k //= 2
    for _ in range(k):
        vector = matrix @ vector
    return vector


def _orthogonalize(vector: Floats, V: Floats) -> Floats:
    """Subtract the components along the orthonormal rows of V in place, and return them."""
    total = np.zeros(len(V))
    for _ in range(2):  # the second pass removes the rounding error of the first
        shares = V @ vector
        vector -= shares @ V
        total += shares
    return total
