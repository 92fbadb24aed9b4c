"""The best hyperparameters of an algorithm and their stable ranges, for a class or a problem."""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from itertools import islice
from typing import Any, final

import numpy as np

from dectool._display._html import display, panel, table_of
from dectool._display._progress import search_progress
from dectool._user_code._caches import holds_caches
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._arguments import check_algorithm, check_fields, check_problem, describe_briefly
from dectool.theory._iteration import ComputeSpectrum, Iteration, iteration, search_rates
from dectool.theory._linearize import as_quadratic, is_quadratic
from dectool.theory._search import find_edge, minimize, scale_by
from dectool.theory._trial_run import remove_noise, run_trial
from dectool.theory.proofs._block_analysis import BlockAnalysis
from dectool.theory.proofs._certify import Analysis, list_analyses, prove
from dectool.theory.proofs._problem_class import ProblemClass, define_class
from dectool.theory.proofs._proof import Proof
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs.sublinear._largest_step import find_largest
from dectool.topology import Schedule, Topology, as_schedule

Values = dict[str, Any]
_LARGEST_INT = 32
_MOST_TRIALS = 12


@final
@dataclass(frozen=True, eq=False)
class Tuning:
    """The result of :func:`tune`.

    Attributes:
        algorithm: The algorithm with the best values.
        values: The best value of each field.
        rate: Its rate: proved for a class, or predicted for a problem; infinite for μ ≤ 0.
        stable: For each field, the interval around its best value in which the rate is below 1,
            or for a class is proved to be,
            with the other fields at their best values. An end is 0 if a thousandth of the best
            value is stable, and infinite if the largest value that was tried is.
            For a problem that is not quadratic, it holds only near the optimum.
        proof: For a class, the proof of ``algorithm``; otherwise ``None``.
    """

    algorithm: Algorithm
    values: Mapping[str, float]
    rate: float
    stable: Mapping[str, tuple[float, float]]
    proof: Proof | None
    _remarks: tuple[str, ...] = ()

    def __repr__(self) -> str:
        holds = "stable" if self.proof is None or self.proof else "proved"
        lines = [
            f"{name} = {self.values[name]:.4g}, {holds} from {low:.4g} to {high:.4g}"
            for name, (low, high) in self.stable.items()
        ]
        return "\n".join([self._headline(), *lines, *self._remarks])

    def _headline(self) -> str:
        if self.proof is not None and not self.proof:
            return f"{self.algorithm.name} has its largest step size with a proof at"
        kind = "predicted" if self.proof is None else "proved"
        return f"{self.algorithm.name} has its best {kind} rate, {self.rate:.6g}, with"

    @display
    def _repr_html_(self) -> str:
        """Return the notebook view: a row for each field."""
        rows = [(name, self.values[name], *ends) for name, ends in self.stable.items()]
        names = ("field", "best", "stable from", "to")
        headline = " ".join([*self._remarks, self._headline()])
        return panel(headline, table_of(names, len(rows), rows.__getitem__))


