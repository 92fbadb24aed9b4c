"""One period of an algorithm as a function of a vector, which holds the arrays of its state.

Algorithms set past iterates in ``init`` so that ``step`` needs no special first case (EXTRA starts
from x_prev = W x_prev = x0 and a zero gradient). Noise enters through the gradient function, so
stored gradients keep their noise.

Push-sum weights can be coefficients of the map instead of a part of its state: they do not depend
on x, and they converge. The warm-up then continues until they change only by rounding error.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, NoReturn, cast, final

import numpy as np

from dectool._runtime._run import run
from dectool._utils._origin import is_builtin
from dectool._utils._scopes import set_attribute
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm, State
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems._memory import check_memory
from dectool.problems._oracle import Batch, Oracle
from dectool.theory._arguments import is_floats
from dectool.theory._diagonal_blocks import split_fields
from dectool.theory._scaling import find_units
from dectool.theory._shared_coin import Coin, create_step_error
from dectool.theory._stepper import Stepper, flatten_state
from dectool.topology import Schedule, Topology
from dectool.topology.schedules._links import find_links

# Warm-up periods that take every algorithm past its initial steps, unless it keeps counts.
WARM = 2
_COLUMNS = 1024
# Periods after which the map is checked again, for steps that depend on their number.
LATER = 1_000_003
# An array has converged if its relative change is at most this rounding error.
_STILL = 1e-13


class ChangingError(ArgumentError):
    """A value of the state that is no array of floats, such as a counter, keeps changing."""


class _ProbingOracle(Oracle):
    """The exact gradients of a map's model: it adds the map's noise, and refuses what M lacks."""

    def __init__(self, owner: PeriodMap, comm: Communicator) -> None:
        super().__init__(comm, owner.model)
        self._owner = owner

    @property
    def step(self) -> int:
        """The step number, which only a periodic algorithm or the stream of a coin may use."""
        owner = self._owner
        if owner.algorithm.period != 1:
            return self._step
        if owner.coin is None:
            raise create_step_error(owner.algorithm.name)
        return cast(int, owner.coin.watch_step(self._step))

    @step.setter
    def step(self, k: int) -> None:
        self._step = k

    @property
    def samples(self) -> Any:
        """The number of samples in the original problem."""
        return Oracle(self._comm, self._owner.problem).samples

    def layers(self, x: Any) -> dict[str, Any]:
        return Oracle(self._comm, self._owner.problem).layers(x)

    def hessian(self, x: Any) -> Any:
        """Return that of the original problem, since the model's does not vary with x."""
        return Oracle(self._comm, self._owner.problem).hessian(x)

    def hvp(self, x: Any, v: Any, batch: Any = None) -> Any:
        """Return the product of the original problem, likewise."""
        return Oracle(self._comm, self._owner.problem).hvp(x, v, batch)

    def sample(self, size: int | None = None, *, client: Any = None) -> Batch:
        if size is not None or client is not None:
            self._refuse_samples()
        return super().sample()

    def per_sample(self, x: Any, batch: Any = None, *, pad: bool = False) -> Any:
        self._refuse_samples()

    def __call__(self, x: Any, batch: Any = None) -> Any:
        batch = self.sample() if batch is None else batch
        if not isinstance(batch, Batch):
            self._refuse_samples()
        g = self.full(x)
        if batch.number not in self._owner.noise:
            return g
        # As in Problem.with_noise, the noise belongs to the draw, and is the same at all points.
        noise = self._owner.noise[batch.number][self._comm.rank]
        return g + np.expand_dims(noise, tuple(range(noise.ndim - 1, g.ndim - 1)))

    def _refuse_samples(self) -> NoReturn:
        raise ArgumentError(
            f"{self._owner.algorithm.name} selects single samples or minibatches itself, so it "
            "changes from step to step and no single matrix describes it; measure it with "
            "dectool.solve"
        )


