"""The stages of a proof on given graphs, within a budget of work."""

from __future__ import annotations

import math
from functools import cached_property
from typing import NamedTuple, final

from dectool.theory.proofs._block_certificate import BlockCertificate, Program, can_remember
from dectool.theory.proofs._block_slowest import search_blocks
from dectool.theory.proofs._blocks import refuse_size, split_ranks
from dectool.theory.proofs._cones import estimate_seconds
from dectool.theory.proofs._conserved_quantities import Limit
from dectool.theory.proofs._orbit import Orbit, find_orbit
from dectool.theory.proofs._phases import list_phases
from dectool.theory.proofs._slowest import SlowestProblem
from dectool.theory.proofs._solver import BlockProver, bisect
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs._system import LinearSystem
from dectool.topology import Schedule

_BUDGET = 2.5
"""Nominal time [s] of the solver for a proof. It follows from sizes, never from a clock."""
_LONGEST_SOLVE = 3.0
_TOLERANCE = 1e-3
"""Relative accuracy to which 1 - rate is maximized, if the budget allows."""


class Floor(NamedTuple):
    """A bound on the long-run mean squared error, with the σ² and ζ² of its problem."""

    certificate: BlockCertificate
    variance: float
    heterogeneity: float

    @property
    def value(self) -> float:
        """The bound."""
        return self.certificate.compute_floor(self.variance, self.heterogeneity)


class Restless(Refusal):
    """The algorithm has no resting orbit, and hence no rate, but it may have a floor."""


