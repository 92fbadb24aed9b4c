"""An algorithm as a linear system in feedback with its gradients and averages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import chain, cycle, islice
from typing import Any, final

import numpy as np

from dectool.theory._arguments import Floats
from dectool.theory.proofs._mixing import Mixing

Average = Callable[[Mixing, Floats], Floats]
"""Returns what the ranks receive when they send some values with a matrix of a class."""


@final
@dataclass(frozen=True, eq=False)
class LinearStep:
    """One step of a rank, as rows of coefficients of its N *signals*.

    The signals are the p vectors of the state, followed by the results of the q calls of ``grad``
    and ``comm``. All coordinates have the same coefficients.

    Attributes:
        fields: Names of the vectors of the state.
        mixings: For each call, the class of its matrix if it is an average, or ``None``.
        inputs: For each call, the vector that is sent or the point of the gradient; shape (q, N).
        outputs: For each call, the average or the gradient; shape (q, N).
        next: The state after the step, shape (p', N).
        x: The iterate after the step, shape (N,).
        units: The signals are the algorithm's values divided by these numbers; shape (N,).
    """

    fields: tuple[str, ...]
    mixings: tuple[Mixing | None, ...]
    inputs: Floats
    outputs: Floats
    next: Floats
    x: Floats
    units: Floats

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
    """

    warm_up: tuple[LinearStep, ...]
    period: tuple[LinearStep, ...]
    gradient_unit: float = 1.0
    reads_graph: bool = False
    has_prox: bool = False
    centered: tuple[Floats, ...] = ()

    @property
    def first_step(self) -> int:
        """Number of the step at which the first period begins."""
        return len(self.warm_up) - 1

    @property
    def mixings(self) -> list[Mixing]:
        """The classes of the matrices that the period averages with."""
        used = (mixing for step in self.period for mixing in step.mixings)
        return [mixing for mixing in dict.fromkeys(used) if mixing is not None]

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
    while count != (count := sum(mask.sum() for mask in used)):
        for step, mask, after in reversed([*zip(steps, used, successors, strict=True)]):
            read = step.next[used[after][: len(step.next)]]
            mask |= np.vstack([step.inputs, step.outputs, step.x, read]).any(axis=0)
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


def normalize(system: LinearSystem, mu: float, L: float) -> LinearSystem:
    """Return the system in units in which L is 1 and every signal has about the size of x.

    Tolerances and the solver then behave alike for all scales of the problem.
    """
    steps = [*system.warm_up, *system.period]
    units = _measure_signals(system, mu, L)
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
    run = system.run(x0, h, L * center, lambda k: lambda mixing, sent: weights * sent)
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
