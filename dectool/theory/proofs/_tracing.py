"""Extracts the linear system of an algorithm, by running its code on symbolic vectors.

Before each step, every vector of the state is replaced by a new signal. What remains is the state's
*skeleton*: its structure, constants and counters. A step is a function of the skeleton, so once
that repeats, all later steps do. This finds the special first steps and the period.
"""

from __future__ import annotations

import itertools
import traceback
import warnings
from collections.abc import Hashable, Iterator, Mapping, Sized
from dataclasses import dataclass
from numbers import Number
from typing import Any, final

import numpy as np

from dectool._experiments.solving._solve import solve
from dectool._runtime._generators import OwnGenerators, global_states, set_global_states
from dectool._runtime._reach import find_reachable
from dectool.algorithms import Algorithm, State
from dectool.algorithms._states import _like, _parts
from dectool.problems import Quadratic
from dectool.sim._code import is_user_module
from dectool.theory._arguments import Floats
from dectool.theory.proofs._limit import remove_drift
from dectool.theory.proofs._mixing import EXACT_MEAN, Mixing
from dectool.theory.proofs._symbols import REFUSALS, Counter, CounterUses, LinearForm, Refusal
from dectool.theory.proofs._system import (
    Average,
    LinearStep,
    LinearSystem,
    drop_unused_fields,
    normalize,
)
from dectool.theory.proofs._tracer import (
    Recording,
    TracingCommunicator,
    TracingOracle,
    Vector,
    map_vectors,
)
from dectool.topology import Schedule, as_schedule, from_matrix

_MOST_STEPS = 600


def extract_system(
    algorithm: Algorithm, mixing: Mixing, mu: float, L: float, dim: int = 3
) -> LinearSystem:
    """Return the normalized linear system of an algorithm, checked against a real run.

    Args:
        algorithm: The algorithm.
        mixing: The class of the run's mixing matrix.
        mu: Smallest curvature.
        L: Largest curvature.
        dim: Number of variables of the real run.

    Raises:
        Refusal: No linear system describes the algorithm.
    """
    if algorithm.asynchronous:
        raise Refusal("random", "the order of asynchronous steps depends on the clocks")
    if schedules := algorithm._schedules():
        raise Refusal(
            "changes from step to step", f"{', '.join(schedules)} is a schedule; pass a constant"
        )
    run = _RealRun(algorithm, mixing, mu, L, dim)
    try:
        system = _trace_deterministic(algorithm, mixing)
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
    system = remove_drift(normalize(system, mu, L))
    run.check(system)
    return system


