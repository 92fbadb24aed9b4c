"""Mean-square results for a problem on a random schedule, with standard errors if it is sampled.

A result is a function of the graphs' probabilities. For a small state, its standard error comes
from halves of the sample, and includes the bias. For a large state, where each half would take
seconds, it is the first-order one: the standard deviation of the derivatives by the drawn graphs'
probabilities, over the root of the number of draws.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cached_property
from typing import Any, cast, final

import numpy as np

from dectool._runtime._run import run
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems._memory import check_memory
from dectool.theory._arguments import Floats, Ints, check_algorithm, check_problem
from dectool.theory._linearize import as_quadratic, is_quadratic
from dectool.theory._period_map import PeriodMap
from dectool.theory._probe import check_setting
from dectool.theory._split import warn_if_slow
from dectool.theory.random_graphs._decay import Decay
from dectool.theory.random_graphs._errors import Moments, StepMaps, find_limit
from dectool.theory.random_graphs._moments import check_size, multiply
from dectool.theory.random_graphs._steps import Step, StepReader
from dectool.topology import Schedule, Topology, as_schedule
from dectool.topology._estimate import Estimate
from dectool.topology.schedules._sample import Sample, sample_graphs

_LISTED = 4096
"""Largest number of graphs that are listed exactly."""
_DRAWS = 2000
_ROWS = 64_000
"""Largest product of n d and the number of distinct graphs in a sample."""
_FEWEST = 200
"""Distinct graphs that a sample may have in any case."""
_SMALL = 128
"""Largest state for which a result is computed again on halves of the sample."""
_SLOPES = 32
"""Draws at which derivatives are taken; they give a standard error to about 15%."""


def resolve_graphs(
    who: str, algorithm: Algorithm, problem: Problem, topology: Topology | Schedule
) -> Schedule | RandomGraphs:
    """Return the distribution of a random schedule, and any other topology as a schedule.

    Raises:
        ArgumentError: The problem is too large for memory, or has no quadratic model.
        TopologyError: The draws are evidently not independent.
    """
    check_algorithm(algorithm)
    check_problem(problem)
    schedule = as_schedule(topology)
    if schedule.period is not None:
        return schedule
    unknowns = problem.size * problem.dim
    check_size(unknowns)
    sample = sample_graphs(who, schedule, most=_LISTED, draws=_DRAWS)
    if sample.is_exact and len(sample.graphs) == 1:
        return Schedule(sample.graphs.__getitem__, size=schedule.size, period=1, name=schedule.name)
    most = max(_FEWEST, _ROWS // unknowns)
    if sample.draws is not None and len(sample.graphs) > most:
        draws = sample.draws[: np.argmax(sample.draws == most)]
        sample = Sample(sample.graphs[:most], np.bincount(draws) / len(draws), draws)
    return RandomGraphs(problem, schedule, sample)


@final
class RandomGraphs:
    """A problem and the graphs of a random schedule, on which algorithms are analyzed."""

    def __init__(self, problem: Problem, schedule: Schedule, sample: Sample) -> None:
        self.problem = problem
        self.model = as_quadratic(problem)
        self.schedule = schedule
        self.sample = sample
        self._verified: dict[type, set[int]] = {}

    def analyze(
        self, algorithm: Algorithm, noise: Floats | None = None, x0: Any = None
    ) -> Analysis:
        """Extract the steps of an algorithm.

        Args:
            algorithm: The algorithm.
            noise: Standard deviations of the gradients, (n d,); ``None`` for the rate alone.
            x0: Starting points; default: the problem's own.

        Raises:
            ArgumentError: The step is not affine, or the quadratic model does not describe it.
        """
        start = check_setting(algorithm, self.problem, x0, noise is not None)
        is_local = algorithm.uses_gradient and not is_quadratic(self.problem, self.model, start)
        if is_local and noise is not None:
            raise self._not_quadratic("the mean square of a run follows no linear recursion")
        verified = self._verified.setdefault(type(algorithm), set())
        found: list[list[Step]] = []

        def program(comm: Communicator) -> None:
            period = PeriodMap(comm, algorithm, self.problem, self.model, self.schedule)
            with np.errstate(all="ignore"):
                found.extend(StepReader(comm, period, self.sample, start, noise, verified).read())

        run(program, self.problem.size, backend="stacked", topology=self.schedule)
        first, steps = found
        warn_if_slow(steps[-1].after.size, times=10)
        if is_local and not self._rests_at_optimum(steps):
            raise self._not_quadratic(
                f"its linearization at the optimum does not describe {algorithm.name}, which does "
                f"not come to rest there on {self.schedule.name}"
            )
        return Analysis(self.sample, first, steps, start, self.model.optimum.reshape(-1))

    def _rests_at_optimum(self, steps: list[Step]) -> bool:
        """Return whether the mean's limit has x = x*, and no graph moves it."""
        layout = steps[-1].after
        warm = layout.pack(layout.example)
        z = find_limit(multiply(s.linear.combine(self.sample.probabilities) for s in steps), warm)
        slack = 1e-7 * max(np.abs(z).max(), np.abs(warm).max())
        for step in steps:
            images = (step.linear.stack @ z).reshape(step.linear.count, -1)
            z = images[0]
            distance = step.after.unpack(z)["x"] - self.model.optimum.reshape(-1)
            if max(np.abs(images - z).max(), np.abs(distance).max()) > slack:
                return False
        return True

    def _not_quadratic(self, consequence: str) -> ArgumentError:
        return ArgumentError(
            f"{self.problem.name} is not quadratic, so {consequence}; pass "
            "theory.linearize(problem) for an approximation, or measure it with dectool.solve"
        )


