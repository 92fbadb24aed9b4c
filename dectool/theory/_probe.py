"""Extract the affine map of an algorithm from its code, by running it on unit states.

Published block matrices only test this map; they are not a second implementation. Algorithms set
past iterates in ``init`` so that ``step`` needs no special first case (EXTRA starts from x_prev = W
x_prev = x0 and a zero gradient). Noise enters through the gradient function, so stored gradients
keep their noise.

Push-sum weights are coefficients of the map and not part of its state: they do not depend on x, and
they converge. The warm-up therefore continues until they change only by rounding error, and the map
uses the converged weights. Earlier iterates are taken from the warm-up itself.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn, final

import numpy as np

from dectool._experiments.solving._solve import starting_points
from dectool._runtime._run import run
from dectool._utils._origin import is_builtin
from dectool.algorithms import Algorithm, State
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.problems import Problem, Quadratic
from dectool.problems._oracle import Batch, Oracle
from dectool.theory._arguments import Floats, check_algorithm, check_problem
from dectool.theory._linearize import as_quadratic
from dectool.theory._split import BasisChange, choose_basis, split_fields
from dectool.theory._stepper import Stepper
from dectool.topology import Schedule, Topology, as_schedule

# Warm-up periods that take every algorithm past its initial steps, unless it keeps counts.
WARM = 2
_COLUMNS = 1024
# Periods after which the map is checked again, for steps that depend on their number.
_LATER = 1_000_003
# An array has converged if its relative change is at most this rounding error.
_STILL = 1e-13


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
        quadratic: The model of the problem, on which the map was extracted.
        schedule: The topologies.
        is_global: Whether the step is affine for large states too.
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
    quadratic: Quadratic
    schedule: Schedule
    is_global: bool


def probe_algorithm(
    algorithm: Algorithm,
    problem: Problem,
    topology: Topology | Schedule,
    x0: Any = None,
    noise: bool = False,
    within: bool = False,
) -> tuple[ProbedMap, int]:
    """Run the algorithm on unit states; return its affine map and the steps that the map covers.

    Args:
        algorithm: The algorithm to probe.
        problem: The n local functions; they are linearized.
        topology: A topology, or a periodic schedule.
        x0: Starting points; default: the problem's own.
        noise: Whether to also extract the noise input matrices.
        within: Whether to also extract the maps to the steps within a period.

    Raises:
        ArgumentError: The algorithm is not affine, is randomized, or is time-varying.
    """
    check_algorithm(algorithm)
    check_problem(problem)
    schedule = as_schedule(topology)
    if schedule.period is None:
        raise ArgumentError(
            f"topology {schedule.name} is random and has no period; pass a topology or a periodic "
            "schedule"
        )
    x0 = starting_points(problem, None) if x0 is None else x0
    period = math.lcm(schedule.period, algorithm.period)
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
    quadratic = as_quadratic(problem)
    shape = (quadratic.size, quadratic.dim)
    start = np.asarray(x0, np.float64)
    if start.size not in (quadratic.dim, math.prod(shape)) or not np.isfinite(start).all():
        raise ArgumentError(
            f"x0 has shape {start.shape}; expected {quadratic.size} points of {quadratic.dim} "
            "finite numbers, or one for all"
        )
    start = np.broadcast_to(start.reshape(-1, quadratic.dim), shape).copy()
    found: list[ProbedMap] = []

    def program(comm: Communicator) -> None:
        reader = partial(_MapReader, comm, algorithm, problem, quadratic, schedule, period, within)
        try:
            found.append(reader().read(start, noise))
        except _NotAffineError:
            # Retry with converging weights and counts (push-sum, RelaySum) held constant.
            found.append(reader(max(WARM, quadratic.size), settle=True).read(start, noise))

    try:
        run(program, quadratic.size, backend="stacked", topology=schedule)
    except _NotAffineError as error:
        raise ArgumentError(str(error)) from None
    return found[0], period


class _NotAffineError(ArgumentError):
    """A step is not affine in all arrays of the state."""


class _ProbingOracle(Oracle):
    """The oracle of the quadratic model: it adds the reader's noise, and refuses what M lacks."""

    def __init__(self, reader: _MapReader, comm: Communicator) -> None:
        super().__init__(comm, reader.quadratic)
        self._reader = reader

    @property
    def step(self) -> int:
        """The step number, which only a periodic algorithm may read."""
        algorithm = self._reader.algorithm
        if algorithm.period == 1:
            raise ArgumentError(
                f"{algorithm.name} reads grad.step, so it may change from step to step and no "
                "single matrix describes it; if it is periodic, define its period"
            )
        return self._step

    @step.setter
    def step(self, k: int) -> None:
        self._step = k

    @property
    def samples(self) -> Any:
        """The number of samples in the original problem."""
        return Oracle(self._comm, self._reader.problem).samples

    def sample(self, size: int | None = None) -> Batch:
        if size is not None:
            self._refuse_samples()
        return super().sample()

    def per_sample(self, x: Any, batch: Any = None, *, pad: bool = False) -> Any:
        self._refuse_samples()

    def __call__(self, x: Any, batch: Any = None) -> Any:
        batch = self.sample() if batch is None else batch
        if not isinstance(batch, Batch):
            self._refuse_samples()
        g = super().__call__(x, batch)
        if batch.number != self._reader.disturbed:
            return g
        # As in Problem.with_noise, the noise belongs to the draw, and is the same at all points.
        unit = self._reader.unit[self._comm.rank]
        return g + np.expand_dims(unit, tuple(range(unit.ndim - 1, g.ndim - 1)))

    def _refuse_samples(self) -> NoReturn:
        raise ArgumentError(
            f"{self._reader.algorithm.name} selects single samples or minibatches itself, so it "
            "changes from step to step and no single matrix describes it; measure it with "
            "dectool.solve"
        )


