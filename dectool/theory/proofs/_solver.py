"""Searches a certificate, and the smallest rate that has one."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, final

import numpy as np

from dectool._utils._optional import require
from dectool.theory._arguments import Floats
from dectool.theory.proofs._block_certificate import (
    BlockCertificate,
    Inequality,
    Key,
    Program,
    Unknown,
)
from dectool.theory.proofs._certificate import (
    Ansatz,
    Certificate,
    Channel,
    Unknowns,
    Window,
    add_terms,
    build_windows,
    list_inequalities,
)
from dectool.theory.proofs._interior import Cones, maximize
from dectool.theory.proofs._limit import Limit
from dectool.theory.proofs._system import LinearSystem

_Proved = TypeVar("_Proved", Certificate, BlockCertificate)

_FLOOR_MARGIN = 1e-9
_SLOWEST = 1.0 - 1e-9
_ACCURACY = {"tol_gap_abs": 1e-13, "tol_gap_rel": 1e-3, "tol_feas": 1e-12, "max_iter": 60}


@final
class Prover:
    """The semidefinite program of a system, with the rate as a parameter.

    It maximizes the margin by which all inequalities hold, for unknowns of total size 1. The
    solver's status is ignored: a certificate counts if and only if it passes its own check.
    """

    def __init__(self, system: LinearSystem, limit: Limit, mu: float, ansatz: Ansatz) -> None:
        cp = self._cp = require("cvxpy", extra="opt", purpose="proving a rate")
        self._system = system
        self._ansatz = ansatz
        windows = self._windows = build_windows(system, limit, mu / system.gradient_unit, ansatz)
        self._factor = cp.Parameter(nonneg=True)
        self._unknowns = [self._declare(window) for window in windows]
        margin = cp.Variable()
        constraints = []
        sizes = []
        following = [*self._unknowns[1:], self._unknowns[0]]
        for window, now, then in zip(windows, self._unknowns, following, strict=True):
            matrices, values = list_inequalities(window, now, then, self._factor, cp.diag)
            negative = [add_terms(terms) for terms in matrices if terms[0][0].size]
            positive = [*now.list_positive(), *(-matrix for matrix in negative)]
            constraints += [M >> margin * np.eye(M.shape[0]) for M in positive]
            if values.size:
                constraints.append(values <= -margin)
            sizes += [cp.trace(M) for M in now.list_positive()]
            sizes += [cp.sum(vector) for vector in (now.weights, now.functions) if vector.size]
        self._program = cp.Problem(cp.Maximize(margin), [*constraints, sum(sizes) == len(windows)])

    def _declare(self, window: Window) -> Unknowns:
        def square(size: int, **options: bool) -> Any:
            return self._cp.Variable((size, size), **options) if size else np.zeros((0, 0))

        def nonnegative(size: int) -> Any:
            return self._cp.Variable(size, nonneg=True) if size else np.zeros(0)

        def for_inequality(channel: Channel) -> Any:
            return square(len(channel.sent), symmetric=True)

        def for_symmetry(channel: Channel) -> Any:
            count = len(channel.sent)
            return square(count if channel.mixing.symmetric and count > 1 else 0)

        return Unknowns(
            P=square(len(window.before), symmetric=True),
            Q=tuple(square(len(window.before), symmetric=True) for _ in window.bands),
            weights=nonnegative(window.remembered),
            functions=nonnegative(len(window.values)),
            R=tuple(tuple(map(for_inequality, band.channels)) for band in window.bands),
            S=tuple(tuple(map(for_symmetry, band.channels)) for band in window.bands),
        )

    def prove(self, rate: float) -> Certificate | None:
        """Return a verified certificate of a rate, or ``None``."""
        self._factor.value = rate**2
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # "solution may be inaccurate"
                self._program.solve(solver="CLARABEL", accept_unknown=True, **_ACCURACY)
        except self._cp.SolverError:
            return None
        if self._unknowns[0].P.value is None:
            return None
        unknowns = tuple(Unknowns(*map(_read, declared)) for declared in self._unknowns)
        bands = tuple((band.low, band.high) for band in self._ansatz.bands)
        certificate = Certificate(
            rate, self._ansatz.memory, bands, self._system, self._windows, unknowns
        )
        return certificate if certificate.verify() else None

    def minimize(self, lower: float, upper: float, tolerance: float) -> Certificate | None:
        """Return the certificate of the smallest rate between two bounds, if there is one.

        Args:
            lower: A rate that some problem attains.
            upper: The largest rate of interest, at most 1.
            tolerance: Relative accuracy of 1 - rate.
        """
        # Often the slowest problem is the worst case, and one attempt settles it.
        below = lower + tolerance * (1.0 - lower)
        if below >= upper:
            return None
        if (best := self.prove(below)) is not None:
            return best
        best = self.prove(min(upper - tolerance * (1.0 - upper), _SLOWEST))
        return None if best is None else bisect(self.prove, below, best, tolerance)


@final
class BlockProver:
    """Like :class:`Prover`, for a program on given graphs.

    All unknowns are entries of one vector, whose first entry is the margin.
    """

    def __init__(self, program: Program) -> None:
        self._program = program
        self._places: dict[Key, Any] = {}
        positive = []
        self._count = 1
        for key, unknown in program.unknowns.items():
            places = self._count + _number_entries(unknown)
            self._places[key] = places
            self._count = int(places.max()) + 1
            if unknown.kind == "positive":
                positive += list(np.diag(places) if places.ndim == 2 else places)
        self._margin = self._select([0])
        self._size = self._select(positive) / len(positive)
        alike: dict[Any, list[tuple[Any, Floats]]] = {}
        for places, parts in map(self._expand, program.inequalities):
            alike.setdefault(parts.shape[1:], []).append((places, parts))
        self._cones = [[*map(np.concatenate, zip(*cones, strict=True))] for cones in alike.values()]

    def _select(self, places: Any) -> Floats:
        return np.bincount(places, minlength=self._count).astype(np.float64)

    def _expand(self, inequality: Inequality) -> tuple[Any, Floats]:
        """Return the unknowns (k, v) of its cones, and their matrices (k, 2, v, s, s) for 1, r²."""
        keys = {product.key for product in inequality.products}
        used = np.unique(np.concatenate([[0], *(self._places[key].ravel() for key in keys)]))
        size = inequality.products[0].left.shape[1]
        entry = "i" if inequality.diagonal else "ij"
        parts = np.zeros((2, len(used), *[size] * len(entry)))
        parts[0, 0] = 1.0 if inequality.diagonal else np.eye(size)
        for left, key, right, discounted in inequality.products:
            places = np.searchsorted(used, self._places[key])
            axes = "ab"[: places.ndim]
            outer = np.einsum(f"ai,{axes[-1]}{entry[-1]}->{axes}{entry}", left, right)
            rows = np.broadcast_to(places, outer.shape[: places.ndim])
            for row, matrices in zip(rows, outer, strict=True):
                parts[int(discounted), row] += matrices
        if inequality.diagonal:
            distinct = np.unique(np.moveaxis(parts, 2, 0).round(15), axis=0)
            return np.tile(used, (len(distinct), 1)), distinct[..., None, None]
        return used[None], (parts + parts.swapaxes(2, 3))[None] / 2

    def prove(self, rate: float) -> BlockCertificate | None:
        """Return a verified certificate of a rate, or ``None``."""
        return self._certify(rate, self._margin, [self._size], accuracy=0.1, least=0.0)

    def prove_floor(self, variance: float, heterogeneity: float) -> BlockCertificate | None:
        """Return a verified certificate of about the smallest floor, or ``None``."""
        costs = self._program.weigh_floor(variance, heterogeneity)
        total = sum(costs.values()) or 1.0
        floor = sum(cost / total * self._select(self._places[key]) for key, cost in costs.items())
        rows = [self._select(self._places["error",]), self._margin - _FLOOR_MARGIN * self._size]
        return self._certify(1.0, -self._margin - floor, rows, accuracy=1e-3, least=-math.inf)

    def _certify(
        self, rate: float, objective: Floats, rows: list[Floats], **ends: float
    ) -> BlockCertificate | None:
        """Maximize an objective while the first row is 1 and any other 0, and check the result."""
        cones = [Cones(places, A[:, 0] + rate**2 * A[:, 1]) for places, A in self._cones]
        vector = maximize(objective, cones, np.array(rows), np.eye(len(rows))[0], **ends)
        values = {key: vector[places] for key, places in self._places.items()}
        certificate = BlockCertificate(rate, self._program, values)
        return certificate if np.isfinite(vector).all() and certificate.verify() else None


def _number_entries(unknown: Unknown) -> Any:
    """Return a number from 0 on for each entry; those that symmetry makes equal share theirs."""
    numbers = np.arange(math.prod(unknown.shape)).reshape(unknown.shape)
    if unknown.kind != "free":
        numbers = np.minimum(numbers, numbers.T)
    return np.unique(numbers, return_inverse=True)[1].reshape(unknown.shape)


def bisect(
    prove: Callable[[float], _Proved | None], below: float, best: _Proved, tolerance: float
) -> _Proved:
    """Return the certificate of the smallest rate between one that has failed and a proved one."""
    while best.rate - below > tolerance * (1.0 - below):
        middle = (below + best.rate) / 2
        if (better := prove(middle)) is None:
            below = middle
        else:
            best = better
    return best


def _read(unknown: Any) -> Any:
    if isinstance(unknown, tuple):
        return tuple(map(_read, unknown))
    return unknown if isinstance(unknown, np.ndarray) else np.array(unknown.value)