@final
class Analysis:
    """The results for one algorithm. Methods that take probabilities return plain numbers."""

    def __init__(
        self, sample: Sample, first: list[Step], period: list[Step], x0: Floats, optimum: Floats
    ) -> None:
        self._sample = sample
        self._first = first
        self._period = period
        self._x0 = x0
        self._optimum = optimum
        self._size = period[-1].after.size
        self._tolerance = 1e-11 if sample.is_exact else 1e-5
        self._is_costly = not sample.is_exact and self._size > _SMALL

    @cached_property
    def _decay(self) -> Decay:
        return Decay(self._period)

    @cached_property
    def _run(self) -> StepMaps:
        return StepMaps(self._first, self._period, self._sample.probabilities)

    def compute_rate(self, p: Floats) -> float:
        """Return the mean-square rate per step."""
        return self._decay.compute_rate(p, self._tolerance)

    def estimate_rate(self) -> float:
        """Return the rate on the schedule."""
        if not self._is_costly:
            return cast("float", self._sample.estimate(self.compute_rate))
        return self._propagate(lambda p, some: self._decay.differentiate(p, self._tolerance, some))

    def compute_error(self, p: Floats, steps: int, *, explicit: bool = False) -> float:
        """Return the mean squared error; see :meth:`Moments.compute_error`."""
        with np.errstate(all="ignore"):
            return self._build_moments(p).compute_error(steps, self._optimum, explicit=explicit)

    def estimate_error(self, steps: int) -> float:
        """Return the mean squared error on the schedule."""
        if not steps:
            return float(np.sum((self._x0 - self._optimum) ** 2)) / len(self._x0)
        if not self._is_costly or steps < len(self._run.steps):
            return cast("float", self._sample.estimate(lambda p: self.compute_error(p, steps)))
        return self._propagate(
            lambda p, some: self._build_moments(p).differentiate(steps, self._optimum, some)
        )

    def is_damped(self) -> bool:
        """Return whether a run forgets its graphs and its noise."""
        return self._build_moments(self._sample.probabilities).is_damped(self._decay)

    def compute_covariance(self, p: Floats) -> Floats:
        """Return the steady-state covariance of the iterates, (n d, n d)."""
        return self._build_moments(p).compute_covariance(self._decay)

    def check_explicit(self, horizons: int) -> None:
        """Check the size of the Kronecker matrix, whose powers are needed for several horizons."""
        check_kronecker(self._size)
        warn_if_slow(self._size**2 // 2, times=horizons // 4)

    def _build_moments(self, p: Floats) -> Moments:
        return Moments(self._run, p, self._tolerance)

    def _propagate(self, differentiate: Callable[[Floats, Ints], tuple[float, Floats]]) -> Estimate:
        """Return a result with its first-order standard error."""
        p = self._sample.probabilities
        draws = np.asarray(self._sample.draws)
        some, weights = np.unique(draws[:_SLOPES], return_counts=True)
        if len(p) <= 2 * _SLOPES:
            some, weights = np.unique(draws, return_counts=True)
        with np.errstate(all="ignore"):
            value, slopes = differentiate(p, some)
            error = math.sqrt(np.cov(slopes, fweights=weights) / len(draws))
        return Estimate(value, error if math.isfinite(error) else math.inf)


def check_kronecker(unknowns: int) -> None:
    """Raise ArgumentError unless memory holds the Kronecker matrix of a state, and three copies."""
    check_memory(
        4 * 8 * (unknowns + 1) ** 4,
        f"the Kronecker matrix of at least {unknowns:,} state variables",
        "use fewer ranks or variables, or compare theory.mean_square_error at some horizons",
    )
