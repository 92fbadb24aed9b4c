"""Extracts the linear system of an algorithm, by running its code on symbolic vectors.

Before each step, every vector of the state is replaced by a new signal. What remains is the state's
*skeleton*: its structure, constants and counters. A step is a function of the skeleton, so once
that repeats, all later steps do. This finds the special first steps and the period.
"""

from __future__ import annotations

import itertools
import traceback
import warnings
from collections.abc import Collection, Hashable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from numbers import Number
from typing import Any, final

import numpy as np

from dectool._solve._solve import solve
from dectool._user_code._code import is_user_module
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._global_generators import global_states, set_global_states
from dectool._user_code._walk import import_ahead
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm, State
from dectool.algorithms._states import _like, _parts
from dectool.errors import DectoolError
from dectool.problems import L1, Composite, Quadratic
from dectool.theory.proofs._conserved_quantities import remove_drift
from dectool.theory.proofs._draws import check_distinct, check_outcomes, find_strides
from dectool.theory.proofs._external_state import read_outside
from dectool.theory.proofs._mixing import Mixing
from dectool.theory.proofs._operators import Source
from dectool.theory.proofs._outcomes import join_outcomes
from dectool.theory.proofs._push_sum import Weight
from dectool.theory.proofs._repeated_gradients import remember_gradients
from dectool.theory.proofs._replay import Replay
from dectool.theory.proofs._symbols import REFUSALS, Counter, CounterUses, LinearForm, Refusal
from dectool.theory.proofs._system import (
    LinearStep,
    LinearSystem,
    drop_unused_fields,
    normalize,
)
from dectool.theory.proofs._tracer import (
    DIM,
    Features,
    Recording,
    TracingCommunicator,
    Vector,
    map_vectors,
    refuse_batch_size,
)
from dectool.theory.proofs._tracing_oracle import TracingOracle
from dectool.topology import Schedule, as_schedule, from_matrix

_MOST_STEPS = 600
_STEPS_WITH_DRAWS = 16
_MOST_CALLS = 10_000


def extract_system(
    algorithm: Algorithm, mixing: Mixing, mu: float, L: float, features: Features | None = None
) -> LinearSystem:
    """Return the normalized linear system of an algorithm, checked against a real run.

    Args:
        algorithm: The algorithm.
        mixing: The class of the run's mixing matrix.
        mu: Smallest curvature.
        L: Largest curvature.
        features: What is known of the problem.

    Raises:
        Refusal: No linear system describes the algorithm.
    """
    if algorithm.asynchronous:
        raise Refusal("random", "the order of asynchronous steps depends on the clocks")
    if schedules := algorithm._schedules():
        raise Refusal(
            "changes from step to step", f"{', '.join(schedules)} is a schedule; pass a constant"
        )
    features = features or Features()
    run = _RealRun(algorithm, mixing, mu, L, features)
    try:
        system = _trace_deterministic(algorithm, mixing, features)
    except Exception as error:
        run.solve(2 * algorithm.period + 1)  # a mistake in the step raises its own error
        raise Refusal(
            "not linear",
            f"the step fails on symbolic vectors{_locate(error)}, which support only sums and "
            f"multiples, in arrays such as np.zeros_like(x): {error}",
        ) from None
    system = drop_unused_fields(system)
    if not all(step.fields for step in system.period):
        raise Refusal("no proof found", "the step does not depend on its state")
    system = normalize(remember_gradients(system), mu, L)
    if system.is_enclosed:
        system = remove_drift(system)
    run.check(system)
    return system


def _trace_deterministic(algorithm: Algorithm, mixing: Mixing, features: Features) -> LinearSystem:
    """Trace an algorithm. A random draw is reported before anything that it may have caused."""
    import_ahead(algorithm)
    own = OwnGenerators(algorithm, 0)
    if own.unseeded:
        raise Refusal("random", f"the algorithm {own.unseeded}")
    before = global_states()
    own_before = own.read()
    refusals: list[Refusal] = []
    with REFUSALS.set(refusals), suppress(Refusal):
        system = _Trace(algorithm, mixing, features).find_period()
    if global_states() != before or own.read() != own_before:
        set_global_states(before)
        raise Refusal("random", "the step draws random numbers, and not from comm.rng")
    if refusals:
        raise Refusal(refusals[0].obstacle, refusals[0].detail + _locate(refusals[0]))
    return system


def _locate(error: BaseException) -> str:
    """Return the innermost line of the user's code that led to an error, if there is one."""
    frames = traceback.walk_tb(error.__traceback__)
    own = [(f, line) for f, line in frames if is_user_module(f.f_globals.get("__name__"))]
    return f" ({own[-1][0].f_code.co_filename}, line {own[-1][1]})" if own else ""


