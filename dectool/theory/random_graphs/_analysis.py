"""Mean-square results for a problem on a random schedule, with standard errors if it is sampled.

A result is a function of the graphs' probabilities. Its standard error comes from halves of the
sample, and includes the bias.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cached_property
from typing import Any, cast, final

import numpy as np

from dectool._runtime._run import run
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems._memory import check_memory
from dectool.theory._affine_map import check_setting
from dectool.theory._diagonal_blocks import warn_if_slow
from dectool.theory._linearize import as_quadratic, is_quadratic
from dectool.theory._period_map import WARM, PeriodMap
from dectool.theory._shared_coin import OVER_SEEDS, Coin, NoSingleMatrixError, create_draw_error
from dectool.theory._slow_modes import check_graphs
from dectool.theory.random_graphs._decay import Decay
from dectool.theory.random_graphs._errors import Moments, StepMaps, find_limit
from dectool.theory.random_graphs._law_moments import Variance
from dectool.theory.random_graphs._moments import multiply
from dectool.theory.random_graphs._steps import NeedsSampleError, Step, StepReader
from dectool.topology import Schedule
from dectool.topology._estimate import Estimate, EstimatedArray
from dectool.topology.schedules._sample import Sample
from dectool.topology.spectra._rounding_error import refuse_uncertain

_ROWS = 64_000
"""Largest product of n d and the number of distinct graphs in a sample."""
_FEWEST = 200
"""Distinct graphs that a sample may have in any case."""
_SMALL = 128
"""Largest state whose standard error comes from 16 splits into halves; a larger one gets two."""


def find_coin(algorithm: Algorithm, problem: Problem, schedule: Schedule) -> Coin:
    """Return what the first steps of an algorithm show of a shared coin.

    Raises:
        NoSingleMatrixError: They draw anything else, or depend on their number.
    """
    coin = Coin(algorithm.name)
    start = check_setting(algorithm, problem, None, noise=False)

    def program(comm: Communicator) -> None:
        period = PeriodMap(comm, algorithm, problem, as_quadratic(problem), schedule, coin=coin)
        for coin.side in (0, 1):
            state: Any = start
            for k in range((WARM + 1) * period.period):
                with np.errstate(all="ignore"):
                    state = period.step_on(schedule.at(k), state, k, {})
            if not coin.chances:
                break

    run(program, problem.size, backend="stacked", topology=schedule)
    if coin.chances and not math.isclose(sum(coin.chances.values()), 1.0):
        raise create_draw_error(algorithm.name)
    return coin


@final
class RandomGraphs:
    """A problem and the graphs of a schedule, on which algorithms are analyzed.

    Args:
        problem: The problem.
        schedule: The schedule, which has a period only if the algorithms have a coin.
        sample: Its graphs; of draws, only as many are used as the problem's size allows.
        variance: That of its law, if the sample has only the mean graph with a probability.
        has_coin: Whether the algorithms flip a shared coin.
    """

    def __init__(
        self,
        problem: Problem,
        schedule: Schedule,
        sample: Sample,
        variance: Variance | None = None,
        *,
        has_coin: bool = False,
    ) -> None:
        self.problem = problem
        self.model = as_quadratic(problem)
        self.schedule = schedule
        self.sample = sample.truncate(max(_FEWEST, _ROWS // (problem.size * problem.dim)))
        self.variance = variance
        self._all_draws = sample
        self._has_coin = has_coin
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
            NeedsSampleError: The schedule's law does not suffice.
        """
        start = check_setting(algorithm, self.problem, x0, noise is not None)
        is_local = algorithm.uses_gradient and not is_quadratic(self.problem, self.model, start)
        if is_local and noise is not None:
            raise self._not_quadratic("the mean square of a run follows no linear recursion")
        verified = self._verified.setdefault(type(algorithm), set())
        found: list[list[Step]] = []
        coin = find_coin(algorithm, self.problem, self.schedule) if self._has_coin else None
        sides = np.array([*coin.chances.values()] if coin and coin.chances else [1.0])
        p = _weigh_outcomes(sides, self.sample.probabilities)

        def program(comm: Communicator) -> None:
            period = PeriodMap(comm, algorithm, self.problem, self.model, self.schedule, coin=coin)
            setting = self.sample.graphs, p, start, noise, verified, self.variance
            with np.errstate(all="ignore"):
                found.extend(StepReader(comm, period, *setting, self._check_sample).read())

        try:
            run(program, self.problem.size, backend="stacked", topology=self.schedule)
        except Exception as error:
            if self.variance is None or isinstance(error, NoSingleMatrixError):
                raise
            raise NeedsSampleError from error  # a step need not work on the mean graph
        if coin and coin.chances and len(sides) == 1:  # only some states or graphs flip it
            raise create_draw_error(algorithm.name)
        first, steps = found
        warn_if_slow(steps[-1].after.size, times=10)
        if is_local and not self._rests_at_optimum(steps, p):
            raise self._not_quadratic(
                f"its linearization at the optimum does not describe {algorithm.name}, which does "
                f"not come to rest there on {self.schedule.name}"
            )
        return Analysis(self, sides, first, steps, start)

    def _check_sample(self, size: int) -> None:
        """Refuse a sample that separates ranks which all draws connect; its error is unknown."""
        if self.sample.is_exact:
            return
        # A small state has enough halves for a disconnected one to show in the standard error.
        parts = [self.sample.probabilities] if size <= _SMALL else self.sample.list_halves(2)
        count = max(map(self.sample.count_components, parts))
        if count > self._all_draws.count_components(self._all_draws.probabilities):
            raise ArgumentError(
                f"a sample of {len(self.sample.graphs):,} graphs of {self.schedule.name} is too "
                f"small for {self.problem.size} ranks: half of it leaves at least {count} "
                "components that further draws connect. No sample is needed if the schedule has a "
                "law, as random_pair, failing_links and Schedule(..., law=) have, and the step "
                "uses its graph only in calls of neighbor_allreduce that do not depend on each "
                f"other. Otherwise, use fewer ranks or variables, or {OVER_SEEDS}"
            )

    def _rests_at_optimum(self, steps: list[Step], p: Floats) -> bool:
        """Return whether the mean's limit has x = x*, and no graph moves it."""
        layout = steps[-1].after
        warm = layout.pack(layout.example)
        z = find_limit(multiply(s.linear.combine(p) for s in steps), warm)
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
    """The results for one algorithm, whose coin has the probabilities ``sides``.

    Methods that take the probabilities of the graphs return plain numbers.
    """

    def __init__(
        self, graphs: RandomGraphs, sides: Floats, first: list[Step], period: list[Step], x0: Floats
    ) -> None:
        self._sample = graphs.sample
        self._has_law = graphs.variance is not None
        self._sides = sides
        self._first = first
        self._period = period
        self._x0 = x0
        self._optimum = graphs.model.optimum.reshape(-1)
        self._size = period[-1].after.size
        self._tolerance = 1e-11 if self._sample.is_exact else 1e-5

    @cached_property
    def _decay(self) -> Decay:
        return Decay(self._period)

    @cached_property
    def _run(self) -> StepMaps:
        return StepMaps(
            self._first, self._period, _weigh_outcomes(self._sides, self._sample.probabilities)
        )

    def estimate(self, measure: Callable[[Floats], Any]) -> Any:
        """Return a measure on the schedule, with a standard error unless its graphs are listed."""
        value = self._sample.estimate(measure, 16 if self._size <= _SMALL else 2)
        if self._has_law:
            return EstimatedArray(value, 0.0) if np.ndim(value) else Estimate(value, 0.0)
        return value

    def compute_rate(self, p: Floats) -> float:
        """Return the mean-square rate per step."""
        return self._decay.compute_rate(_weigh_outcomes(self._sides, p), self._tolerance)

    def estimate_rate(self) -> float:
        """Return the rate on the schedule, or raise TopologyError if it is uncertain."""
        rate = cast("float", self.estimate(self.compute_rate))
        p = self._sample.probabilities
        if self._decay.moving.shape[1] < len(self._decay.active):
            check_graphs(self._sample.graphs, p)
        if not self._decay.is_certain(_weigh_outcomes(self._sides, p), self._tolerance, rate):
            refuse_uncertain(f"the rate is about {rate:.6g}")
        return rate

    def compute_error(self, p: Floats, steps: int, *, explicit: bool = False) -> float:
        """Return the mean squared error; see :meth:`Moments.compute_error`."""
        with np.errstate(all="ignore"):
            return self._build_moments(p).compute_error(steps, self._optimum, explicit=explicit)

    def estimate_error(self, steps: int) -> float:
        """Return the mean squared error on the schedule."""
        if not steps:
            return float(np.sum((self._x0 - self._optimum) ** 2)) / len(self._x0)
        return cast("float", self.estimate(lambda p: self.compute_error(p, steps)))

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
        return Moments(self._run, _weigh_outcomes(self._sides, p), self._tolerance)


def _weigh_outcomes(sides: Floats, p: Floats) -> Floats:
    """Return the probability of each pair of a side of the coin and a graph."""
    return (sides[:, None] * p).ravel()


def check_kronecker(unknowns: int) -> None:
    """Raise ArgumentError unless memory holds the Kronecker matrix of a state, and three copies."""
    check_memory(
        4 * 8 * (unknowns + 1) ** 4,
        f"the Kronecker matrix of at least {unknowns:,} state variables",
        "use fewer ranks or variables, or compare theory.mean_square_error at some horizons",
    )