@dataclass
class _MapReader:
    comm: Communicator
    algorithm: Algorithm
    problem: Problem
    quadratic: Quadratic
    schedule: Schedule
    period: int
    within: bool
    warm: int = WARM
    settle: bool = False
    fields: dict[str, tuple[int, ...]] = field(default_factory=dict)
    shared: dict[str, Any] = field(default_factory=dict)
    settled: set[str] = field(default_factory=set)
    disturbed: int | None = None
    unit: Floats = field(default_factory=lambda: np.zeros(0))

    def __post_init__(self) -> None:
        new_oracle = partial(_ProbingOracle, self)
        self._stepper = Stepper(self.comm, self.algorithm, self.schedule, new_oracle)

    def read(self, x0: Floats, noise: bool) -> ProbedMap:
        # With too large a step size, the iterates may overflow while the weights converge.
        with np.errstate(all="ignore"):
            first = self._warm_up(x0)
            if self.settle:
                self.settled = self._settle(x0, first)
            state = first[-1]
            after = self._run_period(state)[-1]
        draws = self._stepper.draws
        self.fields = {
            name: value.shape
            for name, value in state.items()
            if isinstance(value, np.ndarray)
            and value.dtype.kind == "f"
            and name not in self.settled
        }
        self.shared = {name: value for name, value in state.items() if name not in self.fields}
        if changing := self._find_changing(state, after):
            raise _NotAffineError(
                f"{self.algorithm.name} changes from step to step ({', '.join(changing)}), so no "
                "single matrix describes it"
            )
        # A queue of past iterates may not be full yet after the first periods.
        soon = first[WARM * self.period]
        is_full = all(_has(soon, name, shape) for name, shape in self.fields.items())
        warm, early = (
            np.concatenate([np.ravel(one[name]) for name in self.fields])
            for one in (state, soon if is_full else state)
        )
        total = len(warm)
        with np.errstate(all="ignore"):
            constant = self._apply(np.zeros((total, 1)))
            matrix = self._apply_in_chunks(np.eye(total)) - constant
            self._check_affine(matrix, constant)
            is_global = self._is_global(matrix, constant, warm)
            asked = range(draws if noise else 0)
            inputs = [self._probe_noise(draw, total) - constant[:total] for draw in asked]
        iterates = [np.array(s["x"]) for s in first]
        # The rows after the first `total` hold the iterates of the period's intermediate steps.
        places = range(total, len(matrix), x0.size)
        within = [(matrix[p : p + x0.size], constant[p : p + x0.size, 0]) for p in places]
        M, c = matrix[:total], constant[:total, 0]
        turn = choose_basis(self.fields, self.quadratic, self.schedule)
        setting = x0, self.quadratic, self.schedule, is_global
        return ProbedMap(M, c, self.fields, warm, early, iterates, inputs, within, turn, *setting)

    def _find_changing(self, state: State, after: State) -> list[str]:
        """Return the names of the values that change in a way that the map cannot describe."""
        found = []
        for name in {**state, **after}:
            if name in self.fields:
                same = _has(after, name, self.fields[name])
            elif name in self.settled:
                continue
            else:
                same = name in state and name in after and _is_same(state[name], after[name])
            if not same:
                found.append(name)
        return found

    def _warm_up(self, x0: Floats) -> list[State]:
        """Return the states of the warm-up, which gets past any special initial steps."""
        states = [self._stepper.init(x0)]
        for k in range(self.warm * self.period):
            states.append(self._stepper.step(states[-1], k))
        return states

    def _settle(self, x0: Floats, states: list[State]) -> set[str]:
        """Return the names of the arrays that converge and do not depend on the starting point.

        Some converge in finitely many steps. Push-sum weights converge only asymptotically, so
        steps are appended to ``states`` until the weights change only by rounding error.
        """
        elsewhere = x0 + np.random.default_rng(0).normal(size=x0.shape)
        other = self._warm_up(elsewhere)[-1]
        scales = {
            name: float(np.abs(value).max(initial=0.0)) or 1.0
            for name, value in states[-1].items()
            if isinstance(value, np.ndarray)
            and value.dtype.kind in "fi"
            and np.array_equal(value, other.get(name, ()))
        }
        before = math.inf
        while scales:
            state, after = states[-1], self._run_period(states[-1])[-1]
            if not all(_has(after, name, state[name].shape) for name in scales):
                break
            moved = {
                name: float(np.abs(after[name] - state[name]).max(initial=0.0)) / scale
                for name, scale in scales.items()
            }
            worst = max(moved.values())
            if worst == 0.0 or not worst < before:
                return {name for name, value in moved.items() if value <= _STILL}
            before = worst
            for k in range(self.quadratic.size * self.period):
                states.append(self._stepper.step(states[-1], k))
            self.warm += self.quadratic.size
        return set()

    def _run_period(self, state: State, later: int = 0) -> list[State]:
        """Return the state after a period, preceded by the intermediate states if requested.

        The period is the first after the warm-up, or ``later`` periods after that.
        """
        states: list[State] = []
        self._stepper.draws, first = 0, (self.warm + later) * self.period
        for k in range(first, first + self.period):
            state = self._stepper.step(state, k)
            if not self.within:
                states.clear()
            states.append(state)
        return states

    def _probe_noise(self, draw: int, total: int) -> Floats:
        """Return the states one period after zero, for each unit perturbation of one draw."""
        size, dim = self.quadratic.size, self.quadratic.dim
        parts, self.disturbed = [], draw
        for unit in np.eye(size * dim).reshape(-1, size, dim):
            self.unit = unit
            parts.append(self._apply_single(np.zeros((total, 1)))[:total])
        self.disturbed = None
        return np.concatenate(parts, axis=1)

    def _apply_in_chunks(self, columns: Floats) -> Floats:
        count = columns.shape[1]
        blocks = [columns[:, k : k + _COLUMNS] for k in range(0, count, _COLUMNS)]
        return np.concatenate([self._apply(block) for block in blocks], axis=1)

    def _apply(self, columns: Floats) -> Floats:
        """Apply a period to states given as columns of shape (N, B).

        If requested, the intermediate iterates are appended as rows below the resulting states.
        """
        # A user's code may not expect an axis of states, and per-edge states cannot have one.
        if is_builtin(type(self.algorithm)):
            with suppress(ValueError):
                return self._apply_batch(columns)
        parts = [self._apply_single(columns[:, [k]]) for k in range(columns.shape[1])]
        return np.concatenate(parts, axis=1)

    def _apply_batch(self, columns: Floats) -> Floats:
        arrays = {
            name: np.ascontiguousarray(np.moveaxis(block, -1, 1))
            for name, block in split_fields(self.fields, columns, -1).items()
        }
        still = {
            name: np.repeat(self.shared[name][:, None], columns.shape[1], axis=1)
            for name in self.settled
        }
        *before, result = self._run_period(State(**{**self.shared, **still, **arrays}))
        for name, block in arrays.items():
            if result[name].shape != block.shape:
                raise ValueError(f"{name} does not keep its shape")
        blocks = [*(result[name] for name in self.fields), *(s["x"] for s in before)]
        parts = [np.moveaxis(block, 1, -1).reshape(-1, columns.shape[1]) for block in blocks]
        return np.concatenate(parts)

    def _apply_single(self, column: Floats, later: int = 0) -> Floats:
        arrays = {name: one.copy() for name, one in split_fields(self.fields, column).items()}
        *before, result = self._run_period(State(**arrays, **self.shared), later)
        blocks = [*(result[name] for name in self.fields), *(s["x"] for s in before)]
        return np.concatenate([np.ravel(block) for block in blocks])[:, None]

    def _check_affine(self, matrix: Floats, constant: Floats) -> None:
        s = np.random.default_rng(0).normal(size=(matrix.shape[1], 1))
        expected = matrix @ s + constant
        if not _is_close(self._apply_single(s), expected):
            raise _NotAffineError(
                f"{self.algorithm.name} is not affine in its state, so no matrix describes a step "
                "of it"
            )
        if not all(_is_close(self._apply_single(s, later), expected) for later in (1, _LATER)):
            raise ArgumentError(
                f"{self.algorithm.name} changes from step to step, and does not repeat with its "
                f"period of {self.algorithm.period}, so no single matrix describes it"
            )

    def _is_global(self, matrix: Floats, constant: Floats, warm: Floats) -> bool:
        """Return whether the map also holds for large states, where a clip would be active."""
        far = 1e6 * np.random.default_rng(0).normal(size=len(warm))
        states = [s[:, None] for s in (warm, far) if np.abs(s).max() < 1e100]
        return all(_is_close(self._apply_single(s), matrix @ s + constant) for s in states)


def _has(state: State, name: str, shape: tuple[int, ...]) -> bool:
    return name in state and np.shape(state[name]) == shape


def _is_close(found: Floats, expected: Floats) -> bool:
    scale = float(np.abs(expected).max(initial=0.0))
    return bool(np.allclose(found, expected, rtol=1e-6, atol=1e-6 * scale))


def _is_same(before: Any, after: Any) -> bool:
    if isinstance(before, np.ndarray) or isinstance(after, np.ndarray):
        return np.array_equal(before, after)
    return bool(np.all(before == after))