@final
@dataclass
class _Skeleton:
    """A state without its vectors, before a step.

    Attributes:
        constants: Structure and constants, by name.
        counters: The integers by name, with the step number.
        vectors: The vectors that were taken out.
        weights: The averages that have led to each push-sum weight.
    """

    constants: dict[str, Hashable] = field(default_factory=dict)
    counters: dict[str, Counter] = field(default_factory=dict)
    vectors: list[Vector] = field(default_factory=list)
    weights: set[tuple[Mixing, ...]] = field(default_factory=set)


@final
class _Trace:
    """The steps of an algorithm so far, beginning with ``init``, and the skeleton after each."""

    def __init__(self, algorithm: Algorithm, mixing: Mixing, features: Features) -> None:
        self._algorithm = algorithm
        self._features = features
        self._comm: Any = TracingCommunicator(mixing, features.dim)
        self._grad: Any = TracingOracle(self._comm, features)
        self._declared = {*vars(self._comm), *vars(self._grad)}
        self._state: Any = None
        self._steps: list[LinearStep] = []
        self._skeletons: list[_Skeleton] = []
        self._sources: list[set[Source]] = []
        self._calls = 0
        self._changes_batch_size = False

    def find_period(self) -> LinearSystem:
        """Take steps until they repeat."""
        seen: dict[Hashable, list[int]] = {}
        for k in range(_MOST_STEPS):
            self._advance()
            alike = seen.setdefault(tuple(self._skeletons[k].constants.items()), [])
            for first in reversed(alike):
                if _repeats(self._skeletons[first], self._skeletons[k], first):
                    return self._finish(first + 1)
            alike.append(k)
            if self._calls > _MOST_CALLS:
                raise Refusal(
                    "changes from step to step",
                    f"the step does not repeat within {_MOST_CALLS} gradients and averages",
                )
        raise Refusal("changes from step to step", _explain_changes(*self._skeletons[-2:]))

    def _finish(self, first: int) -> LinearSystem:
        period = tuple(self._steps[first:])
        for _ in range(2 * len(period) if any(self._sources) else 0):
            self._advance()
        if self._features.counts_warm_up:
            check_distinct(self._sources)
        if self._grad.reads_batch_size and self._changes_batch_size:
            refuse_batch_size()  # no skeleton has that part of the state
        return LinearSystem(
            tuple(self._steps[:first]),
            period,
            reads_graph=self._comm.reads_graph,
            has_prox=self._grad.has_prox,
            regularized=self._features.regularized,
            strides=find_strides(self._sources, first, len(period)),
            reads_batch_size=self._grad.reads_batch_size,
        )

    def _advance(self) -> None:
        """Trace the next step, once for each outcome of its draws."""
        k = len(self._steps) - 1
        recordings: list[Recording] = []
        results = []
        outside = []
        scripts: list[tuple[int, ...]] = [()]
        while scripts:
            recordings.append(Recording(k, scripts.pop(0)))
            results.append(self._run(k, recordings[-1]))
            outside.append(self._read_outside())
            self._changes_batch_size |= not self._grad.has_given_size
            scripts = sorted(scripts + recordings[-1].draws.untried)
            check_outcomes(len(recordings) + len(scripts))
        skeletons = self._take_apart(results)
        steps = [
            replace(recording.finish(skeleton.vectors, result["x"]), weight=_get_weight(skeleton))
            for recording, skeleton, result in zip(recordings, skeletons, results, strict=True)
        ]
        draws = [recording.draws for recording in recordings]
        self._calls += sum(len(step.mixings) for step in steps)
        self._steps.append(join_outcomes(steps, draws))
        self._sources.append({source for drawn in draws for source in drawn.sources})
        name = "a value outside its State"
        earlier = [skeleton.constants[name] for skeleton in self._skeletons[-1:]]
        if len(outside) > 1 and len({*outside, *earlier}) > 1:
            raise Refusal("random", f"a step with draws changes {name}")
        self._comm.clock = Counter(k + 1, self._comm.clock.uses)
        self._grad.step = self._comm.clock
        skeletons[0].constants[name] = outside[0]
        skeletons[0].counters = {"grad.step": self._comm.clock, **skeletons[0].counters}
        self._skeletons.append(skeletons[0])

    def _run(self, k: int, recording: Recording) -> Any:
        self._comm.recording = recording
        state: Any
        if k < 0:
            recording.fields.append("x0")
            state = self._algorithm.at(0).init(self._comm, recording.new_signal(), self._grad)
        else:
            for counter in self._skeletons[-1].counters.values():
                counter.uses.step = k
            given = _renew(self._state, "", recording, _Skeleton(), ())
            state = self._algorithm.at(self._grad.step).step(self._comm, given, self._grad)
        if not isinstance(state, Mapping) or "x" not in state:
            raise TypeError("init and step must return State(x=...)")
        return state

    def _read_outside(self) -> Hashable:
        attributes = [*vars(self._comm).items(), *vars(self._grad).items()]
        added = [item for item in attributes if item[0] not in self._declared]
        return read_outside(self._algorithm, added)

    def _take_apart(self, results: list[Any]) -> list[_Skeleton]:
        """Return the skeleton of each outcome's state, and keep the state that they share."""
        known = {
            counter.uses for last in self._skeletons[-1:] for counter in last.counters.values()
        }
        if len(results) > 1:  # the order of the fields may differ
            results = [{**dict.fromkeys(results[0]), **result} for result in results]
        differing: list[str] = []
        for _ in range(2):  # zeros in one outcome may be a vector in another
            skeletons = [_Skeleton() for _ in results]
            states = [
                _renew(result, "", Recording(-2), skeleton, differing)
                for result, skeleton in zip(results, skeletons, strict=True)
            ]
            first, *others = (_summarize(skeleton, known) for skeleton in skeletons)
            differing = sorted({name for other in others for name, _ in first ^ other})
            if not differing:
                self._state = states[0]
                return skeletons
        raise Refusal(
            "random",
            f"a draw decides the state's {differing[-1] or 'fields'}; only vectors may depend on "
            "draws, and grad.step can number them",
        )