@holds_caches
def tune(
    algorithm: Algorithm,
    *fields: str,
    topology: Topology | Schedule | None = None,
    rho: float | None = None,
    mu: float | None = None,
    L: float | None = None,
    problem: Problem | None = None,
) -> Tuning:
    """Find the values of some hyperparameters with the best rate, and their stable ranges.

    With ``mu`` and ``L``, the rate is the one that :func:`certify` proves for the class. With
    ``problem``, it is :func:`dectool.theory.rate` for that one problem. The search is local, and
    starts from the algorithm's values, or from scaled ones if those are not stable. It stays among
    the values that the constructor accepts, and tries integers up to 32 or their given value. It
    does not weigh the cost of a step, or the bias of a method that is not exact.

    With ``mu <= 0`` there is no rate, and the result is the largest value of one field that has a
    proof, to 1%. The constants of the bound grow toward that value, so train with a smaller one.

    A step with a compressor or a draw has no predicted rate, so with ``problem`` it is tuned for
    the rate that is proved for the problem's class.

    The search is for a fixed W; ``proof.changing_graph_rate`` of the result is the rate if W
    changes in every step.

    A short run checks the result. If the values that are best near a problem's optimum do not
    converge from its starting point, they are moved toward ones that do.

    Args:
        algorithm: An algorithm with constant hyperparameters.
        fields: Names of numeric fields; default: ``"lr"``.
        topology: A topology, or a periodic schedule.
        rho: For a class, instead of a topology; see :func:`certify`.
        mu: Least curvature of each local function of the class; see :func:`certify`.
        L: Smoothness constant of each local function of the class.
        problem: One problem, instead of a class.

    Raises:
        ArgumentError: A field is unknown or no number, no stable values were found, or the
            algorithm has no rate; the message has the reason.
        ArgumentTypeError: An argument has the wrong type.
        TopologyError: The result depends on an uncertain rate; the message has the estimate.
        MissingDependencyError: Clarabel is not installed, and ``mu`` is positive.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0, 9.0], [1.0, 9.0]], b=[[0.0, 1.0], [2.0, 3.0]])
        >>> tune(algorithms.ATC(lr=1.0), "lr", topology=topology.ring(2), problem=q)
        ATC has its best predicted rate, 0.8, with
        lr = 0.2, stable from 0 to 0.2222
    """
    check_algorithm(algorithm)
    start = _read_fields(algorithm, fields or ("lr",))
    if problem is None:
        setting = define_class(topology, rho, mu, L, None)
        if not setting.is_strongly_convex:
            with search_progress(f"tune {algorithm.name}"):
                return _tune_step_size(algorithm, start, setting)
        rates = _ClassRates(setting)
    elif topology is None or (rho, mu, L) != (None, None, None):
        raise ArgumentError(
            f"tune for one problem takes a topology, and no rho, mu or L; got topology={topology!r}"
            f", rho={rho!r}, mu={mu!r}, L={L!r}. For its class, pass mu=problem.mu_min and "
            "L=problem.L_max instead of the problem"
        )
    else:
        check_problem(problem)
        choose = partial(_choose_rates, algorithm, problem, topology)
        return search_rates(
            lambda compute: _tune_rate(algorithm, start, choose(compute)),
            "the best values are about {0.values}, with the stable ranges {0.stable}",
        )
    return _tune_rate(algorithm, start, rates)


def _tune_rate(algorithm: Algorithm, start: Values, rates: _ProblemRates | _ClassRates) -> Tuning:
    """Return the values with the best rate."""
    remarks = []
    with search_progress(f"tune {algorithm.name}", "trials") as count:
        search = _Search(algorithm, rates, count)
        values = search.find_best(search.find_stable(start))
        if isinstance(rates, _ProblemRates):
            if not rates.is_quadratic():
                remarks.append("The rate and the stable ranges hold near the optimum.")
            if not rates.passes_trial(dataclasses.replace(algorithm, **values)):
                values = search.back_off(values, start, rates.passes_trial)
                remarks.append(
                    "The values with the best rate do not converge from the starting point."
                )
        best = dataclasses.replace(algorithm, **values)
        stable = {name: search.find_range(values, name) for name in values}
        if isinstance(rates, _ProblemRates):
            return Tuning(best, values, rates.iterate(best).rate, stable, None, tuple(remarks))
        proof = prove(best, rates.setting)
    if not proof:
        raise ArgumentError(f"{describe_briefly(best)} has no proof; {proof.reason}")
    return Tuning(best, values, proof.rate, stable, proof)


def _tune_step_size(algorithm: Algorithm, start: Values, setting: ProblemClass) -> Tuning:
    """Return the largest step size that has a bound for convex or nonconvex functions."""
    (name, value), *others = start.items()
    if others or not (isinstance(value, float) and value > 0):
        raise ArgumentError(
            f"with mu={setting.mu:g}, tune searches the largest step size, but got the fields "
            f"{start}; name one field with a positive float, such as 'lr'"
        )
    largest, stable = find_largest(algorithm, name, setting)
    values: Values = {name: largest}
    proof = prove(dataclasses.replace(algorithm, **values), setting)
    if proof.reason:
        raise ArgumentError(f"{describe_briefly(proof.algorithm)} has no proof; {proof.reason}")
    return Tuning(proof.algorithm, values, math.inf, {name: stable}, proof)