@final
class BlockAnalysis:
    """The counterpart of ``Analysis`` for the graphs of a schedule themselves.

    Raises:
        Refusal: The program is too large, or push-sum's weights have no limit.
    """

    def __init__(
        self, system: LinearSystem, schedule: Schedule, mu: float, L: float, *, quick: bool = False
    ) -> None:
        self.system = system
        self._mu = mu
        self._L = L
        self._quick = quick
        self._phases = list_phases(system, schedule, mu / L)
        self._blocks = split_ranks(self._phases)
        self._orbit = find_orbit(self._phases, self._blocks, floor=False)
        orbit = self._orbit or Orbit(optimal=False)
        self.limit = Limit((), (), orbit.optimal, orbit.common_start)
        self.period = len(self._phases.period)

    def count_conserved(self) -> int:
        """Return the number of conserved quantities of the mean and of one other block."""
        counts = [0, 0]
        for block in self._blocks:
            states, motions = block.motions[0].shape
            part = int(block.ones.any())
            counts[part] = max(counts[part], states - motions)
        return sum(counts)

    @cached_property
    def slowest(self) -> SlowestProblem:
        """The slowest quadratic problem that a search finds."""
        rate, levels = search_blocks(self._phases, self._blocks, unequal=not self._quick)
        h = self._mu * (1.0 - levels) / 2 + self._L * (1.0 + levels) / 2
        schedule = self._phases.schedule
        topology = schedule.at(0) if schedule.period == 1 else schedule
        return SlowestProblem(
            h,
            topology,
            rate,
            uses_gradient=self.system.uses_gradient,
            common_start=self.limit.common_start,
        )

    def find_best(self) -> tuple[BlockCertificate, float]:
        """Return the best certificate, and an infinite rate for other graphs."""
        best = self._minimize(_TOLERANCE)
        if best is None:
            raise Refusal(
                "no proof found",
                "all quadratics that were tried converge, but no Lyapunov function of the searched "
                "form decreases; that is common with large step sizes or strong compression",
            )
        return best, math.inf

    def prove_roughly(self, tolerance: float) -> float:
        """Return a proved rate, or infinity; for searches."""
        try:
            best = self._minimize(10 * tolerance)
        except Refusal:
            return math.inf
        return math.inf if best is None else best.rate

    def converges(self) -> bool:
        """Return whether some rate below 1 can be proved."""
        try:
            program = self._list_rate_programs()[-1]
        except Refusal:
            return False
        return BlockProver(program).prove(1.0 - 1e-3 * (1.0 - self.slowest.rate)) is not None

    def prove_floor(self, variance: float, heterogeneity: float) -> Floor:
        """Return the floor for the means σ² and ζ² over the ranks, or raise a ``Refusal``."""
        orbit = find_orbit(self._phases, self._blocks, floor=True)
        if orbit is None:
            raise Refusal(
                "no proof found",
                "the step does not rest at the optimum even if all local functions are equal",
            )
        programs = self._list_programs(orbit, floor=True)
        is_cheap = _estimate_seconds(programs[-1]) < _BUDGET / 10
        for program in programs[::-1] if is_cheap else programs:
            if certificate := BlockProver(program).prove_floor(variance, heterogeneity):
                return Floor(certificate, variance, heterogeneity)
        raise Refusal(
            "no proof found", "no Lyapunov function of the searched form bounds the error"
        )

    def _minimize(self, tolerance: float) -> BlockCertificate | None:
        programs = self._list_rate_programs()
        lower = self.slowest.rate
        left = _BUDGET
        # Often the slowest problem is the worst case, and one attempt settles it.
        below = lower + tolerance * (1.0 - lower)
        for program in programs:
            prover = BlockProver(program)
            if (best := prover.prove(below)) is not None:
                return best
            seconds = _estimate_seconds(program)
            left -= seconds

        def prove(rate: float) -> BlockCertificate | None:
            nonlocal left
            left -= seconds
            return prover.prove(rate) if left > 0.0 else None

        left = max(left, 2.5 * seconds)
        for share in (0.92, 0.5, 0.1, 0.01):
            rate = 1.0 - (share if left > 2 * seconds else min(share, 0.1)) * (1.0 - lower)
            if (best := prove(rate)) is not None:
                return bisect(prove, below, best, tolerance)
            below = rate
        best = prove(1.0 - 1e-4 * (1.0 - lower))
        return best and bisect(prove, below, best, tolerance)

    def _list_rate_programs(self) -> list[Program]:
        if self.slowest.rate > 1.0 - 1e-9:
            raise self._refuse_slowest()
        if self._orbit is None:
            raise Restless(
                "no proof found",
                "no state was found at which the step rests for all draws, and any compressors "
                "get zeros, so the iterates may keep moving",
            )
        return self._list_programs(self._orbit, floor=False)

    def _refuse_slowest(self) -> Refusal:
        operators = self.system.operators
        if any(operator.spread for operator in operators):
            return Refusal(
                "no proof found",
                "the state does not contract with the worst compressor, regularizer or delay of "
                f"the class, although a real run may converge: {self.slowest!r}",
            )
        if self.slowest.rate < 1.0 + 1e-6:
            has_weight = any(operator.kind == "weight" for operator in operators)
            advice = "; keep the numerators of push-sum in the state, instead of the ratios"
            return Refusal(
                "no proof found",
                f"a part of the state does not contract on {self.slowest!r}, although a run may "
                f"converge if that part is conserved{advice if has_weight else ''}",
            )
        sense = " in mean square" if self._phases.is_random else ""
        return Refusal("diverges", f"the state grows{sense} on proof.slowest: {self.slowest!r}")

    def _list_programs(self, orbit: Orbit, *, floor: bool) -> list[Program]:
        """Return the programs that are worth their time, the simplest first."""
        programs = [Program(self._phases, self._blocks, orbit, 0, floor=floor)]
        seconds = _estimate_seconds(programs[0])
        if seconds > _LONGEST_SOLVE:
            raise refuse_size(self._phases)
        if can_remember(self._phases, orbit):
            larger = Program(self._phases, self._blocks, orbit, 1, floor=floor)
            # Memory is almost free if the state holds the last gradient.
            if seconds > _BUDGET / 20 and _estimate_seconds(larger) < 1.3 * seconds:
                return [larger]
            if _estimate_seconds(larger) < _BUDGET / 4:
                programs.append(larger)
        return programs


def _estimate_seconds(program: Program) -> float:
    return estimate_seconds(program.unknowns, program.inequalities, len(program.phases.period))