def _summarize(skeleton: _Skeleton, known: set[CounterUses]) -> set[tuple[str, Hashable]]:
    """Return the constants and counts; a continued count differs from a new one."""
    counts = [
        (name, (counter.value, counter.uses if counter.uses in known else None))
        for name, counter in skeleton.counters.items()
    ]
    return {*skeleton.constants.items(), *counts}


def _get_weight(skeleton: _Skeleton) -> tuple[Mixing, ...] | None:
    if len(skeleton.weights) > 1:
        raise Refusal(
            "no proof found", "the state has more than one push-sum weight; keep only the latest"
        )
    return next(iter(skeleton.weights), None)


def _renew(
    value: Any, name: str, recording: Recording, skeleton: _Skeleton, zeros: Collection[str]
) -> Any:
    """Return a state with new signals, and fill its skeleton; the named zeros become vectors."""
    if isinstance(value, Mapping) and not name and not isinstance(value, State):
        value = State(**value)
    if (parts := _parts(value)) is not None:
        skeleton.constants[name] = (type(value), *map(repr, parts[0]))
        items = [
            _renew(item, f"{name}[{key!r}]" if name else key, recording, skeleton, zeros)
            for key, item in zip(*parts, strict=True)
        ]
        return _like(value, items)
    if type(value) is Counter and value.is_scaled:
        value = int(value)
    if isinstance(value, int | np.integer) and not isinstance(value, bool):
        value = Counter(int(value), CounterUses())
    if type(value) is Counter:
        skeleton.counters[name] = value
        skeleton.constants[name] = Counter
        return value
    if not isinstance(value, np.ndarray | LinearForm | Weight | Number | np.generic | str | None):
        raise Refusal(
            "no proof found",
            f"the state's {name} is a {type(value).__name__}; keep arrays and numbers, in lists, "
            "tuples, deques or dicts",
        )
    first = len(skeleton.vectors)

    def renew_vector(vector: Vector) -> Any:
        skeleton.vectors.append(vector)
        return recording.new_signal()

    def renew_weight(entry: Any) -> Any:
        if type(entry) is not Weight:
            return entry
        skeleton.weights.add(entry.averages)
        recording.has_weight = True
        return replace(entry, scale=recording.scale, averages=())

    renewed: Any
    if name in zeros and isinstance(value, np.ndarray) and value.shape[-1:] == (DIM,):
        rows = [renew_vector(tuple(row)) for row in value.reshape(-1, DIM)]
        renewed = np.reshape(rows, value.shape)
    else:
        renewed = map_vectors(renew_vector, value)
    if any(type(entry) is Weight for entry in np.ravel(renewed)):
        renewed = np.frompyfunc(renew_weight, 1, 1)(renewed)
    count = len(skeleton.vectors) - first
    recording.fields += [name] if count == 1 else [f"{name}[{row}]" for row in range(count)]
    entries = map(_describe_entry, np.ravel(renewed).tolist())
    skeleton.constants[name] = (np.shape(renewed), *entries)
    # Zeros that a step updates in place must be able to hold symbols.
    is_zeros = isinstance(value, np.ndarray) and value.dtype.kind == "f" and not value.all()
    return renewed.astype(object) if is_zeros else renewed


