"""The state at which a run comes to rest, and the Jacobian there, for steps that are not affine.

Which projections and clips are active at the limit, and often the limit itself, depend on the
path. So the algorithm runs from its starting points on the problem's own gradients. Newton's method
shortens a slow run only once the Jacobian at its result describes the rest of the path. For a large
state, or one that the user gives, it covers only the last thousandth of the state's size.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NoReturn, final

import numpy as np

from dectool._display._progress import progress_bar, refresh_progress
from dectool._utils._types import Array, Floats
from dectool.algorithms import State
from dectool.errors import ArgumentError
from dectool.theory._diagonal_blocks import (
    EIGENVALUE_SECONDS,
    BasisChange,
    split_fields,
    visit,
)
from dectool.theory._jacobian import Jacobian, Neighborhood, evaluate
from dectool.theory._newton import find_fixed_point
from dectool.theory._operator import Operator, matrix_fits
from dectool.theory._period_map import PeriodMap
from dectool.topology.spectra._conserved import CONSERVED, nonconserved_basis

_MOST = 2**15
"""Steps after which a run that is not at rest is given up."""

_FIRST_REVIEW = 32
"""Periods until the progress is first reviewed; each later review takes twice as many."""

_PATIENCE = 1024
"""Periods before a run that oscillates without progress is given up."""

_AT_REST = 1e-14
"""Motion in a period, relative to the state, at which a run is at rest."""

_ROUNDING = 1e-11
"""Relative motion that is taken for rounding error if it does not decrease."""

_LINEAR = 1e-2
"""Error of the Jacobian's prediction, relative to the motion, up to which a run follows it."""

_NEAR = 1e-3
"""Distance from a fixed point, relative to the state, within which a run is taken to end there."""


class NoRateError(ArgumentError):
    """The run of a step that is not affine has no limit, or the step has no Jacobian there."""


@final
@dataclass(frozen=True, eq=False)
class Rest:
    """The end of a run.

    Attributes:
        state: The fixed point s, shape (N,).
        jacobian: The Jacobian of a period there.
        tolerance: Relative distance from 1 within which its eigenvalues count as conserved.
        linear_from: Step from which the run follows the Jacobian.
    """

    state: Floats
    jacobian: Jacobian
    tolerance: float
    linear_from: int


def find_rest(period: PeriodMap, first: list[State], seconds: float) -> Rest:
    """Continue a run from the states of its warm-up, and return its end.

    The Jacobian is a dense matrix if that takes at most ``seconds``.

    Raises:
        NoRateError: The run diverges, cycles, drifts or keeps moving, or its limit is at a kink.
        ArgumentError: The step depends on its number.
    """
    return _RestSearch(period, first[0]["x"], first[-1], len(first) - 1, seconds).finish()


def check_rest(period: PeriodMap, x0: Floats, state: State, step: int, seconds: float) -> Rest:
    """Return the fixed point at which a run from x0 has ended, after ``step`` steps.

    Raises:
        NoRateError: The state is not near a fixed point, or that is at a kink.
        ArgumentError: The step depends on its number.
    """
    return _RestSearch(period, x0, state, step, seconds).confirm()