def _read_fields(algorithm: Algorithm, names: tuple[str, ...]) -> Values:
    """Return the values of some fields, as int if the field is declared as one, else as float."""
    check_fields(algorithm, names)
    annotations = {field.name: str(field.type) for field in dataclasses.fields(algorithm)}
    values: Values = {}
    for name in names:
        value = getattr(algorithm, name)
        if type(value) not in (int, float):
            raise ArgumentError(
                f"{algorithm.name} has {name}={value!r}; give it a number to start the search from"
            )
        is_real = re.search(r"\b(float|StepSize)\b", annotations[name]) or isinstance(value, float)
        values[name] = float(value) if is_real else value
    return values


@final
class _ProblemRates:
    """The rates of algorithms on one problem."""

    tolerance = 1e-7

    def __init__(
        self, problem: Problem, topology: Topology | Schedule, compute: ComputeSpectrum
    ) -> None:
        self._problem = problem
        self._topology = topology
        self._compute = compute
        self._conserved: int | None = None

    def iterate(self, algorithm: Algorithm) -> Iteration:
        """Return the map of a period."""
        return iteration(algorithm, self._problem, self._topology)

    def compute(self, algorithm: Algorithm) -> float:
        """Return the rate, or 1 if a mode has stopped moving, as with a weight of 0."""
        linear = self.iterate(algorithm)
        if self._conserved is None:
            self._conserved = linear.conserved
        spectrum = self._compute(linear)
        # Where rounding moves eigenvalues, it also feigns conserved quantities.
        has_stopped = linear.conserved > self._conserved and not spectrum.is_rescaled
        return max(spectrum.rate, float(has_stopped))

    estimate = compute

    def converges(self, algorithm: Algorithm) -> bool:
        """Return whether the rate is below 1."""
        return self.compute(algorithm) < 1.0

    def is_quadratic(self) -> bool:
        """Return whether the problem is quadratic, so that its curvature is the same everywhere."""
        problem = self._problem
        origin = np.zeros((problem.size, problem.dim))
        return problem.regularizer is None and is_quadratic(problem, as_quadratic(problem), origin)

    def passes_trial(self, algorithm: Algorithm) -> bool:
        """Return whether it is stable, and a run from the start neither explodes nor oscillates."""
        linear = self.iterate(algorithm)
        if (rate := self._compute(linear).rate) >= 1.0:
            return False
        problem = remove_noise(self._problem)
        steps = 300 + int(20 / (1.0 - rate))
        trial = run_trial(algorithm, problem, as_schedule(self._topology), linear.period, steps)
        if trial is None or trial.overflows:
            return trial is None
        first, second, _, last = np.array_split(trial.motions, 4)
        if last.max() <= trial.rounding:
            return True
        if last.max() > 1e3 * first.max():
            return False
        # A run that crosses a flat region does not slow down either, but it keeps its direction.
        progress = np.abs(trial.iterates[-1] - trial.iterates[-1 - len(last)]).max()
        slows = last.max() < max(0.5, 10 * rate ** (trial.steps / 2)) * second.max()
        return bool(slows or progress > 0.1 * last.sum() or problem._variance)


@final
class _ClassRates:
    """The rates of algorithms on a class."""

    tolerance = 1e-3

    def __init__(self, setting: ProblemClass) -> None:
        self.setting = setting
        self._first: Analysis | BlockAnalysis | None = None

    def _analyze(self, algorithm: Algorithm) -> Iterator[Analysis | BlockAnalysis]:
        analyses = list_analyses(algorithm, self.setting, quick=True)
        try:
            analysis = next(analyses)
        except Refusal as refusal:
            raise ArgumentError(
                f"{algorithm.name} has no proof; {refusal.obstacle}: {refusal.detail}"
            ) from None
        first = self._first = self._first or analysis
        if analysis.count_conserved() > first.count_conserved() or (
            first.limit.exact and not analysis.limit.exact
        ):
            raise ArgumentError(f"{algorithm!r} has another limit than the given algorithm")
        yield analysis
        with suppress(Refusal):
            yield from analyses

    def estimate(self, algorithm: Algorithm) -> float:
        """Return the rate of the slowest problem found: a lower bound that needs no solver."""
        return next(self._analyze(algorithm)).slowest.rate

    def compute(self, algorithm: Algorithm) -> float:
        """Return the proved rate; without a proof, a number above 1 that leads toward one."""
        for analysis in self._analyze(algorithm):
            if (rate := analysis.prove_roughly(self.tolerance)) < 1.0:
                return rate
        return 1.0 + analysis.slowest.rate

    def converges(self, algorithm: Algorithm) -> bool:
        """Return whether a rate below 1 can be proved."""
        return any(analysis.converges() for analysis in self._analyze(algorithm))


