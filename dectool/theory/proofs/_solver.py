"""Searches a certificate, and the smallest rate that has one."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import final

from dectool._display._progress import refresh_progress
from dectool._utils._types import Floats
from dectool.theory.proofs._block_certificate import BlockCertificate, Key, Program
from dectool.theory.proofs._certificate import Ansatz, Certificate, build_windows
from dectool.theory.proofs._clarabel import MarginProgram
from dectool.theory.proofs._cones import ConeProgram
from dectool.theory.proofs._conserved_quantities import Limit
from dectool.theory.proofs._system import LinearSystem

_FLOOR_MARGIN = 1e-9
_SLOWEST = 1.0 - 1e-9


@final
class Prover:
    """The semidefinite program of a system, with the rate as a parameter.

    The solver's status is ignored: a certificate counts if and only if it passes its own check.
    """

    def __init__(self, system: LinearSystem, limit: Limit, mu: float, ansatz: Ansatz) -> None:
        self._system = system
        self._ansatz = ansatz
        self._windows = build_windows(system, limit, mu / system.gradient_unit, ansatz)
        self._program = MarginProgram(self._windows)

    def prove(self, rate: float) -> Certificate | None:
        """Return a verified certificate of a rate, or ``None``."""
        refresh_progress()
        bands = tuple((band.low, band.high) for band in self._ansatz.bands)
        create = partial(Certificate, rate, self._ansatz.memory, bands, self._system, self._windows)
        return next(filter(Certificate.verify, map(create, self._program.solve(rate))), None)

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


def bisect[Proved: (Certificate, BlockCertificate)](
    prove: Callable[[float], Proved | None], below: float, best: Proved, tolerance: float
) -> Proved:
    """Return the certificate of the smallest rate between one that has failed and a proved one."""
    while best.rate - below > tolerance * (1.0 - below):
        middle = (below + best.rate) / 2
        if (better := prove(middle)) is None:
            below = middle
        else:
            best = better
    return best
