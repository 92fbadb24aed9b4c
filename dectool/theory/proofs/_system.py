"""An algorithm as a linear system in feedback with its gradients and averages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain, cycle, islice
from typing import Any, final

import numpy as np

from dectool._utils._types import Floats
from dectool.theory.proofs._mixing import Mixing
from dectool.theory.proofs._operators import Call, Operator, Outcome, Stream
from dectool.theory.proofs._symbols import Refusal

Average = Callable[[Any, Floats], Floats]
"""Returns what the ranks receive when they pass some values to an average or an operator."""


@final
@dataclass(frozen=True, eq=False)
class LinearStep:
    """One step of a rank, as rows of coefficients of its N *signals*.

    The signals are the p vectors of the state, followed by the results of the q calls of ``grad``
    and ``comm``. All coordinates have the same coefficients.

    Attributes:
        fields: Names of the vectors of the state.
        mixings: For each call, the class of its matrix if it is an average, its operator, or
            ``None`` for a gradient.
        inputs: For each call, the vector that is sent or the point of the gradient; shape (q, N).
        outputs: For each call, the average or the gradient; shape (q, N).
        next: The state after the step, shape (p', N).
        x: The iterate after the step, shape (N,).
        units: The signals are the algorithm's values divided by these numbers; shape (N,).
        outcomes: The results of the step's coins or delays; empty if it draws none.
        weight: The averages that give push-sum's next weight, if the state keeps one.
    """

    fields: tuple[str, ...]
    mixings: tuple[Call, ...]
    inputs: Floats
    outputs: Floats
    next: Floats
    x: Floats
    units: Floats
    outcomes: tuple[Outcome, ...] = ()
    weight: tuple[Mixing, ...] | None = None

    @property
    def has_coin(self) -> bool:
        """Whether the step has outcomes that all ranks share."""
        return bool(self.outcomes) and self.outcomes[0].tosses[0].source.stream.shared

    @property
    def gradient_calls(self) -> list[int]:
        """Positions of the calls that evaluate the local function."""
        return [call for call, mixing in enumerate(self.mixings) if mixing is None]

    def compute_signals(self, state: Floats, h: Any, b: Any, average: Average) -> Floats:
        """Return the signals (N, ...) from a state (p, ...), for the gradients h x - b."""
        signals = np.zeros((len(self.x), *state.shape[1:]), state.dtype)
        signals[: len(state)] = state
        for call, mixing in enumerate(self.mixings):
            own = len(state) + call
            given = np.tensordot(self.inputs[call], signals, 1)
            if mixing is not None:
                signals[own] = average(mixing, given)
                continue
            # The unknown is the gradient, or the point for grad.prox and grad.conjugate.
            residual = h * given - b - np.tensordot(self.outputs[call], signals, 1)
            signals[own] = residual / (self.outputs[call, own] - h * self.inputs[call, own])
        return signals


@final
@dataclass(frozen=True, eq=False)
class LinearSystem:
    """The steps of an algorithm.

    Attributes:
        warm_up: ``init``, whose state is the starting point, and any special first steps.
        period: The steps that then repeat.
        gradient_unit: The gradients are those of the problem divided by this number.
        reads_graph: Whether the coefficients were computed from the topology or its size.
        has_prox: Whether the step calls ``grad.prox_regularizer``.
        centered: For each step of the period, orthonormal combinations (c, p) of the state whose
            mean over the ranks is subtracted, because it affects no iterate; usually empty.
        regularized: Whether the problem has a regularizer.
        strides: By how much the ``number=`` of each random stream grows in a period.
        reads_batch_size: Whether the steps may be others for another ``grad.batch_size``.
    """

    warm_up: tuple[LinearStep, ...]
    period: tuple[LinearStep, ...]
    gradient_unit: float = 1.0
    reads_graph: bool = False
    has_prox: bool = False
    centered: tuple[Floats, ...] = ()
    regularized: bool = False
    strides: dict[Stream, int] = field(default_factory=dict)
    reads_batch_size: bool = False

    @property
    def operators(self) -> list[Operator]:
        """The operators of the period."""
        return [call for step in self.period for call in step.mixings if isinstance(call, Operator)]

    @property
    def is_enclosed(self) -> bool:
        """Whether it has only gradients, their noise, and averages with matrices of a class."""
        steps = self.warm_up + self.period
        if self.regularized or any(step.outcomes for step in steps):
            return False
        calls = (call for step in steps for call in step.mixings if call is not None)
        return all(
            call.is_enclosed if isinstance(call, Mixing) else call.kind == "noise" for call in calls
        )

    @property
    def first_step(self) -> int:
        """Number of the step at which the first period begins."""
        return len(self.warm_up) - 1

    @property
    def mixings(self) -> list[Mixing]:
        """The classes of the matrices that the period averages with."""
        used = (mixing for step in self.period for mixing in step.mixings)
        return [mixing for mixing in dict.fromkeys(used) if isinstance(mixing, Mixing)]

    @property
    def uses_gradient(self) -> bool:
        """Whether the period evaluates the local functions."""
        return any(step.gradient_calls for step in self.period)

    def run(
        self, x0: Floats, h: Any, b: Any, average_at: Callable[[int], Average]
    ) -> Iterator[tuple[LinearStep, Floats]]:
        """Yield ``init`` and then every step with its signals, for the gradients h x - b."""
        state = x0[None] / self.warm_up[0].units[0]
        h = h / self.gradient_unit
        b = b / self.gradient_unit
        for k, step in enumerate(chain(self.warm_up, cycle(self.period)), start=-1):
            signals = step.compute_signals(state, h, b, average_at(max(k, 0)))
            yield step, signals
            state = np.tensordot(step.next, signals, 1)


def drop_unused_fields(system: LinearSystem) -> LinearSystem:
    """Remove the fields that affect no iterate and no call, such as a sum kept for a plot."""
    steps = [*system.warm_up, *system.period]
    successors = [*range(1, len(steps)), len(system.warm_up)]
    used = [np.zeros(len(step.x), bool) for step in steps]
    used[0][:] = True
    count = -1
    while count != (count := sum(int(mask.sum()) for mask in used)):
        for step, mask, after in reversed([*zip(steps, used, successors, strict=True)]):
            read = step.next[used[after][: len(step.next)]]
            mask |= np.vstack([step.inputs, step.outputs, step.x, read]).any(axis=0)
    first = len(system.warm_up)
    unused = [
        np.flatnonzero(~mask[: len(step.fields)]) for step, mask in zip(steps, used, strict=True)
    ]
    motion = np.eye(len(unused[first]))
    for k in range(first, len(steps)):
        motion = steps[k].next[np.ix_(unused[successors[k]], unused[k])] @ motion
    check_hidden_growth(motion, len(system.period), "a field of the state")
    kept = [
        replace(
            step,
            fields=tuple(name for name, is_used in zip(step.fields, mask, strict=False) if is_used),
            inputs=step.inputs[:, mask],
            outputs=step.outputs[:, mask],
            next=step.next[used[after][: len(step.next)]][:, mask],
            x=step.x[mask],
            units=step.units[mask],
        )
        for step, mask, after in zip(steps, used, successors, strict=True)
    ]
    return _with_steps(system, kept)


def check_hidden_growth(motion: Floats, steps: int, what: str) -> None:
    """Refuse values without effect on the iterates, if their map over some steps expands."""
    is_finite = np.isfinite(motion).all()
    growth = np.abs(np.linalg.eigvals(motion)).max(initial=0.0) if is_finite else np.inf
    # The computed eigenvalues of a sum of sums differ from 1 by the root of the rounding error.
    if growth > 1.0 + 1e-6:
        raise Refusal(
            "diverges",
            f"{what} grows by a factor of {growth ** (1 / steps):.7g} per step; it has no effect "
            "in exact arithmetic, but its rounding errors grow with it, and it overflows",
        )


def normalize(system: LinearSystem, mu: float, L: float) -> LinearSystem:
    """Return the system in units in which L is 1 and every signal has about the size of x.

    Tolerances and the solver then behave alike for all scales of the problem.
    """
    steps = [*system.warm_up, *system.period]
    units = _measure_signals(system, mu, L)
    for step, sizes in zip(steps, units, strict=True):
        for signal, call in enumerate(step.mixings, start=len(step.fields)):
            if isinstance(call, Operator) and call.kind == "noise":
                sizes[signal] = L
    scaled = []
    for k, step in enumerate(steps):
        after = units[k + 1 if k + 1 < len(steps) else len(system.warm_up)]
        is_gradient = np.array([mixing is None for mixing in step.mixings], bool)
        results = units[k][len(step.fields) :]
        scaled.append(
            replace(
                step,
                inputs=step.inputs * units[k] / np.where(is_gradient, 1.0, results)[:, None],
                outputs=step.outputs * units[k] / np.where(is_gradient, L, results)[:, None],
                next=step.next * units[k] / after[: len(step.next), None],
                x=step.x * units[k],
                units=units[k],
            )
        )
    return replace(_with_steps(system, scaled), gradient_unit=L)


def _measure_signals(system: LinearSystem, mu: float, L: float) -> list[Floats]:
    """Return the size of each signal relative to x, in a short run, as a power of two."""
    rng = np.random.default_rng(0)
    x0, center = rng.normal(size=(2, 32))
    h = np.linspace(mu, L, 32)
    weights = rng.uniform(0.5, 1.0, 32)
    steps = [*system.warm_up, *system.period]
    sizes = {step: np.zeros(len(step.x)) for step in steps}

    def answer(call: Mixing | Operator, sent: Floats) -> Floats:
        if isinstance(call, Operator) and call.kind in ("branch", "noise"):
            return call.gain * sent
        return weights * sent

    run = system.run(x0, h, L * center, lambda k: answer)
    with np.errstate(all="ignore"):
        for step, signals in islice(run, len(steps) + len(system.period) + 2):
            relative = np.linalg.norm(signals, axis=1) / np.linalg.norm([step.x @ signals, x0])
            sizes[step] = np.fmax(sizes[step], relative)
    usable = [
        np.where((sizes[step] > 0) & (sizes[step] < np.inf), sizes[step], 1) for step in steps
    ]
    return [np.exp2(np.round(np.log2(size))) for size in usable]


def _with_steps(system: LinearSystem, steps: list[LinearStep]) -> LinearSystem:
    count = len(system.warm_up)
    return replace(system, warm_up=tuple(steps[:count]), period=tuple(steps[count:]))