def _choose_rates(
    algorithm: Algorithm, problem: Problem, topology: Topology | Schedule, compute: ComputeSpectrum
) -> _ProblemRates | _ClassRates:
    """Return the predicted rates, or those of the problem's class if only a proof gives any."""
    try:
        iteration(algorithm, problem, topology)
    except ValueError, ArithmeticError:
        with suppress(Refusal, ValueError):
            setting = define_class(topology, None, None, None, problem)
            system = next(list_analyses(algorithm, setting, quick=True)).system
            is_random = as_schedule(topology).period is None
            if is_random or any(operator.kind != "weight" for operator in system.operators):
                return _ClassRates(setting)
    return _ProblemRates(problem, topology, compute)


@final
class _Search:
    """Varies fields of an algorithm. Values that cause an error count as unstable."""

    def __init__(
        self, algorithm: Algorithm, rates: _ProblemRates | _ClassRates, count: Callable[[], None]
    ) -> None:
        self._algorithm = algorithm
        self._rates = rates
        self._count = count
        self._errors: list[Exception] = []

    def _evaluate(self, method: Callable[[Algorithm], Any], values: Values, failed: Any) -> Any:
        self._count()
        try:
            return method(dataclasses.replace(self._algorithm, **values))
        except (ValueError, ArithmeticError, AssertionError) as error:
            self._errors.append(error)
            return failed

    def _is_stable(self, values: Values) -> bool:
        return bool(self._evaluate(self._rates.converges, values, False))

    def find_stable(self, start: Values) -> Values:
        """Return the given values if they are stable, or else the nearest multiples that are."""
        trials = [*_scale_values(start)]
        for values in trials:
            if self._is_stable(values):
                return values
        if len(trials) == len(self._errors):  # the step has no rate for any values
            raise self._errors[0]
        kind = "is stable" if isinstance(self._rates, _ProblemRates) else "has a proof"
        raise ArgumentError(
            f"no multiple of {start} from 1e-9 to 1e6 {kind} for {self._algorithm.name}; check the "
            "other fields and Algorithm.needs, or tune more fields"
        )

    def find_best(self, start: Values) -> Values:
        """Return the values with the smallest rate, from stable ones."""
        is_positive = {
            name: value > 0 and not self._is_stable({**start, name: 0.0})
            for name, value in start.items()
            if isinstance(value, float)
        }
        best = start
        # Freeing one field after another keeps the search from a ridge far from the best values.
        for count in range(min(1, len(is_positive)), len(is_positive) + 1):
            best = self._minimize(self._rates.estimate, best, dict([*is_positive.items()][:count]))
        # The estimate is a lower bound. If it is attained, no other values are much better.
        attained = _cost(self._evaluate(self._rates.compute, best, math.inf))
        if attained <= _cost(self._evaluate(self._rates.estimate, best, math.inf)) + 0.03:
            return best
        is_better = attained < _cost(self._evaluate(self._rates.compute, start, math.inf))
        return self._minimize(self._rates.compute, best if is_better else start, is_positive)

    def _minimize(
        self, rate: Callable[[Algorithm], float], start: Values, is_positive: dict[str, bool]
    ) -> Values:
        @cache
        def cost(*numbers: float) -> float:
            return _cost(self._evaluate(rate, dict(zip(start, numbers, strict=True)), math.inf))

        def minimize_reals(values: Values) -> Values:
            def move(steps: Floats) -> Values:
                moved = dict(values)
                for name, step in zip(is_positive, steps.tolist(), strict=True):
                    if is_positive[name]:
                        moved[name] *= math.exp(min(step, 50.0))
                    else:
                        moved[name] += step * 0.4 * (abs(start[name]) or 1.0)
                return moved

            if not is_positive:
                return values
            origin = np.zeros(len(is_positive))
            return move(
                minimize(lambda at: cost(*move(at).values()), origin, self._rates.tolerance)
            )

        best = minimize_reals(start)
        while True:
            neighbors = [minimize_reals(values) for values in _step_integers(best, start)]
            other = min(neighbors, key=lambda values: cost(*values.values()), default=best)
            if cost(*other.values()) > cost(*best.values()) - 1e-3:
                return best
            best = other

    def back_off(self, best: Values, start: Values, passes: Callable[[Algorithm], bool]) -> Values:
        """Return values that pass a trial, between the best ones and safe ones near the start."""

        def is_safe(values: Values) -> bool:
            return self._is_stable(values) and self._evaluate(passes, values, False)

        stable = filter(self._is_stable, _scale_values(start))
        safe = next(filter(is_safe, islice(stable, _MOST_TRIALS)), None)
        if safe is None:
            raise ArgumentError(
                f"{self._algorithm.name} is stable near the optimum with {best}, but a run from "
                f"the starting point converges neither with these values nor near {start}; start "
                "from values that converge"
            )
        for share in (1 / 2, 1 / 4, 1 / 8, 1 / 16):
            between = {
                name: type(value)(value + share * (best[name] - value))
                for name, value in safe.items()
            }
            if is_safe(between):
                return between
        return safe

    def find_range(self, best: Values, name: str) -> tuple[float, float]:
        """Return the stable interval of a field around its best value."""
        value = best[name]

        def is_stable(other: float) -> bool:
            return self._is_stable({**best, name: other})

        if isinstance(value, int):
            most = max(value, _LARGEST_INT)
            up = sorted({min(value + 2**k, most) for k in range(6)})
            low = find_edge(is_stable, value, [value - 2**k for k in range(12)], 0)
            high = find_edge(is_stable, value, up, 0)
            return -math.inf if low is None else low, math.inf if high is None else high
        size = abs(value) or 1.0
        width = 0.1 * self._rates.tolerance
        offsets = [*scale_by(1.5, 0.1 * size, 1e6 * max(size, 1.0))]
        high = find_edge(is_stable, value, [value + offset for offset in offsets], width)
        if value > 0 and not is_stable(0.0):
            low = find_edge(is_stable, value, scale_by(0.5, value, 1e-3 * value), width) or 0.0
        else:
            # Zero is often the end of what the constructor accepts.
            down = {value - offset for offset in offsets} | {min(value, 0.0)}
            low = find_edge(is_stable, value, sorted(down, reverse=True), width)
        return -math.inf if low is None else low, math.inf if high is None else high


def _cost(rate: float) -> float:
    """Return the logarithm of the steps that a rate needs; unstable rates cost more than any."""
    if rate < 1.0:
        return -math.log(-math.log(max(rate, 1e-6)))
    return 100.0 + math.log(min(rate, 1e30))


def _scale_values(start: Values) -> Iterator[Values]:
    """Yield the values, and then ever smaller and larger multiples of each and of all."""
    yield start
    reals = [name for name, value in start.items() if isinstance(value, float)]
    groups = dict.fromkeys([*((name,) for name in reals), tuple(reals)])
    yield from _step_integers(start, start)
    for power in range(1, 31):
        for factor in (2.0**-power, 2.0**power)[: 1 + (power <= 20)]:
            for group in filter(None, groups):
                yield start | {name: (start[name] or 1.0) * factor for name in group}


def _step_integers(values: Values, start: Values) -> Iterator[Values]:
    """Yield the values with one integer changed by 1, or by a factor of 2."""
    for name, value in values.items():
        if isinstance(value, int):
            for other in sorted({value - 1, value + 1, value // 2, 2 * value} - {value}):
                if other <= max(start[name], _LARGEST_INT):
                    yield values | {name: other}
