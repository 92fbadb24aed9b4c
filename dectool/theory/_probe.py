"""Extract the affine map of an algorithm from its code.

A step that is affine everywhere runs on unit states, with the quadratic model of the problem. Any
other step is linearized where its run comes to rest. Published block matrices only test this map;
they are not a second implementation. Earlier iterates are taken from the warm-up itself.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, final

import numpy as np

from dectool._experiments.solving.arguments._start import starting_points
from dectool._runtime._run import run
from dectool._utils._origin import is_builtin
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, ArgumentTypeError, DectoolError
from dectool.problems import Problem, Quadratic
from dectool.problems._memory import check_memory
from dectool.theory._arguments import Floats, check_algorithm, check_problem
from dectool.theory._linearize import as_quadratic, check_deterministic
from dectool.theory._period_map import WARM, ChangingError, PeriodMap, is_close
from dectool.theory._rest import Rest, find_rest
from dectool.theory._split import BasisChange, choose_basis, visit
from dectool.theory._units import find_gradient_unit, spread_units
from dectool.topology import Schedule, Topology, as_schedule


@final
@dataclass
class ProbedMap:
    r"""The extracted map of one period, :math:`s^+ = M s + c + \sum_j G_j \xi_j`.

    Attributes:
        matrix: M, shape (N, N).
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
    """

    matrix: Floats
    constant: Floats
    fields: Mapping[str, tuple[int, ...]]
    warm: Floats
    early: Floats
    first: list[Floats]
    noise: list[Floats]
    within: list[tuple[Floats, Floats]]
    turn: BasisChange
    start: Floats
    quadratic: Quadratic | None
    schedule: Schedule
    is_global: bool
    rest: Rest | None = None
    shared: Mapping[str, Any] | None = None
    units: Floats | float = 1.0


def probe_algorithm(
    algorithm: Algorithm,
    problem: Problem,
    topology: Topology | Schedule,
    x0: Any = None,
    noise: bool = False,
    within: bool = False,
) -> tuple[ProbedMap, int]:
    """Return the affine map of an algorithm, and the steps that the map covers.

    Args:
        algorithm: The algorithm to probe.
        problem: The n local functions.
        topology: A topology, or a periodic schedule.
        x0: Starting points; default: the problem's own.
        noise: Whether to also extract the noise input matrices.
        within: Whether to also extract the maps to the steps within a period of an affine step.

    Raises:
        NoRateError: The step is not affine, and has no limit or no Jacobian there.
        ArgumentError: The algorithm is randomized or time-varying, or the matrix is too large.
    """
    check_algorithm(algorithm)
    check_problem(problem)
    schedule = as_schedule(topology)
    if schedule.period is None:
        raise ArgumentError(
            f"topology {schedule.name} is random and has no period, so no single matrix describes "
            "it; pass a topology or a periodic schedule, or use theory.rate, mean_square_error, "
            "steady_state, largest_stable_lr or transient_time, which predict the mean square"
        )
    start = check_setting(algorithm, problem, x0, noise)
    period = math.lcm(schedule.period, algorithm.period)
    _check_size(start.size)
    quadratic, obstacle = _choose_model(problem)
    maps: list[ProbedMap] = []

    def program(comm: Communicator) -> None:
        new_map = partial(PeriodMap, comm, algorithm, problem, schedule=schedule)
        probed = None
        # With too large a step size, the iterates may overflow while the weights converge.
        with np.errstate(all="ignore"):
            if problem.regularizer is None:
                on_model = partial(new_map, quadratic, within=within)
                probed = _read_if_affine(on_model, quadratic, start, noise)
            maps.append(probed or _read_at_rest(new_map(problem), start, noise))

    run(program, problem.size, backend="stacked", topology=schedule)
    if obstacle is not None and maps[0].is_global:
        raise obstacle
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


def _check_size(unknowns: int) -> None:
    """Check that memory holds the iteration matrix, and the three more that computing it takes."""
    check_memory(
        4 * 8 * unknowns**2,
        f"the iteration matrix of at least {unknowns:,} state variables",
        "use fewer ranks or variables, bound the rate with theory.certify or theory.bounds, or "
        "measure it with dectool.solve",
    )


def _choose_model(problem: Problem) -> tuple[Quadratic, ArgumentError | None]:
    """Return the quadratic model of a problem, or a stand-in and the reason that it has none.

    A step that is not affine needs no model: with a projection, f need not have a minimizer.
    """
    try:
        return as_quadratic(problem), None
    except ArgumentError as error:
        h, b = np.random.default_rng(0).uniform(1.0, 2.0, (2, problem.size, problem.dim))
        return Quadratic(h=h, b=b), error


def _read_if_affine(
    new_map: Callable[[], PeriodMap], quadratic: Quadratic, x0: Floats, noise: bool
) -> ProbedMap | None:
    """Return the map of a step that is affine everywhere, and ``None`` for any other step."""
    try:
        with suppress(ChangingError):
            if probed := _read_units(new_map(), quadratic, x0, noise, settle=False):
                return probed
        # Retry with converging weights and counts (push-sum, RelaySum) held constant.
        return _read_units(new_map(), quadratic, x0, noise, settle=True)
    except _OutsideDomainError:
        return None


class _OutsideDomainError(ArgumentError):
    """A step works on the states of its run, and fails on another state."""


def _read_units(
    period: PeriodMap, quadratic: Quadratic, x0: Floats, noise: bool, *, settle: bool
) -> ProbedMap | None:
    """Return the map that unit states give, or ``None`` if it fails on another state."""
    unit = find_gradient_unit(quadratic)
    period.choose_units(x0, unit)
    first = period.warm_up(x0, max(WARM, quadratic.size) if settle else WARM, settle)
    warm = period.pack(first[-1])
    # A queue of past iterates may not be full yet after the first periods.
    soon = first[WARM * period.period]
    early = period.pack(soon) if period.fits(soon) else warm
    _check_size(total := len(warm))
    turn = choose_basis(period.fields, quadratic, period.schedule)
    try:
        constant = period.apply_affine(np.zeros((total, 1)))[:, 0]
        matrix = period.apply_affine(np.eye(total)) - constant[:, None]
        M, c = matrix[:total], constant[:total]
        for s in _test_states(period.algorithm, M, c, warm, turn):
            states = period.run_vector(s)
            if period.changes(states[-1]):
                return None
            if not is_close(period.rows(states), matrix @ s + constant, s):
                return None
    except DectoolError:
        raise
    except Exception as error:
        raise _OutsideDomainError(f"{period.algorithm.name} fails on a test state") from error
    s = np.random.default_rng(0).normal(size=total)
    period.check_period(s, matrix @ s + constant)
    inputs = []
    if noise:
        inputs = _probe_noise(period, np.zeros(total), lambda push: (push(unit) - c) / unit)
    iterates = [np.array(state["x"]) for state in first]
    # The rows after the first `total` hold the iterates of the period's intermediate steps.
    places = range(total, len(matrix), x0.size)
    within = [(matrix[p : p + x0.size], constant[p : p + x0.size]) for p in places]
    return ProbedMap(
        matrix=M,
        constant=c,
        fields=period.fields,
        warm=warm,
        early=early,
        first=iterates,
        noise=inputs,
        within=within,
        turn=turn,
        start=x0,
        quadratic=quadratic,
        schedule=period.schedule,
        is_global=True,
        units=spread_units(period.units, period.fields),
    )


def _test_states(
    algorithm: Algorithm, M: Floats, c: Floats, warm: Floats, turn: BasisChange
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
    if is_finite:
        # As long as the step is affine, these are states of the run, up to its limit.
        yield from visit(M, c, warm, turn)


def _read_at_rest(period: PeriodMap, x0: Floats, noise: bool) -> ProbedMap:
    """Return the linearization of a step at the limit of its run."""
    check_deterministic(period.problem, x0)
    try:
        first = period.warm_up(x0)
    except ChangingError:
        first = period.warm_up(x0, max(WARM, period.problem.size))
    _check_size(len(warm := period.pack(first[-1])))
    rest = find_rest(period, first)
    M, h = rest.jacobian.matrix, rest.jacobian.spacing
    inputs = []
    if noise:
        inputs = _probe_noise(period, rest.state, lambda push: (push(h) - push(-h)) / (2.0 * h))
    return ProbedMap(
        matrix=M,
        constant=rest.state - M @ rest.state,
        fields=period.fields,
        warm=warm,
        early=warm,
        first=[np.array(state["x"]) for state in first],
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