@final
class _RestSearch:
    def __init__(
        self, period: PeriodMap, x0: Floats, state: State, steps: int, seconds: float
    ) -> None:
        self._period = period
        self._seconds = seconds
        self._state = state
        self._s = period.pack(self._state)
        self._motion = np.zeros_like(self._s)
        self._warm_steps = steps
        self._count = 0
        self._peak = _size(x0)
        # The number of a period and the states at its two ends, at growing intervals.
        self._samples: list[tuple[int, Floats, Floats]] = []

    def confirm(self) -> Rest:
        """Return the fixed point next to the state."""
        self._check_period(self._s)
        motion = self._advance()
        limit, is_found = self._polish()
        if not is_found:
            distance = _size(limit - self._s)
            left = f", and is about {distance:.3g} from its limit" if distance > motion else ""
            raise NoRateError(
                f"at is not at rest: {self._fastest()} still moves by {motion:.3g} in "
                f"{self._period.period} step(s) of {self._period.algorithm.name}{left}; continue "
                "the run with solve(..., resume=history), and pass the same algorithm, problem "
                "and topology to both. If an affine step follows a moving trajectory, omit at"
            )
        self._s = limit
        return self._rest_here()

    def _polish(self) -> tuple[Floats, bool]:
        """Return the result of Newton's method, and whether it is a fixed point near the state."""
        size = max(_size(self._s), min(self._peak, 1.0))
        if not _size(self._motion) <= _NEAR * size:
            return self._s, False
        if _size(self._motion) <= _AT_REST * self._scale(self._s):
            return self._s, True

        def linearize(s: Floats) -> Operator:
            return Neighborhood(self._period, s, self._scale(s)).operator()

        step = partial(evaluate, self._period)
        limit, is_found = find_fixed_point(step, linearize, self._s, 1e-4, _NEAR * size)
        # A state that tends to zero has no rounding error of its own to end at.
        is_still = _size(step(limit) - limit) <= _AT_REST * size
        return limit, (is_found or is_still) and _size(limit - self._s) <= _NEAR * size

    def finish(self) -> Rest:
        """Run on until the state is at rest."""
        with progress_bar(None if self._is_large else False, "run to rest", _MOST) as advance:
            return self._finish(advance)

    @property
    def _is_large(self) -> bool:
        """Whether Newton's method with a dense Jacobian takes too long."""
        return EIGENVALUE_SECONDS * len(self._s) ** 3 > self._seconds

    def _finish(self, advance: Callable[[int], None]) -> Rest:
        self._check_finite()
        self._check_period(self._s)
        stop, before = _FIRST_REVIEW, math.inf
        while True:
            mark, begun = self._s, self._count
            largest = path = 0.0
            while self._count < stop:
                motion = self._advance()
                advance(self._step)
                refresh_progress()
                if motion <= _AT_REST * self._scale(self._s):
                    return self._rest_here()
                if _size(self._s - mark) <= 1e-9 * motion and not self._is_rounding(motion):
                    steps = (self._count - begun) * self._period.period
                    self._refuse(f"its run ends in a cycle of {steps} steps", "use a smaller lr")
                largest = max(largest, motion)
                path += motion
            is_stuck = largest >= 0.999 * before and _size(self._s - mark) <= 0.1 * path
            if is_stuck and self._is_rounding(largest):
                return self._rest_here()
            self._check_drift()
            is_near = largest < before and motion <= 1e-3 * _NEAR * self._scale(self._s)
            if self._is_large and is_near and (rest := self._finish_by_products()):
                return rest
            # A Jacobian costs as much as 2 N periods.
            if stop >= 4 * len(mark) and largest < before and (rest := self._leap()):
                return rest
            if (is_stuck and stop >= _PATIENCE) or stop * self._period.period >= _MOST:
                self._refuse(
                    f"its run does not come to rest within {self._step} steps: "
                    f"{self._fastest()} still changes by {largest:.3g}",
                    "use a smaller lr" if is_stuck else "",
                )
            stop *= 2
            before = largest

    @property
    def _step(self) -> int:
        return self._warm_steps + self._count * self._period.period

    def _scale(self, s: Floats) -> float:
        """Return the size of a state, or that of the run if the state tends to zero."""
        usual = min(self._peak, 1.0) or 1.0
        return _size(s) if _size(s) > 1e-6 * usual else usual

    def _is_rounding(self, motion: float) -> bool:
        return motion <= _ROUNDING * self._scale(self._s)

    def _advance(self) -> float:
        """Take a period, and return the largest change of an entry."""
        before = self._s
        self._period.share(self._state)
        self._state = self._period.run(self._state, self._count)[-1]
        if not self._period.fits(self._state):
            self._period.refuse_changes(self._period.changes(self._state))
        self._s = self._period.pack(self._state)
        if not self._samples or self._count >= 1.05 * self._samples[-1][0]:
            self._samples.append((self._count, before, self._s))
        self._count += 1
        self._check_finite()
        self._peak = max(self._peak, _size(self._s))
        self._motion = self._s - before
        return _size(self._motion)

    def _check_finite(self) -> None:
        size = _size(self._s)
        if math.isnan(size):
            self._refuse(
                f"its state contains NaN after {self._step} steps",
                "pass an x0 at which the step is defined to theory.predict",
            )
        if size > 1e100:
            self._refuse(f"its run diverges within {self._step} steps", "use a smaller lr")

    def _check_period(self, s: Floats) -> None:
        after = evaluate(self._period, s)
        if np.isfinite(after).all():
            self._period.check_period(s, after)

    def _check_drift(self) -> None:
        """Refuse a motion that stays the same however far it goes; that of a clip ends."""
        for periods in 4.0 ** np.arange(16):
            ahead = self._s + periods * self._motion
            error = _size(evaluate(self._period, ahead) - ahead - self._motion)
            if not error <= 1e-4 * _size(self._motion):
                return
        self._refuse(
            f"its run does not come to rest: {self._fastest()} drifts by the same amount in each "
            "period"
        )

    def _fastest(self) -> str:
        """Return the name of the array that moves most."""
        motions = split_fields(self._period.fields, self._motion)
        return max(motions, key=lambda name: _size(motions[name]))

    def _rest_here(self) -> Rest:
        self._period.refuse_changes(self._period.changes(self._state))
        jacobian = Neighborhood(self._period, self._s, self._scale(self._s)).jacobian(self._seconds)
        if jacobian is None:
            self._refuse(
                "it has a kink or a jump at the limit of its run, or within a millionth of the "
                "state's size, where its one-sided Jacobians differ; rounding to float32 is one too"
            )
        return self._conclude(self._s, jacobian)

    def _conclude(self, limit: Floats, jacobian: Jacobian) -> Rest:
        # A step size that depends on the step number has no effect at the limit itself.
        self._check_period(limit + 1e-2 * self._scale(limit) * np.cos(np.arange(len(limit))))
        periods, strays = 0, False
        for count, before, after in self._samples:
            if strays:
                periods = count
            strays = not self._follows(limit, jacobian, before, after)
        linear_from = self._warm_steps + (self._count if strays else periods) * self._period.period
        return Rest(limit, jacobian, _tolerance(jacobian), linear_from)

    def _follows(self, limit: Floats, jacobian: Jacobian, before: Floats, after: Floats) -> bool:
        """Return whether the Jacobian at the limit predicts a period."""
        error = _size(limit + jacobian.matrix @ (before - limit) - after)
        return error <= _LINEAR * _size(after - before) + _ROUNDING * self._scale(limit)

    def _finish_by_products(self) -> Rest | None:
        """Return the fixed point next to the state, if it is smooth and attracts."""
        if self._period.changes(self._state):
            return None
        here = Neighborhood(self._period, self._s, self._scale(self._s)).operator()
        # A dense Jacobian with small blocks is taken where the run itself ends.
        if here.is_cheap_to_build(self._seconds, lambda: BasisChange({})):
            return None
        limit, is_found = self._polish()
        if not is_found:
            return None
        jacobian = Neighborhood(self._period, limit, self._scale(limit)).jacobian(0.0)
        if jacobian is None or not isinstance(jacobian.matrix, Operator):
            return None
        return self._conclude(limit, jacobian) if jacobian.matrix.rate.value < 1.0 else None

    def _leap(self) -> Rest | None:
        """Return the end of the run by Newton's method, if the rest of the path is linear."""
        if self._period.changes(self._state) or not matrix_fits(len(self._s)):
            return None
        here = Neighborhood(self._period, self._s, self._scale(self._s)).jacobian()
        if here is None or isinstance(here.matrix, Operator):
            return None
        basis = nonconserved_basis(here.matrix, _tolerance(here))
        limit = self._solve(here.matrix, basis)
        if limit is None:
            return None
        scale = self._scale(limit)
        jacobian = Neighborhood(self._period, limit, scale).jacobian()
        if jacobian is None or isinstance(jacobian.matrix, Operator):
            return None
        # Newton's method keeps a conserved quantity only if that is linear on the way.
        final = nonconserved_basis(jacobian.matrix, _tolerance(jacobian))
        way = self._s - limit
        if _size(way - final @ (final.T @ way)) > 1e-8 * scale:
            return None
        if not _size(np.linalg.eigvals(final.T @ jacobian.matrix @ final)) < 1.0:
            return None
        turn = BasisChange(self._period.fields)
        for s in visit(jacobian.matrix, limit - jacobian.matrix @ limit, self._s, turn):
            if not self._follows(limit, jacobian, s, evaluate(self._period, s)):
                return None
        return self._conclude(limit, jacobian)

    def _solve(self, matrix: Floats, basis: Floats) -> Floats | None:
        """Return the fixed point that Newton's method reaches with one Jacobian, if it does."""
        inverse = basis @ np.linalg.solve(basis.T @ (basis - matrix @ basis), basis.T)
        s, residual = self._s, evaluate(self._period, self._s) - self._s
        for _ in range(50):
            closer = s + inverse @ residual
            left = evaluate(self._period, closer) - closer
            if not _size(left) < 0.5 * _size(residual):
                break
            s, residual = closer, left
        floor = _AT_REST * self._scale(s) * max(1.0, float(np.abs(matrix).sum(axis=1).max()))
        return s if _size(residual) <= floor else None

    def _refuse(self, reason: str, remedy: str = "") -> NoReturn:
        remedy = f"{remedy}, or " if remedy else ""
        raise NoRateError(
            f"{self._period.algorithm.name} is not affine in its state, and {reason}, so no rate "
            f"is predicted; {remedy}measure it with dectool.solve"
        )


def _tolerance(jacobian: Jacobian) -> float:
    return max(CONSERVED, 3.0 * jacobian.error)


def _size(array: Array) -> float:
    return float(np.abs(array).max(initial=0.0))