def _describe_entry(entry: Any) -> Any:
    if type(entry) is Weight:
        return (entry.factor, entry.power)
    return (entry.coordinate,) if type(entry) is LinearForm else entry


def _repeats(first: _Skeleton, last: _Skeleton, step: int) -> bool:
    """Return whether the steps between two like skeletons, from ``step`` on, repeat forever."""
    growth: dict[CounterUses, int] = {}
    renewed = set()
    for name, before in first.counters.items():
        after = last.counters[name]
        increase = after.value - before.value
        if increase == 0:
            if after.uses is not before.uses:
                renewed.add(after.uses)
            continue
        if after.uses is not before.uses or increase < 0 or increase % after.uses.modulus:
            return False
        if growth.setdefault(after.uses, increase) != increase:
            return False
    return all(uses.needed_at < step and uses not in renewed for uses in growth)


def _explain_changes(before: _Skeleton, after: _Skeleton) -> str:
    """Say what keeps the last two skeletons of a trace apart."""
    used = [name for name, c in after.counters.items() if c.uses.needed_at >= _MOST_STEPS - 2]
    if used:
        return (
            f"the step still uses the value of {used[0]} after {_MOST_STEPS} steps; write a period "
            "as k % H, and special first steps under a condition such as k < 10"
        )
    names = [name for name, value in after.constants.items() if before.constants.get(name) != value]
    if names:
        return (
            f"{', '.join(names)} still changes after {_MOST_STEPS} steps; remove it if it is unused"
        )
    return f"the step does not repeat within {_MOST_STEPS} steps"


@final
class _RealRun:
    """A run of ``solve`` on a random quadratic problem of the class, from random points."""

    def __init__(
        self, algorithm: Algorithm, mixing: Mixing, mu: float, L: float, features: Features
    ) -> None:
        self._algorithm = algorithm
        self._guesses_dim = features.dim is None
        self._regularizer = L1(0.1 * L) if features.regularized else None
        weights = [[0.5, 0.3, 0.2], [0.3, 0.6, 0.1], [0.2, 0.1, 0.7]]
        self._schedule: Schedule = mixing.graphs or as_schedule(from_matrix(weights))
        rng = np.random.default_rng(0)
        shape = (self._schedule.size, features.dim or 3)
        self._h = rng.uniform(mu, L, shape)
        self._b = L * rng.normal(size=shape)
        self._x0 = rng.normal(size=shape)

    def solve(self, steps: int) -> tuple[int, Floats]:
        """Return the number of steps that were taken, and the last iterates."""
        try:
            return self._solve(steps)
        except (ValueError, IndexError, RuntimeError) as error:
            if not self._guesses_dim or isinstance(error, DectoolError):
                raise
            raise Refusal(
                "not linear",
                f"the step fails for {self._x0.shape[1]} variables{_locate(error)}, but a proof "
                "for mu and L holds in any dimension; if the step has arrays of a fixed size, pass "
                f"problem= instead. The error was: {error}",
            ) from None

    def _solve(self, steps: int) -> tuple[int, Floats]:
        smooth = Quadratic(h=self._h, b=self._b)
        # Warnings of speed and divergence would be about a problem that nobody chose.
        with warnings.catch_warnings(action="ignore"):
            history = solve(
                self._algorithm,
                smooth if self._regularizer is None else Composite(smooth, self._regularizer),
                topology=self._schedule,
                steps=steps,
                x0=self._x0,
                record_every=steps,
                check=False,
                progress=False,
            )
        return history.step, history.x

    def check(self, system: LinearSystem) -> None:
        """Refuse a system whose iterates are not those of the run.

        Symbols cannot see a step that asks for the type or the length of its arrays.
        """
        longest = max(len(step.fields) for step in system.period)
        if any(step.outcomes for step in system.period):
            longest += _STEPS_WITH_DRAWS
        steps, x = self.solve(len(system.warm_up) + 2 * len(system.period) + longest + 2)
        with np.errstate(all="ignore"):
            replay = Replay(system, self._schedule, self._regularizer)
            run = replay.list_iterates(self._x0, self._h, self._b)
            iterates = np.array([*itertools.islice(run, steps + 1)])
            error = np.abs(iterates[-1] - x).max()
        if np.isfinite(iterates).all() and not error <= 1e-9 * np.abs(iterates).max():
            raise Refusal(
                "not linear",
                "a real run differs from the linear system of the step, which may depend on the "
                "length or the type of its arrays, or change one array under two names",
            )
