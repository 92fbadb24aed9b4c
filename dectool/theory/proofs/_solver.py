"""Searches a certificate, and the smallest rate that has one."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any, TypeVar, final

import numpy as np

from dectool._display._progress import refresh_progress
from dectool._utils._optional import require
from dectool.theory._arguments import Floats
from dectool.theory.proofs._block_certificate import BlockCertificate, Key, Program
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
from dectool.theory.proofs._cones import ConeProgram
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
        refresh_progress()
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
    """Like :class:`Prover`, for a program on given graphs."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._cones = ConeProgram(program.unknowns, program.inequalities)

    def prove(self, rate: float) -> BlockCertificate | None:
        """Return a verified certificate of a rate, or ``None``."""
        return self._verify(rate, self._cones.maximize_margin(rate))

    def prove_floor(self, variance: float, heterogeneity: float) -> BlockCertificate | None:
        """Return a verified certificate of about the smallest floor, or ``None``."""
        costs = self._program.weigh_floor(variance, heterogeneity)
        return self._verify(1.0, self._cones.minimize(costs, _FLOOR_MARGIN))

    def _verify(self, rate: float, values: dict[Key, Floats] | None) -> BlockCertificate | None:
        certificate = values and BlockCertificate(rate, self._program, values)
        return certificate if certificate and certificate.verify() else None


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