def _trace_deterministic(algorithm: Algorithm, mixing: Mixing) -> LinearSystem:
    """Trace an algorithm. A random draw is reported before anything that it may have caused."""
    own = OwnGenerators(algorithm, 0)
    if own.unseeded:
        raise Refusal("random", f"the algorithm {own.unseeded}")
    before = global_states()
    own_before = own.read()
    refusals: list[Refusal] = []
    token = REFUSALS.set(refusals)
    try:
        system = _trace(algorithm, mixing)
    except Refusal:
        pass
    finally:
        REFUSALS.reset(token)
    if global_states() != before or own.read() != own_before:
        set_global_states(before)
        raise Refusal("random", "the step draws random numbers")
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
    """

    constants: dict[str, Hashable]
    counters: dict[str, Counter]


def _trace(algorithm: Algorithm, mixing: Mixing) -> LinearSystem:
    comm: Any = TracingCommunicator(mixing)
    clock = CounterUses()
    grad: Any = TracingOracle(comm, Counter(0, clock))
    comm.recording.fields.append("x0")
    state: Any = algorithm.at(0).init(comm, comm.recording.new_signal(), grad)
    steps: list[LinearStep] = []
    skeletons: list[_Skeleton] = []
    seen: dict[Hashable, list[int]] = {}
    for k in range(_MOST_STEPS):
        if not isinstance(state, Mapping) or "x" not in state:
            raise TypeError("init and step must return State(x=...)")
        grad.step = Counter(k, clock)
        skeleton = _Skeleton(_read_outside(algorithm), {"grad.step": grad.step})
        finished = comm.recording
        comm.recording = Recording(k)
        vectors: list[Vector] = []
        renewed = _renew(state, "", comm.recording, skeleton, vectors)
        steps.append(finished.finish(vectors, state["x"]))
        skeletons.append(skeleton)
        alike = seen.setdefault(tuple(skeleton.constants.items()), [])
        for first in reversed(alike):
            if _repeats(skeletons[first], skeleton, first):
                warm_up, period = steps[: first + 1], steps[first + 1 :]
                return LinearSystem(
                    tuple(warm_up), tuple(period), 1.0, comm.reads_graph, grad.has_prox
                )
        alike.append(k)
        for counter in skeleton.counters.values():
            counter.uses.step = k
        state = algorithm.at(grad.step).step(comm, renewed, grad)
    raise Refusal("changes from step to step", _explain_changes(*skeletons[-2:]))


def _renew(
    value: Any, name: str, recording: Recording, skeleton: _Skeleton, vectors: list[Vector]
) -> Any:
    """Return a state with new signals; collect its old vectors and its skeleton."""
    if isinstance(value, Mapping) and not name and not isinstance(value, State):
        value = State(**value)
    if (parts := _parts(value)) is not None:
        skeleton.constants[name] = (type(value), *map(repr, parts[0]))
        items = [
            _renew(item, f"{name}[{key!r}]" if name else key, recording, skeleton, vectors)
            for key, item in zip(*parts, strict=True)
        ]
        return _like(value, items)
    if isinstance(value, int | np.integer) and not isinstance(value, bool):
        value = Counter(int(value), CounterUses())
    if type(value) is Counter:
        skeleton.counters[name] = value
        skeleton.constants[name] = Counter
        return value
    if not isinstance(value, np.ndarray | LinearForm | Number | np.generic | str | None):
        raise Refusal(
            "no proof found",
            f"the state's {name} is a {type(value).__name__}; keep arrays and numbers, in lists, "
            "tuples, deques or dicts",
        )
    first = len(vectors)

    def renew_vector(vector: Vector) -> Any:
        vectors.append(vector)
        return recording.new_signal()

    renewed = map_vectors(renew_vector, value)
    count = len(vectors) - first
    recording.fields += [name] if count == 1 else [f"{name}[{row}]" for row in range(count)]
    entries = [
        (entry.coordinate,) if type(entry) is LinearForm else entry
        for entry in np.ravel(renewed).tolist()
    ]
    skeleton.constants[name] = (np.shape(renewed), *entries)
    # Zeros that a step updates in place must be able to hold symbols.
    is_zeros = isinstance(value, np.ndarray) and value.dtype.kind == "f" and not value.all()
    return renewed.astype(object) if is_zeros else renewed


def _read_outside(algorithm: Algorithm) -> dict[str, Hashable]:
    """Return the values that the algorithm's code can reach, and might change as a second state."""

    def summarize(value: Any) -> Hashable:
        if isinstance(value, np.ndarray):
            return hash(value.tobytes())
        if isinstance(value, Number | str | itertools.count):
            return repr(value)
        return len(value) if isinstance(value, Sized) and not isinstance(value, type) else None

    return {"a value outside its State": tuple(map(summarize, find_reachable(algorithm)))}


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

    def __init__(self, algorithm: Algorithm, mixing: Mixing, mu: float, L: float, dim: int) -> None:
        self._algorithm = algorithm
        self._mixing = mixing
        weights = [[0.5, 0.3, 0.2], [0.3, 0.6, 0.1], [0.2, 0.1, 0.7]]
        self._schedule: Schedule = mixing.graphs or as_schedule(from_matrix(weights))
        rng = np.random.default_rng(0)
        shape = (self._schedule.size, dim)
        self._h = rng.uniform(mu, L, shape)
        self._b = L * rng.normal(size=shape)
        self._x0 = rng.normal(size=shape)

    def solve(self, steps: int) -> tuple[int, Floats]:
        """Return the number of steps that were taken, and the last iterates."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of speed and divergence, on a problem nobody chose
            history = solve(
                self._algorithm,
                Quadratic(h=self._h, b=self._b),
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
        steps, x = self.solve(len(system.warm_up) + 2 * len(system.period) + longest + 2)
        with np.errstate(all="ignore"):
            run = system.run(self._x0, self._h, self._b, self._average_at)
            iterates = [*_list_iterates(itertools.islice(run, steps + 1))]
            error = np.abs(iterates[-1] - x).max()
        if np.isfinite(iterates).all() and not error <= 1e-9 * np.abs(iterates).max():
            raise Refusal(
                "not linear",
                "a real run differs from the linear system of the step, which may depend on the "
                "length or the type of its arrays, or change one array under two names",
            )

    def _average_at(self, k: int) -> Average:
        def average(mixing: Mixing, sent: Floats) -> Any:
            if mixing is EXACT_MEAN:
                return sent.mean(axis=0)
            return (mixing.graphs or self._schedule).at(k).W @ sent

        return average


def _list_iterates(run: Iterator[tuple[LinearStep, Floats]]) -> Iterator[Floats]:
    return (np.tensordot(step.x, signals, 1) for step, signals in run)
