"""States the inequalities of ``_certificate.py`` as a cone program, and solves it with Clarabel."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, final

import numpy as np
from scipy import sparse

from dectool._utils._optional import require
from dectool._utils._types import Floats
from dectool.theory.proofs._certificate import (
    Channel,
    Unknowns,
    Window,
    add_terms,
    list_inequalities,
)

_SETTINGS = {
    "tol_gap_abs": 1e-13,
    "tol_gap_rel": 1e-3,
    "tol_feas": 1e-12,
    "max_iter": 60,
    "verbose": False,
}
_REGULARIZATIONS = (1e-8, 1e-7)
"""Clarabel's default, and a value with which it stalls less often on graphs with a small gap."""


@final
class MarginProgram:
    """Maximizes the margin by which all inequalities hold, for unknowns of size 1 per window.

    All unknowns are entries of one vector v, whose first entry is the margin. For the rate r, the
    slacks (A + r² B) v must lie in a product of cones.
    """

    def __init__(self, windows: tuple[Window, ...]) -> None:
        self._clarabel = require("clarabel", extra="opt", purpose="proving a rate")
        self._count = 1
        self._indices = [self._declare(window) for window in windows]
        self._size = np.zeros(self._count)
        self._cones = [self._clarabel.ZeroConeT(1)]
        following = [*self._indices[1:], self._indices[0]]
        rows = [self._expand(*step) for step in zip(windows, self._indices, following, strict=True)]
        self._A, self._B = (sparse.vstack(blocks) for blocks in zip(*rows, strict=True))

    def _declare(self, window: Window) -> Unknowns:
        """Return the unknowns of a window, with the index in v of each entry."""

        def vector(size: int) -> Any:
            self._count += size
            return np.arange(self._count - size, self._count)

        def symmetric(size: int) -> Any:
            indices = np.zeros((size, size), int)
            indices[np.tril_indices(size)] = vector(size * (size + 1) // 2)
            return np.maximum(indices, indices.T)

        def for_symmetry(channel: Channel) -> Any:
            count = len(channel.sent)
            size = count if channel.mixing.symmetric and count > 1 else 0
            return vector(size**2).reshape(size, size)

        channels = [band.channels for band in window.bands]
        return Unknowns(
            P=symmetric(len(window.before)),
            Q=tuple(symmetric(len(window.before)) for _ in window.bands),
            weights=vector(window.remembered),
            functions=vector(len(window.values)),
            R=tuple(tuple(symmetric(len(channel.sent)) for channel in band) for band in channels),
            S=tuple(tuple(map(for_symmetry, band)) for band in channels),
        )

    def _expand(self, window: Window, now: Unknowns, then: Unknowns) -> tuple[Any, Any]:
        """Add the cones and the size of a window, and return its rows of A and B."""
        for indices in (now.weights, now.functions, *map(np.diag, now.list_positive())):
            self._size[indices] = 1.0
        used = np.unique([0, *_flatten(now), *_flatten(then)])
        # The slacks are linear in v, so those of the unit vectors are the columns.
        units = sparse.eye_array(self._count, format="csr")[used]
        V = units.toarray()
        unknowns = _read(V, now), _read(V, then)
        fixed = _list_slacks(window, *unknowns, margin=V[:, 0], factor=0.0)
        at_one = _list_slacks(window, *unknowns, margin=V[:, 0], factor=1.0)
        self._cones.append(self._clarabel.NonnegativeConeT(fixed[0].shape[1]))
        self._cones += [self._clarabel.PSDTriangleConeT(M.shape[1]) for M in fixed[1:]]
        A = _join(fixed)
        return sparse.csr_array(A.T) @ units, sparse.csr_array((_join(at_one) - A).T) @ units

    def solve(self, rate: float) -> Iterator[tuple[Unknowns, ...]]:
        """Yield the solver's last iterate; if it has not converged, also that of a second try."""
        # Clarabel minimizes vᵀ P v / 2 + qᵀ v, with b - A v in the cones.
        P = sparse.csc_matrix((self._count, self._count))
        q = -np.eye(1, self._count)[0]
        size = sparse.csr_array(self._size[None])
        A = sparse.csc_matrix(sparse.vstack([size, -self._A - rate**2 * self._B]))
        b = len(self._indices) * np.eye(1, A.shape[0])[0]
        settings = self._clarabel.DefaultSettings()
        for name, value in _SETTINGS.items():
            setattr(settings, name, value)
        for regularization in _REGULARIZATIONS:
            settings.static_regularization_constant = regularization
            solution = self._clarabel.DefaultSolver(P, q, A, b, self._cones, settings).solve()
            v = np.array(solution.x)
            if np.isfinite(v).all():
                yield tuple(_read(v, now) for now in self._indices)
            if str(solution.status) == "Solved":
                return


def _list_slacks(
    window: Window, now: Unknowns, then: Unknowns, margin: Floats, factor: float
) -> list[Floats]:
    """Return a vector that must be nonnegative, then matrices that must be semidefinite.

    The unknowns, the margin and the results have a leading axis, for several values of v.
    """
    matrices, values = list_inequalities(window, now, then, factor)
    positive = [*now.list_positive(), *(-add_terms(terms) for terms in matrices)]
    scalars = np.hstack([-values - margin[:, None], now.weights, now.functions])
    return [scalars, *(M - margin[:, None, None] * np.eye(M.shape[1]) for M in positive if M.size)]


def _join(slacks: list[Floats]) -> Floats:
    """Join slacks in Clarabel's layout: a triangle of each matrix, with the matrix's norm."""
    parts = [slacks[0]]
    for M in slacks[1:]:
        i, j = np.tril_indices(M.shape[1])
        parts.append(M[:, i, j] * np.where(i == j, 1.0, math.sqrt(2)))
    return np.hstack(parts)


def _flatten(indices: Any) -> list[int]:
    """Return the entries of all arrays in nested tuples."""
    if isinstance(indices, tuple):
        return [index for part in indices for index in _flatten(part)]
    return list(indices.flat)


def _read(v: Floats, indices: Unknowns) -> Unknowns:
    """Return the values of unknowns in v, which may have a leading axis."""

    def read(part: Any) -> Any:
        return tuple(map(read, part)) if isinstance(part, tuple) else v[..., part]

    return Unknowns(*read(indices))