@final
class PeriodMap:
    """Applies a period of an algorithm to vectors s of N numbers; call :meth:`warm_up` first.

    Args:
        comm: The communicator of "stacked".
        algorithm: The algorithm.
        problem: The problem, which gives the numbers of samples.
        model: The problem that gives the gradients.
        schedule: The topology of each step.
        within: Whether results have the iterates of the intermediate steps as further rows.
        coin: If set, it decides the step's shared draw.

    Attributes:
        period: Steps in a period.
        least_warm: The periods after which the state has its lasting form.
        fields: Names and shapes of the arrays that make up s.
        units: The units in which s has some of them; see :meth:`choose_units`.
        shared: The other values of the state, which all vectors share.
        draws: Number of minibatches in a period.
        noise: What is added to the gradients, (n, d), by the number of the minibatch in a period.
    """

    def __init__(
        self,
        comm: Communicator,
        algorithm: Algorithm,
        problem: Problem,
        model: Problem,
        schedule: Schedule,
        within: bool = False,
        coin: Coin | None = None,
    ) -> None:
        self.coin = coin
        self.algorithm = algorithm
        self.problem = problem
        self.model = model
        self.schedule = schedule
        self.period = math.lcm(schedule.period or 1, algorithm.period)
        self.fields: dict[str, tuple[int, ...]] = {}
        self.units: dict[str, float] = {}
        self.shared: dict[str, Any] = {}
        self.draws = 0
        self.noise: Mapping[int, Floats] = {}
        self._within = within
        self._links = find_links(schedule)
        # The messages in transit repeat once the longest delay has passed twice.
        filling = 0 if self._links is None else 2 * int(self._links.longest.max(initial=0)) + 2
        self._warm = self.least_warm = WARM + -(-filling // self.period)
        if self._links is not None:  # the warm-up keeps each state, with all messages in transit
            check_memory(
                int(self._warm * self.period * self._links.places * 8 * (model.dim + 1)),
                f"a prediction with delays of up to {self._links.longest.max(initial=0):,} steps",
                "pass a shorter delay, or measure the run with dectool.solve",
            )
        self._settled: set[str] = set()
        self._stepper = Stepper(comm, algorithm, schedule, partial(_ProbingOracle, self), coin)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the communicator, so that a prediction that keeps this map can be pickled."""
        return {**vars(self), "_stepper": self._stepper.kind}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore the attributes, and rebuild the stepper, whose communicator was not pickled.

        Only :func:`dectool.run` creates a communicator, so a run that takes no step supplies one.
        ``state["_stepper"]`` is the ``kind`` of the old stepper, which the new one continues with.
        """
        vars(self).update(state)

        def create_stepper(comm: Communicator) -> None:
            new_oracle = partial(_ProbingOracle, self)
            self._stepper = Stepper(comm, self.algorithm, self.schedule, new_oracle, self.coin)

        run(create_stepper, self.problem.size, backend="stacked", topology=self.schedule)
        self._stepper.kind = state["_stepper"]

    def warm_up(self, x0: Floats, periods: int = WARM, settle: bool = False) -> list[State]:
        """Return the states from step 0 to the end of the warm-up, whose last one defines s.

        Args:
            x0: Starting points, (n, d).
            periods: Length of the warm-up.
            settle: Whether to extend it until weights and counts converge, and leave them out of s.

        Raises:
            ChangingError: A value outside s changes in the next period.
        """
        self._warm = max(periods, self.least_warm)
        states = self._run_from(x0)
        self._settled = self._settle(x0, states) if settle else set()
        self._define(states[-1])
        return states

    def resume(self, x0: Floats, given: Mapping[str, Any], step: int) -> State:
        """Return the state at the end of the period that follows a state; it replaces the warm-up.

        Args:
            x0: Starting points, (n, d).
            given: The state of all ranks, as a history has it.
            step: The number of steps that led to it.

        Raises:
            ArgumentError: The state is not one of this algorithm.
        """
        name = self.algorithm.name
        if self._links is not None:
            raise ArgumentError(
                f"at lacks the messages in transit on {self.schedule.name}; omit at"
            )
        initial = self._stepper.init(x0)
        state = State(**{key: _widen(value) for key, value in flatten_state(given).items()})
        if missing := [key for key in initial if key not in state]:
            raise ArgumentError(
                f"at lacks {', '.join(missing)} of the state of {name}; pass the history of a run "
                "of this algorithm, or its whole history.state"
            )
        state = State(**{**state, "x": np.reshape(state["x"], x0.shape)})
        for k in range(
            self._warm * self.period + step % self.period, (self._warm + 1) * self.period
        ):
            state = self._stepper.step(state, k)
        self._define(state)
        return state

    def _define(self, state: State) -> None:
        """Make the arrays of floats of a state the parts of s, and check that no more changes."""
        after = self.run(state)[-1]
        self.draws = self._stepper.draws
        self.fields = {
            name: value.shape
            for name, value in state.items()
            if is_floats(value) and name not in self._settled
        }
        self.share(state)
        # A mask, such as an active set, follows the iterates and may come to rest with them.
        self.refuse_changes([name for name in self.changes(after) if not _is_mask(state.get(name))])

    def choose_units(self, x0: Floats, gradient_unit: float) -> None:
        """Measure the arrays of s that are gradients in this unit."""
        self.units = find_units(self._run_from, x0, gradient_unit)

    def _get_array(self, state: State, name: str) -> Floats:
        return np.asarray(state[name]) / self.units.get(name, 1.0)

    def _split(self, s: Floats, *batch: int) -> dict[str, Floats]:
        """Return new arrays of a state, with ``batch`` as trailing axes."""
        arrays = split_fields(self.fields, s, *batch)
        return {name: array * self.units.get(name, 1.0) for name, array in arrays.items()}

    def share(self, state: State) -> None:
        """Take the values outside s from this state."""
        self.shared = {name: value for name, value in state.items() if name not in self.fields}

    def fits(self, state: State) -> bool:
        """Return whether a state has all arrays of s."""
        return all(_has(state, name, shape) for name, shape in self.fields.items())

    def pack(self, state: State) -> Floats:
        """Return the vector s of a state."""
        return np.concatenate([self._get_array(state, name).ravel() for name in self.fields])

    def changes(self, state: State) -> list[str]:
        """Return the names of the values in which a state differs from all that s can express."""
        names = []
        for name in {**self.fields, **self.shared, **state}:
            if name in self.fields:
                same = _has(state, name, self.fields[name])
            elif name not in state or name not in self.shared:
                same = False
            elif name in self._settled:
                before = self.shared[name]
                same = _has(state, name, before.shape) and is_close(state[name], before)
            else:
                same = is_same(self.shared[name], state[name])
            if not same:
                names.append(name)
        return names

    def refuse_changes(self, names: list[str]) -> None:
        """Raise ChangingError if there are names of changing values."""
        if names:
            raise ChangingError(
                f"{self.algorithm.name} changes from step to step ({', '.join(names)}), so no "
                "single matrix describes it"
            )

    def check_period(self, s: Floats, expected: Floats) -> None:
        """Raise ArgumentError unless later periods take s to ``expected`` too."""
        if not all(is_close(self.apply(s, later), expected, s) for later in (1, LATER)):
            self.refuse_period()

    def refuse_period(self) -> NoReturn:
        """Raise ArgumentError for an algorithm whose later periods differ."""
        raise ArgumentError(
            f"{self.algorithm.name} changes from step to step, and does not repeat with its "
            f"period of {self.algorithm.period}, so no single matrix describes it"
        )

    def step_on(
        self, graph: Topology, state: State | Floats, k: int, noise: Mapping[int, Floats]
    ) -> State:
        """Return the state after step k alone, on any graph; ``draws`` becomes that of this step.

        Given starting points instead of a state, ``init`` runs first. No warm-up is needed.
        """
        self._stepper.graph = graph
        self._stepper.draws = 0
        self.noise = noise
        try:
            before = state if isinstance(state, State) else self._stepper.init(state)
            return self._stepper.step(before, k)
        finally:
            self.draws = self._stepper.draws
            self._stepper.graph = None
            self.noise = {}

    def skip_watching(self) -> AbstractContextManager[None]:
        """Omit the check for random draws, in steps whose results are tested against others."""
        return set_attribute(self._stepper, "is_watched", False)

    def run(self, state: State, later: int = 0) -> list[State]:
        """Return the state after a period, preceded by the intermediate states if requested.

        The period is the first after the warm-up, or ``later`` periods after that.
        """
        states: list[State] = []
        self._stepper.draws = 0
        first = (self._warm + later) * self.period
        for k in range(first, first + self.period):
            state = self._stepper.step(state, k)
            if not self._within:
                states.clear()
            states.append(state)
        return states

    def run_vector(self, s: Floats, later: int = 0) -> list[State]:
        """Return the states of :meth:`run` from a vector."""
        return self.run(State(**self._split(s), **self.shared), later)

    def rows(self, states: list[State]) -> Floats:
        """Return the vector of the last of these states, followed by the iterates of the others."""
        return np.concatenate([self.pack(states[-1]), *(np.ravel(s["x"]) for s in states[:-1])])

    def apply(self, s: Floats, later: int = 0) -> Floats:
        """Apply a period to a vector of shape (N,)."""
        return self.rows(self.run_vector(s, later))

    def apply_affine(self, columns: Floats) -> Floats:
        """Apply a period to columns (N, B); a step that is not affine may mix them."""
        starts = range(0, columns.shape[1], _COLUMNS)
        return np.concatenate([self._apply_chunk(columns[:, k : k + _COLUMNS]) for k in starts], 1)

    def multiply(self, constant: Floats, v: Floats) -> Floats:
        """Return M v, if the period is s⁺ = M s + ``constant``."""
        # A large state makes the rounding error of the constant negligible.
        wanted = 1024.0 * max(1.0, float(np.abs(constant).max()))
        shift = math.frexp(wanted)[1] - math.frexp(float(np.abs(v).max()))[1]
        with self.skip_watching():
            return np.ldexp(self.apply(np.ldexp(v, shift)) - constant, -shift)

    def apply_noisy(self, s: Floats, noise: Mapping[int, Floats]) -> Floats:
        """Apply a period to a vector, with noise (n, d) in the gradients of some minibatches."""
        with set_attribute(self, "noise", noise):
            return self.apply(s)[: len(s)]

    def _apply_chunk(self, columns: Floats) -> Floats:
        # A user's code may not expect an axis of states, and per-edge states cannot have one.
        if is_builtin(type(self.algorithm)) and self._links is None:
            with suppress(ValueError):
                return self._apply_batch(columns)
        return np.stack([self.apply(column) for column in columns.T], axis=1)

    def _apply_batch(self, columns: Floats) -> Floats:
        arrays = {
            name: np.ascontiguousarray(np.moveaxis(block, -1, 1))
            for name, block in self._split(columns, -1).items()
        }
        still = {
            name: np.repeat(self.shared[name][:, None], columns.shape[1], axis=1)
            for name in self._settled
        }
        *before, result = self.run(State(**{**self.shared, **still, **arrays}))
        for name, block in arrays.items():
            if result[name].shape != block.shape:
                raise ValueError(f"{name} does not keep its shape")
        blocks = [self._get_array(result, name) for name in self.fields]
        blocks += [state["x"] for state in before]
        parts = [np.moveaxis(block, 1, -1).reshape(-1, columns.shape[1]) for block in blocks]
        return np.concatenate(parts)

    def _run_from(self, x0: Floats) -> list[State]:
        """Return the states of the warm-up, which gets past any special initial steps."""
        states = [self._stepper.init(x0)]
        for k in range(self._warm * self.period):
            states.append(self._stepper.step(states[-1], k))
        return states

    def _settle(self, x0: Floats, states: list[State]) -> set[str]:
        """Return the names of the arrays that converge and do not depend on the starting point.

        Some converge in finitely many steps. Push-sum weights converge only asymptotically, so
        steps are appended to ``states`` until the weights change only by rounding error.
        """
        elsewhere = x0 + np.random.default_rng(0).normal(size=x0.shape)
        other = self._run_from(elsewhere)[-1]
        scales = {
            name: float(np.abs(value).max(initial=0.0)) or 1.0
            for name, value in states[-1].items()
            if isinstance(value, np.ndarray)
            and name != "x"  # a projection can take both starts to the same point
            and value.dtype.kind in "fi"
            and np.array_equal(value, other.get(name, ()))
        }
        before = math.inf
        while scales:
            state, after = states[-1], self.run(states[-1])[-1]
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
            for k in range(self.model.size * self.period):
                states.append(self._stepper.step(states[-1], k))
            self._warm += self.model.size
        return set()


def is_close(actual: Floats, expected: Floats, source: Floats | None = None) -> bool:
    """Return whether two arrays are finite and equal to six digits of the largest entry.

    A result may cancel to zero, so the rounding error of its ``source`` is allowed as well.
    """
    error = float(np.abs(actual - expected).max(initial=0.0))
    rounding = 0.0 if source is None else 1e-12 * float(np.abs(source).max(initial=1.0))
    return error <= 1e-6 * float(np.abs(expected).max(initial=0.0)) + rounding < math.inf


def _has(state: State, name: str, shape: tuple[int, ...]) -> bool:
    return name in state and np.shape(state[name]) == shape


def _widen(value: Any) -> Any:
    return value.astype(np.float64) if is_floats(value) else value


def _is_mask(value: Any) -> bool:
    return isinstance(value, np.ndarray) and value.dtype.kind == "b"


def is_same(before: Any, after: Any) -> bool:
    """Return whether two values of a state are equal."""
    if isinstance(before, np.ndarray) or isinstance(after, np.ndarray):
        return np.array_equal(before, after)
    return bool(np.all(before == after))
