"""Extract the affine map of an algorithm from its code.

A step that is affine everywhere runs on unit states, with the quadratic model of the problem. Any
other step is linearized where its run comes to rest. Published block matrices only test this map;
they are not a second implementation. Earlier iterates are taken from the warm-up itself.

If the dense matrix takes too long, an :class:`Operator` stands for it, and passes the same tests.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import Any, final

import numpy as np

from dectool._runtime._run import run
from dectool._runtime._seeded_schedule import seed_schedule
from dectool._solve.arguments._start import starting_points
from dectool._utils._origin import is_builtin
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, ArgumentTypeError, DectoolError
from dectool.problems import Problem, Quadratic
from dectool.problems.objectives._no_problem import NoProblem
from dectool.theory._arguments import check_algorithm, check_problem
from dectool.theory._diagonal_blocks import (
    WHOLE,
    BasisChange,
    choose_basis,
    probe_by_variable,
    visit,
)
from dectool.theory._equilibrium import Rest, check_rest, find_rest
from dectool.theory._linearize import WrongHessianError, as_quadratic, check_deterministic
from dectool.theory._newton import find_affine_limit
from dectool.theory._operator import Matrix, Operator, check_matrix_fits
from dectool.theory._period_map import WARM, ChangingError, PeriodMap, is_close
from dectool.theory._scaling import find_gradient_unit, spread_units
from dectool.theory._setting import RunEnd
from dectool.topology import Schedule, Topology, as_schedule
from dectool.topology.schedules._links import open_links


@final
@dataclass
class ProbedMap:
    r"""The extracted map of one period, :math:`s^+ = M s + c + \sum_j G_j \xi_j`.

    Attributes:
        matrix: M, shape (N, N), or its products.
        constant: c, shape (N,).
        fields: Names and shapes of the arrays that make up s.
        noise: One G of shape (N, n d) for each minibatch of a period; :math:`\xi_j` is
            the noise in its gradients.
        warm: s after the warm-up periods from x0, shape (N,).
        early: s after the first ``WARM`` periods, before weights have converged; shape (N,).
        first: The warm-up iterates from step 0, each of shape (n, d).
        within: If requested, the maps from s at the start of a period to the iterates after each
            step except the last: a matrix of shape (n d, N) and a constant of shape (n d,).
        turn: Basis in which M is block diagonal.
        start: The starting points, shape (n, d).
        quadratic: The model of the problem, on which the map was extracted; ``None`` if that was
            the problem itself.
        schedule: The topologies.
        is_global: Whether the step is affine everywhere.
        rest: If it is not, the end of the run, where the map is its linearization.
        shared: The values of the state outside s at that end.
        units: The unit of each entry of s, in which all the vectors and matrices here are.
        probe_dense: Extracts the map again, as a dense matrix.
    """

    matrix: Matrix
    constant: Floats
    fields: Mapping[str, tuple[int, ...]]
    warm: Floats
    early: Floats
    first: list[Floats]
    noise: list[Floats]
    within: list[tuple[Matrix, Floats]]
    turn: BasisChange
    start: Floats
    quadratic: Quadratic | None
    schedule: Schedule
    is_global: bool
    rest: Rest | None = None
    shared: Mapping[str, Any] | None = None
    units: Floats | float = 1.0
    probe_dense: Callable[[], tuple[ProbedMap, int]] | None = None

    @cached_property
    def dense(self) -> ProbedMap:
        """The same map with a dense matrix; ArgumentError if memory does not hold that."""
        if self.probe_dense is None:
            return self
        check_matrix_fits(len(self.constant))
        return self.probe_dense()[0]

    @property
    def graphs(self) -> tuple[Topology, ...]:
        """The topologies of a period of the schedule."""
        return tuple(map(self.schedule.at, range(self.schedule.period or 1)))

    @property
    def entries(self) -> Floats:
        """The dense matrix."""
        return self.dense.entries if isinstance(self.matrix, Operator) else self.matrix


def probe_algorithm(
    algorithm: Algorithm,
    problem: Problem,
    topology: Topology | Schedule,
    x0: Any = None,
    noise: bool = False,
    within: bool = False,
    *,
    seconds: float = math.inf,
    end: RunEnd | None = None,
    tests_run: bool = True,
    may_be_sparse: bool = False,
) -> tuple[ProbedMap, int]:
    """Return the affine map of an algorithm, and the steps that the map covers.

    Args:
        algorithm: The algorithm to probe.
        problem: The n local functions.
        topology: A topology, or a periodic schedule.
        x0: Starting points; default: the problem's own.
        noise: Whether to also extract the noise input matrices.
        within: Whether to also extract the maps to the steps within a period of an affine step.
        seconds: Nominal time [s] of a dense matrix and its eigenvalues, above which the map has
            only products. Noise needs the matrix.
        end: The state at which to linearize, instead of the limit of the run from x0.
        tests_run: Whether products are tested along the run too, which needs the rate and limit.
        may_be_sparse: Whether M is a sparse array where that is faster; not with ``within``.

    Raises:
        NoRateError: The step is not affine, and has no limit or no Jacobian there.
        ArgumentError: The algorithm is randomized or time-varying, or the matrix is too large.
    """
    check_algorithm(algorithm)
    check_problem(problem)
    schedule = open_links(as_schedule(topology), needs_period=True)
    if schedule.period is None:
        raise ArgumentError(
            f"topology {schedule.name} is random and has no period, so no single matrix describes "
            "it; pass a topology or a periodic schedule, or use theory.rate, mean_square_error, "
            "steady_state, largest_stable_lr or transient_time, which predict the mean square"
        )
    start = check_setting(algorithm, problem, x0, noise)
    period = math.lcm(schedule.period, algorithm.period)
    if schedule._is_editable:
        schedule = seed_schedule(schedule, 0)  # the graphs of a run with the default seed
    if seconds == math.inf:
        check_matrix_fits(start.size)
    model, obstacle = (problem, None) if end is not None else _choose_model(problem)
    maps: list[ProbedMap] = []

    def program(comm: Communicator) -> None:
        new_map = partial(PeriodMap, comm, algorithm, problem, schedule=schedule)
        reader = _Reader(new_map, problem, start, noise, within, seconds, tests_run, may_be_sparse)
        # With too large a step size, the iterates may overflow while the weights converge.
        with np.errstate(all="ignore"):
            maps.append(reader.read(model, obstacle) if end is None else reader.read_at_rest(end))

    run(program, problem.size, backend="stacked", topology=schedule)
    if isinstance(maps[0].matrix, Operator):
        setting = algorithm, problem, schedule, start, noise, within
        maps[0].probe_dense = partial(probe_algorithm, *setting, end=end)
    return maps[0], period


def check_setting(algorithm: Algorithm, problem: Problem, x0: Any, noise: bool) -> Floats:
    """Refuse what no matrix describes on any graph, and return the starting points, (n, d)."""
    x0 = starting_points(problem, None) if x0 is None else x0
    if callable(algorithm.period):
        raise ArgumentTypeError(
            f"{algorithm.name}.period is a method, but must be a number of steps; add @property"
        )
    if algorithm.asynchronous:
        raise ArgumentError(
            f"{algorithm.name} is asynchronous, so its steps depend on clocks and no single "
            "matrix describes them; measure it with dectool.solve(backend='sim')"
        )
    changing = algorithm._schedules()
    if changing:
        raise ArgumentError(
            f"{algorithm.name} changes from step to step ({', '.join(changing)}), so no single "
            "matrix describes it; pass a constant, or algorithm.at(k)"
        )
    if noise and algorithm.oracle == "samples":
        raise ArgumentError(
            f"{algorithm.name} reuses its samples, so the noise of its gradients is not "
            "independent; measure it with dectool.solve"
        )
    if noise and algorithm.oracle != "gradient":
        raise ArgumentError(
            f"{algorithm.name} inverts local gradients (its oracle is {algorithm.oracle!r}), "
            "which is not possible with noisy gradients; use a gradient-based algorithm, such as "
            "EXTRA"
        )
    if problem.regularizer is not None and not algorithm.composite:
        raise ArgumentError(
            f"{problem!r} is nonsmooth, and {algorithm.name} ignores its regularizer; use NIDS or "
            "PGEXTRA, or the smooth part, problem.smooth"
        )
    shape = (problem.size, problem.dim)
    start = np.asarray(x0, np.float64)
    if start.size not in (problem.dim, math.prod(shape)) or not np.isfinite(start).all():
        raise ArgumentError(
            f"x0 has shape {start.shape}; expected {problem.size} points of {problem.dim} "
            "finite numbers, or one for all"
        )
    return np.broadcast_to(start.reshape(-1, problem.dim), shape).copy()


def _choose_model(problem: Problem) -> tuple[Problem, ArgumentError | None]:
    """Return the quadratic model of a problem, or a stand-in and the reason that it has none.

    A step that is not affine needs no model: with a projection, f need not have a minimizer.
    """
    if isinstance(problem, NoProblem):
        return problem, None
    try:
        return as_quadratic(problem), None
    except ArgumentError as error:
        h, b = np.random.default_rng(0).uniform(1.0, 2.0, (2, problem.size, problem.dim))
        return Quadratic(h=h, b=b), error


class _OutsideDomainError(ArgumentError):
    """A step works on the states of its run, and fails on another state."""


@final
@dataclass(frozen=True, eq=False)
class _Reader:
    """Extracts a map; ``new_map`` takes a model, and the rest is as in :func:`probe_algorithm`."""

    new_map: Callable[..., PeriodMap]
    problem: Problem
    x0: Floats
    noise: bool
    within: bool
    seconds: float
    tests_run: bool
    may_be_sparse: bool

    def read(self, model: Problem, obstacle: ArgumentError | None) -> ProbedMap:
        """Return the map, given the results of :func:`_choose_model`."""
        probed = self._read_if_affine(model) if self.problem.regularizer is None else None
        if probed is None:
            return self.read_at_rest()
        if obstacle is None:
            return probed
        # The gradients of a saddle point problem can be affine, although it has no minimum.
        check_deterministic(self.problem, self.x0)
        is_usable = not (self.noise or isinstance(obstacle, WrongHessianError))
        if is_usable and (probed := self._read_if_affine(self.problem)):
            return probed
        raise obstacle

    def _read_if_affine(self, model: Problem) -> ProbedMap | None:
        """Return the map of a step that is affine everywhere, and ``None`` for any other step."""
        try:
            with suppress(ChangingError):
                if probed := self._read_units(model, settle=False):
                    return probed
            # Retry with converging weights and counts (push-sum, RelaySum) held constant.
            return self._read_units(model, settle=True)
        except _OutsideDomainError:
            return None

    def _read_units(self, model: Problem, *, settle: bool) -> ProbedMap | None:
        """Return the map that unit states give, or ``None`` if it fails on another state."""
        period, x0 = self.new_map(model, within=self.within), self.x0
        unit = find_gradient_unit(model)
        period.choose_units(x0, unit)
        first = period.warm_up(x0, max(WARM, model.size) if settle else WARM, settle)
        warm = period.pack(first[-1])
        # A queue of past iterates may not be full yet after the first periods.
        soon = first[period.least_warm * period.period]
        early = period.pack(soon) if period.fits(soon) else warm
        total = len(warm)
        try:
            matrix, constant, turn = self._extract(period, total)
            M, c = matrix[:total], constant[:total]
            if isinstance(matrix, Operator) and not period.changes(first[0]):
                early = period.pack(first[0])  # GMRES loses the digits by which a state has grown
            for s in _test_states(period.algorithm, M, c, warm, turn, self.tests_run):
                states = period.run_vector(s)
                if period.changes(states[-1]):
                    return None
                if not is_close(period.rows(states), matrix @ s + constant, s):
                    return None
                if isinstance(matrix, Operator) and not _is_additive(matrix, s):
                    return None
        except DectoolError:
            raise
        except Exception as error:
            raise _OutsideDomainError(f"{period.algorithm.name} fails on a test state") from error
        s = np.random.default_rng(0).normal(size=total)
        period.check_period(s, matrix @ s + constant)
        inputs = []
        if self.noise:
            inputs = _probe_noise(period, np.zeros(total), lambda push: (push(unit) - c) / unit)
        # The rows after the first `total` hold the iterates of the period's intermediate steps.
        starts = range(total, len(constant), x0.size)
        return ProbedMap(
            matrix=M,
            constant=c,
            fields=period.fields,
            warm=warm,
            early=early,
            first=[np.array(state["x"]) for state in first],
            noise=inputs,
            within=[(matrix[p : p + x0.size], constant[p : p + x0.size]) for p in starts],
            turn=turn,
            start=x0,
            quadratic=model if isinstance(model, Quadratic) else None,
            schedule=period.schedule,
            is_global=True,
            units=spread_units(period.units, period.fields),
        )

    def _extract(self, period: PeriodMap, total: int) -> tuple[Matrix, Floats, BasisChange]:
        """Return all rows of M and c, and the basis in which a dense M has blocks."""
        constant = period.apply_affine(np.zeros((total, 1)))[:, 0]
        choose_turn = cache(partial(choose_basis, period.fields, period.model, period.schedule))
        operator = Operator(partial(period.multiply, constant), period.fields, period.period)
        if not operator[:total].is_cheap_to_build(self.seconds, choose_turn):
            return operator, constant, BasisChange(period.fields)

        def apply(columns: Floats) -> Floats:
            return period.apply_affine(columns) - constant[:, None]

        ranks, dim = self.x0.shape
        # With many ranks and few variables, blocks that separate the ranks too save more.
        is_faster = dim > 1 and total > WHOLE and (ranks <= 8 * dim or choose_turn().U is None)
        is_tried = self.may_be_sparse and is_faster and total % dim == 0
        if is_tried and (matrix := probe_by_variable(apply, total, dim)) is not None:
            return matrix, constant, BasisChange(period.fields)
        check_matrix_fits(total)
        return apply(np.eye(total)), constant, choose_turn()

    def read_at_rest(self, end: RunEnd | None = None) -> ProbedMap:
        """Return the linearization of a step at the limit of its run, or at the end of a run."""
        period, x0 = self.new_map(self.problem), self.x0
        check_deterministic(self.problem, x0)
        if end is not None:
            state = period.resume(x0, end.state, end.step)
            warm, iterates = period.pack(state), [x0]
            rest = check_rest(period, x0, state, end.step, self.seconds)
        else:
            try:
                first = period.warm_up(x0)
            except ChangingError:
                first = period.warm_up(x0, max(WARM, self.problem.size))
            warm, iterates = period.pack(first[-1]), [np.array(state["x"]) for state in first]
            if self.seconds == math.inf:
                check_matrix_fits(len(warm))
            rest = find_rest(period, first, self.seconds)
        M, h = rest.jacobian.matrix, rest.jacobian.spacing
        inputs = []
        if self.noise:
            inputs = _probe_noise(period, rest.state, lambda push: (push(h) - push(-h)) / (2.0 * h))
        return ProbedMap(
            matrix=M,
            constant=rest.state - M @ rest.state,
            fields=period.fields,
            warm=warm,
            early=warm,
            first=iterates,
            noise=inputs,
            within=[],
            turn=BasisChange(period.fields),
            start=x0,
            quadratic=None,
            schedule=period.schedule,
            is_global=False,
            rest=rest,
            shared=period.shared,
        )


def _test_states(
    algorithm: Algorithm, M: Matrix, c: Floats, warm: Floats, turn: BasisChange, tests_run: bool
) -> Iterator[Floats]:
    """Yield states on which an affine step must equal M s + c."""
    s = np.random.default_rng(0).normal(size=len(warm))
    yield s
    size = float(np.abs(warm).max())
    is_finite = size < 1e100
    far = 1e6 * (max(1.0, size) if is_finite else 1.0) * s
    yield far
    parts = algorithm, getattr(algorithm, "compressor", None) or algorithm
    if all(is_builtin(type(part)) for part in parts):
        # The built-in clips, medians and compressors all act on large states.
        if is_finite:
            yield warm
        return
    yield -far  # a bound may have one side
    # As long as the step is affine, these are states of the run, up to its limit.
    if is_finite and not isinstance(M, Operator):
        yield from visit(M, c, warm, turn)
    elif is_finite and isinstance(M, Operator) and tests_run:
        yield from _visit_by_products(M, c, warm)


def _visit_by_products(M: Operator, c: Floats, warm: Floats) -> Iterator[Floats]:
    """Yield states of the first periods of s⁺ = M s + c, and then of the line to its limit."""
    s = warm
    for count in range(128):
        if not np.abs(s).max() < 1e100:
            return
        if count & (count + 1) == 0:  # 0, 1, 3, 7, ...
            yield s
        s = M @ s + c
    if M.rate.value < 1.0:
        limit, _ = find_affine_limit(M, c, s)
        yield from (limit + (s - limit) * 4.0**-k for k in range(16))


def _is_additive(M: Operator, s: Floats) -> bool:
    """Return whether M s is the sum of two products, which fails for a median or top-k."""
    part = float(np.abs(s).max()) * np.random.default_rng(1).normal(size=len(s))
    return is_close(M @ part + M @ (s - part), M @ s, 1e3 * part)


def _probe_noise(
    period: PeriodMap, s: Floats, slope: Callable[[Callable[[float], Floats]], Floats]
) -> list[Floats]:
    """Return the matrix G at the state s for each minibatch of a period.

    ``slope`` gives a column, from the state after a period as a function of one noise entry.
    """
    size, dim = period.problem.size, period.problem.dim
    units = np.eye(size * dim).reshape(-1, size, dim)

    def push(draw: int, unit: Floats, amount: float) -> Floats:
        return period.apply_noisy(s, {draw: amount * unit})

    return [
        np.stack([slope(partial(push, draw, unit)) for unit in units], axis=1)
        for draw in range(period.draws)
    ]
