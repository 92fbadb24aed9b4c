"""A short real run, with which a proof or a tuned value is checked before it is returned.

Its length follows from sizes and counts, never from a clock, so that the result is reproducible.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any, final

import numpy as np

from dectool._solve._solve import solve
from dectool._solve.pilot._silenced_run import hide_effects
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.history import History
from dectool.problems import Composite, Problem
from dectool.problems.objectives._modified import Noisy
from dectool.topology import Schedule

_BUDGET = 1.0
"""Nominal time [s] of a run."""
_FEWEST_PERIODS = 8
_ROUNDING = 1e-5
"""Relative motion that counts as rest; a problem may compute in float32."""
_NEWTON_COST = 20
"""Gradients that a proximal step or a conjugate is taken to cost."""


@final
@dataclass(frozen=True, eq=False)
class Trial:
    """The iterates of a run.

    Attributes:
        iterates: Those at the start and after each period, (records, n, d).
        period: Steps between two records.
    """

    iterates: Floats
    period: int

    @property
    def steps(self) -> int:
        """The length of the run."""
        return self.period * (len(self.iterates) - 1)

    @property
    def overflows(self) -> bool:
        """Whether an iterate is not finite, or its square is not."""
        return not np.abs(self.iterates).max() < 1e150

    @cached_property
    def motions(self) -> Floats:
        """The largest change of an entry in each period; it vanishes at the rate of the run."""
        return np.asarray(np.abs(np.diff(self.iterates, axis=0)).max(axis=(1, 2)))

    @property
    def rounding(self) -> float:
        """A motion that rounding errors can explain."""
        return _ROUNDING * float(np.abs(self.iterates).max())


def remove_noise(problem: Problem) -> Problem:
    """Return a problem without the noise of ``with_noise``, unless a penalty was added to that."""
    if isinstance(problem, Noisy):
        return remove_noise(problem._base)
    if type(problem) is Composite and problem.smooth._variance:
        return Composite(remove_noise(problem.smooth), problem.regularizer)
    return problem


def run_trial(
    algorithm: Algorithm,
    problem: Problem,
    schedule: Schedule,
    period: int,
    steps: int,
    x0: Any = None,
) -> Trial | None:
    """Run up to about ``steps`` steps of ``solve``, without output or side effects.

    Returns:
        The run, or ``None`` if it is too costly or cannot be made, which contradicts nothing.
    """
    iterates: list[Floats] = []

    def keep(X: Any) -> float:
        iterates.append(np.array(X, np.float64).reshape(problem.size, -1))
        return 0.0

    def run(**options: Any) -> History:
        with hide_effects((algorithm, problem if problem._has_own_code else None, schedule)):
            return solve(
                algorithm,
                problem,
                topology=schedule,
                x0=x0,
                optimum=False,
                check=False,
                progress=False,
                **options,
            )

    try:
        affordable = int(_BUDGET / (period * _estimate_step(algorithm, problem, run(steps=1))))
        if affordable < _FEWEST_PERIODS:
            return None
        periods = min(affordable, max(steps // period, _FEWEST_PERIODS))
        history = run(steps=periods * period, record_every=period, metrics={"kept": keep})
    except Exception:  # the run may need further arguments; if not, solve reports the error
        return None
    if history.step < periods * period:
        keep(np.full_like(history.x, np.inf))
    return Trial(np.array(iterates), period)


def _estimate_step(algorithm: Algorithm, problem: Problem, probe: History) -> float:
    """Return the nominal time [s] of a step and its record, from a run of one step."""
    seconds = 2e-4 + 1e-7 * problem.size * problem.dim + 2e-9 * probe.last["bytes"]
    seconds += 5e-5 * probe.last["communication_rounds"]
    gradients = 2e-9 * probe.last["gradients"] * problem.dim
    if problem._has_own_code:
        gradients += 1e-4 * problem.size
    if algorithm.oracle != "gradient":
        gradients *= _NEWTON_COST * problem.dim
    if probe.about["backend"] == "sim":
        seconds += 2e-4 * problem.size
    return float(seconds + gradients)
